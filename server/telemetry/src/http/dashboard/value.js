// The key browser's view of one key: its value, a page at a time, and deleting it.

const ELEMENTS_AT_ONCE = 100;
const STRING_PAGE_BYTES = 16_384;
/** Longer elements of a collection are cut. */
const ELEMENT_BYTES = 4096;

/** @typedef {{ key: Bytes, database: number, row: HTMLElement }} ListedKey */
/** @typedef {(...words: (Bytes | number)[]) => Promise<Reply>} Call Runs a command; the key is its first argument. */
/** @typedef {{ rows: string[][], next: Bytes | null }} Page `next` is where the next page starts, if there is one. */
/**
 * How to read a type: the command for its length, if it has one, what that counts, the columns, and the page that starts at `from`.
 * @typedef {{ count: string | null, unit: [string, string?], columns: string[], page: (call: Call, from: Bytes, length: number) => Promise<Page> }} Reader
 */

/** The open key, and the starts of its pages up to the one that is shown. @type {(ListedKey & { starts: Bytes[] }) | null} */
let opened = null;

/**
 * @param {Reply} reply
 * @returns {string}
 */
function elementText(reply) {
  return reply.kind === 'omitted' ? formatReply(reply) : readable(reply.text, '\n\t') + cutNote(reply);
}

/**
 * @param {Reply[]} items
 * @param {number} width
 * @returns {string[][]}
 */
function rowsOf(items, width) {
  return Array.from({ length: Math.ceil(items.length / width) }, (_, at) => items.slice(at * width, (at + 1) * width).map(elementText));
}

/**
 * Pages by cursor.
 * @param {string} command
 * @param {number} width
 * @returns {Reader['page']}
 */
function scanned(command, width) {
  return async (call, from) => {
    const [cursor, found] = (await call(command, from, 'COUNT', ELEMENTS_AT_ONCE)).items;
    return { rows: rowsOf(found.items, width), next: cursor.text === '0' ? null : cursor.text };
  };
}

/**
 * Pages by index, which is the first column.
 * @param {string} command
 * @param {string[]} options Each adds a column.
 * @returns {Reader['page']}
 */
function ranged(command, ...options) {
  return async (call, from, length) => {
    const [first, end] = [Number(from), Number(from) + ELEMENTS_AT_ONCE];
    const rows = rowsOf((await call(command, first, end - 1, ...options)).items, 1 + options.length);
    return { rows: rows.map((row, at) => [String(first + at), ...row]), next: end < length ? String(end) : null };
  };
}

/** @type {Reader['page']} */
async function stringPage(call, from, length) {
  const { text } = await call('GETRANGE', from, Number(from) + STRING_PAGE_BYTES + 2);
  // A page does not end within a character.
  const page = text.slice(0, STRING_PAGE_BYTES) + (text.slice(STRING_PAGE_BYTES).match(/^[\x80-\xbf]+/)?.[0] ?? '');
  const end = Number(from) + page.length;
  return { rows: [[readable(page, '\n\t')]], next: end < length ? String(end) : null };
}

/** @type {Reader['page']} */
async function streamPage(call, from) {
  const { items } = await call('XRANGE', from, '+', 'COUNT', ELEMENTS_AT_ONCE + 1);
  const entries = items.filter((entry) => entry.items.length === 2);
  const rows = entries.map(({ items: [id, fields] }) => [id.text, rowsOf(fields.items, 2).map((pair) => pair.join(': ')).join('\n')]);
  // If more entries follow, or the reply is cut, the last entry is left to the next page.
  const last = entries.at(-1)?.items[1];
  const isCut = entries.length < items.length || last?.kind === 'omitted' || last?.items.at(-1)?.kind === 'omitted';
  if (rows.length > 1 && (isCut || rows.length > ELEMENTS_AT_ONCE)) {
    return { rows: rows.slice(0, -1), next: rows[rows.length - 1][0] };
  }
  return { rows, next: isCut ? `(${rows[0][0]}` : null };
}

/** @type {Reader['page']} */
async function documentPage(call) {
  return { rows: [[elementText(await call('JSON.GET', 'INDENT', '  ', 'NEWLINE', '\n', 'SPACE', ' '))]], next: null };
}

/** @type {Reader['page']} */
async function filterPage(call) {
  const { items } = await call('BF.INFO');
  return { rows: rowsOf(items, 2), next: null };
}

/** @type {Record<string, Reader | undefined>} */
const READERS = {
  string: { count: 'STRLEN', unit: ['byte'], columns: ['Value'], page: stringPage },
  hash: { count: 'HLEN', unit: ['field'], columns: ['Field', 'Value'], page: scanned('HSCAN', 2) },
  list: { count: 'LLEN', unit: ['element'], columns: ['Index', 'Element'], page: ranged('LRANGE') },
  set: { count: 'SCARD', unit: ['member'], columns: ['Member'], page: scanned('SSCAN', 1) },
  zset: { count: 'ZCARD', unit: ['member'], columns: ['Rank', 'Member', 'Score'], page: ranged('ZRANGE', 'WITHSCORES') },
  stream: { count: 'XLEN', unit: ['entry', 'entries'], columns: ['ID', 'Fields'], page: streamPage },
  'ReJSON-RL': { count: null, unit: ['document'], columns: ['Value'], page: documentPage },
  'MBbloom--': { count: 'BF.CARD', unit: ['item'], columns: ['Property', 'Value'], page: filterPage },
};

function closeKey() {
  opened?.row.removeAttribute('aria-current');
  opened = null;
  $('key').hidden = true;
  $('no-key').hidden = false;
  $('pages').hidden = true;
  ['key-name', 'key-facts', 'key-wrong', 'value'].forEach((id) => $(id).replaceChildren());
}

/** @param {ListedKey} listed */
function openKey(listed) {
  closeKey();
  listed.row.ariaCurrent = 'true';
  write($('key-name'), keyName(listed.key));
  $('key').hidden = false;
  $('no-key').hidden = true;
  $('key').scrollIntoView({ block: 'nearest' });
  turnTo(listed, ['0']);
}

/**
 * Reads and shows the page at the last of `starts`.
 * @param {ListedKey} listed
 * @param {Bytes[]} starts
 */
async function turnTo(listed, starts) {
  const mine = { ...listed, starts };
  const { key, database } = mine;
  opened = mine;
  // Not when the page arrives, which would erase the error of a deletion in the meantime.
  write($('key-wrong'), '');
  try {
    const [type, ttl, size] = await send([['TYPE', key], ['PTTL', key], ['MEMORY', 'USAGE', key]], { database });
    const reader = READERS[checked(type).text];
    if (!reader) {
      throw new Error(type.text === 'none' ? 'This key no longer exists.' : `This page cannot show a ${type.text}.`);
    }
    const stringBytes = type.text === 'string' ? undefined : ELEMENT_BYTES;
    /** @type {Call} */
    const call = async (name, ...words) => checked((await send([[name, key, ...words].map(String)], { database, stringBytes }))[0]);
    const length = reader.count === null ? 1 : Number((await call(reader.count)).text);
    const page = await reader.page(call, starts[starts.length - 1], length);
    if (opened === mine) {
      const facts = [plural(length, ...reader.unit), `${sizeText(size)} in memory`, ttl.text === '-1' ? 'no TTL' : `TTL ${ttlText(ttl)}`];
      $('key-facts').replaceChildren(styled(`badge ${type.text}`, element('span', type.text)), facts.join(' · '));
      showPage(mine, reader.columns, page);
    }
  } catch (error) {
    if (opened === mine) {
      write($('key-wrong'), reasonOf(error));
    }
  }
}

/**
 * @param {ListedKey & { starts: Bytes[] }} shown
 * @param {string[]} columns
 * @param {Page} page
 */
function showPage(shown, columns, { rows, next }) {
  const head = element('thead', element('tr', ...columns.map((title) => element('th', title))));
  const body = element('tbody', ...rows.map((texts) => element('tr', ...texts.map((text) => styled('data', element('td', text))))));
  $('value').replaceChildren(element('table', head, body));
  $('value').scrollTop = 0;
  write($('page'), `Page ${number(shown.starts.length)}`);
  $('pages').hidden = shown.starts.length === 1 && next === null;
  field('previous').disabled = shown.starts.length === 1;
  field('next').disabled = next === null;
  $('previous').onclick = () => turnTo(shown, shown.starts.slice(0, -1));
  $('next').onclick = () => next !== null && turnTo(shown, [...shown.starts, next]);
}

async function deleteKey() {
  const mine = opened;
  if (mine === null || !(await confirmed('Delete this key?', keyName(mine.key), 'Delete'))) {
    return;
  }
  try {
    checked((await send([['DEL', mine.key]], { database: mine.database }))[0]);
    mine.row.remove();
    showCount();
    if (opened?.row === mine.row) {
      closeKey();
    }
  } catch (error) {
    write($('key-wrong'), reasonOf(error));
  }
}

$('delete').addEventListener('click', deleteKey);
$('reload').addEventListener('click', () => opened && turnTo(opened, opened.starts));
