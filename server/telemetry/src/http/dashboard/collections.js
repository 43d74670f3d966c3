// The key browser's view of a collection: a table, a page at a time.

const ELEMENTS_AT_ONCE = 100;
/** A page has fewer elements if they would exceed this on average, since the node reads them whole. */
const PAGE_READ_BYTES = 4 << 20;
/** Longer elements are cut in the table. */
const ELEMENT_BYTES = 4096;

/** @typedef {(...words: (Bytes | number)[]) => Promise<Reply>} Call Runs a command; the key is its first argument. */
/** @typedef {{ rows: Reply[][], next: Bytes | null }} Rows `next` is where the next page starts, if there is one. */
/** @typedef {{ command: string, fields: EditorField[], absent?: (key: Bytes, values: Bytes[]) => Condition }} Adder */
/**
 * How to read and change a type.
 * @typedef {object} Reader
 * @property {string} count The command for its length.
 * @property {[string, string?]} unit What that counts.
 * @property {string[]} columns
 * @property {(call: Call, from: Bytes, extent: { length: number, count: number, filter: Bytes }) => Promise<Rows>} page
 * @property {Adder} [add]
 * @property {string} [remove] The command that removes an element.
 */

/**
 * @param {Reply} reply
 * @returns {string}
 */
function elementText(reply) {
  if (reply.kind === 'array') {
    return rowsOf(reply.items, 2).map((pair) => pair.map(elementText).join(': ')).join('\n');
  }
  return reply.kind === 'omitted' ? formatReply(reply) : readable(reply.text, '\n\t') + cutNote(reply);
}

/**
 * @param {Reply[]} items
 * @param {number} width
 * @returns {Reply[][]}
 */
function rowsOf(items, width) {
  return Array.from({ length: Math.ceil(items.length / width) }, (_, at) => items.slice(at * width, (at + 1) * width));
}

/**
 * Pages by cursor. With a filter, it skips the steps that find nothing.
 * @param {string} command
 * @param {number} width
 * @returns {Reader['page']}
 */
function scanned(command, width) {
  return async (call, from, { count, filter }) => {
    /** @type {Rows} */
    const page = { rows: [], next: from };
    for (let scans = 0; scans < SCANS_AT_ONCE && page.next !== null && page.rows.length < (filter ? count : 1); scans += 1) {
      const [cursor, found] = (await call(command, page.next, 'MATCH', searchPattern(filter) || '*', 'COUNT', count)).items;
      page.rows.push(...rowsOf(found.items, width));
      page.next = cursor.text === '0' ? null : cursor.text;
    }
    return page;
  };
}

/**
 * Pages by index, which is the first column.
 * @param {string} command
 * @param {string[]} options Each adds a column.
 * @returns {Reader['page']}
 */
function ranged(command, ...options) {
  return async (call, from, { length, count }) => {
    const [first, end] = [Number(from), Number(from) + count];
    const rows = rowsOf((await call(command, first, end - 1, ...options)).items, 1 + options.length);
    return {
      rows: rows.map((row, at) => [{ kind: 'integer', text: String(first + at), length: 0, items: [] }, ...row]),
      next: end < length ? String(end) : null,
    };
  };
}

/** @type {Reader['page']} */
async function streamPage(call, from, { count }) {
  const { items } = await call('XRANGE', from, '+', 'COUNT', count + 1);
  const rows = items.map((entry) => entry.items).filter((row) => row.length === 2);
  // If more entries follow, or the reply is cut, the last entry is left to the next page.
  const last = rows.at(-1)?.[1];
  const isCut = rows.length < items.length || last?.kind === 'omitted' || last?.items.at(-1)?.kind === 'omitted';
  if (rows.length > 1 && (isCut || rows.length > count)) {
    return { rows: rows.slice(0, -1), next: rows[rows.length - 1][0].text };
  }
  return { rows, next: isCut ? `(${rows[0][0].text}` : null };
}

/** @type {Reader['page']} */
async function filterPage(call) {
  const { items } = await call('BF.INFO');
  return { rows: rowsOf(items, 2), next: null };
}

/** @type {Record<string, Adder>} */
const ADDERS = {
  hash: {
    command: 'HSET',
    fields: [{ label: 'Field' }, { label: 'Value', isLong: true }],
    absent: (key, [name]) => ({ read: ['HEXISTS', key, name], reply: ':0\r\n' }),
  },
  list: { command: 'RPUSH', fields: [{ label: 'New last element', isLong: true }] },
  set: { command: 'SADD', fields: [{ label: 'Member' }] },
  zset: {
    command: 'ZADD',
    fields: [{ label: 'Score' }, { label: 'Member' }],
    absent: (key, [, member]) => ({ read: ['ZSCORE', key, member], reply: '$-1\r\n' }),
  },
};

/** @type {Record<string, Reader | undefined>} */
const READERS = {
  hash: { count: 'HLEN', unit: ['field'], columns: ['Field', 'Value'], page: scanned('HSCAN', 2), add: ADDERS.hash, remove: 'HDEL' },
  list: { count: 'LLEN', unit: ['element'], columns: ['Index', 'Element'], page: ranged('LRANGE'), add: ADDERS.list },
  set: { count: 'SCARD', unit: ['member'], columns: ['Member'], page: scanned('SSCAN', 1), add: ADDERS.set, remove: 'SREM' },
  zset: { count: 'ZCARD', unit: ['member'], columns: ['Rank', 'Member', 'Score'], page: ranged('ZRANGE', 'WITHSCORES'), add: ADDERS.zset, remove: 'ZREM' },
  stream: { count: 'XLEN', unit: ['entry', 'entries'], columns: ['ID', 'Fields'], page: streamPage, remove: 'XDEL' },
  'MBbloom--': { count: 'BF.CARD', unit: ['item'], columns: ['Property', 'Value'], page: filterPage },
};

/**
 * @param {OpenKey} shown
 * @param {Reader} reader
 * @param {Reply[]} row
 * @returns {HTMLElement[]}
 */
function elementActions(shown, { unit, remove }, row) {
  const name = row[shown.type === 'zset' ? 1 : 0];
  // A cut name would be that of another element.
  if (row.some(({ kind }) => kind === 'omitted') || cutNote(name) !== '') {
    return [];
  }
  const actions = [];
  if (['hash', 'list'].includes(shown.type)) {
    actions.push(actionButton('Open', () => loadKey({ ...shown, item: name.text })));
  } else if (shown.type === 'zset' && shown.permitted.has('ZADD')) {
    actions.push(actionButton('Edit', () => editScore(shown, name.text, row[2].text)));
  }
  if (remove && shown.permitted.has(remove)) {
    actions.push(styled('danger', actionButton('Remove', async () => {
      if (await confirmed(`Remove this ${unit[0]}?`, keyName(name.text), 'Remove')) {
        await removed(shown, [remove, shown.key, name.text]);
        await (opened === shown && loadKey(shown));
      }
    })));
  }
  return actions;
}

/**
 * @param {OpenKey} shown
 * @returns {Promise<ValueView>}
 */
async function collectionView(shown) {
  const [{ key, database, starts }, reader] = [shown, READERS[shown.type]];
  if (!reader) {
    throw new Error(`This page cannot show a ${shown.type}.`);
  }
  /** @type {Call} */
  const call = async (name, ...words) => {
    if (opened !== shown) {
      throw new Error('Another key is open.');
    }
    return checked((await browse([[name, key, ...words].map(String)], { database, stringBytes: ELEMENT_BYTES }))[0]);
  };
  const length = Number((await call(reader.count)).text);
  const count = Math.min(ELEMENTS_AT_ONCE, Math.ceil(PAGE_READ_BYTES * (length + 1) / shown.bytes));
  /** @type {(at: number, from: Bytes) => PageLoader} */
  const loader = (at, from) => async () => {
    const { rows, next } = await reader.page(call, from, { length, count, filter: shown.filter });
    starts.splice(at, Infinity, from);
    const head = element('thead', element('tr', ...[...reader.columns, ''].map((title) => element('th', title))));
    const body = element('tbody', ...rows.map((row) => element(
      'tr',
      ...row.map((cell) => element('td', styled('data', element('div', elementText(cell))))),
      styled('actions', element('td', ...elementActions(shown, reader, row))),
    )));
    const content = rows.length > 0 ? styled(`of-${shown.type}`, element('table', head, body)) : styled('note', element('p', 'Nothing on this page.'));
    return { content, note: plural(rows.length, ...reader.unit), next: next === null ? null : loader(at + 1, next) };
  };
  const { add, unit } = reader;
  const tools = add ? [actionButton(`Add ${unit[0]}`, () => addElement(shown, unit[0], add), shown.permitted.has(add.command))] : [];
  return { tools, size: plural(length, ...unit), pages: starts.map((from, at) => loader(at, from)) };
}
