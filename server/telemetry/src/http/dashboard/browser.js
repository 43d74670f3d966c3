// The key browser's search, and the rows that its tree and its list share.

const KEYS_AT_ONCE = 100;
/** A list or a filter pauses after so many scans, so that it never runs unattended. */
const SCANS_AT_ONCE = 100;
const DESCRIBED_AT_ONCE = 50;
const DOCUMENT = 'ReJSON-RL';
const byName = new Intl.Collator('en', { numeric: true }).compare;

/** @typedef {{ database: number, pattern: Bytes, prefix: Bytes, type: string, separator: Bytes }} Query An empty pattern or type matches all. */
/** @typedef {{ key: Bytes, database: number, row: HTMLTableRowElement }} ListedKey */

/**
 * Runs reads that do not count as accesses for eviction.
 * @param {Bytes[][]} commands
 * @param {SendOptions} options
 * @returns {Promise<Reply[]>}
 */
function browse(commands, options) {
  return send(commands, { ...options, operation: 'run' });
}

/**
 * Returns a reply, or throws if it is an error.
 * @param {Reply} reply
 * @returns {Reply}
 */
function checked(reply) {
  if (reply.kind === 'error') {
    throw new Error(readable(reply.text));
  }
  return reply;
}

/**
 * @param {Reply} reply To PTTL.
 * @returns {string}
 */
function ttlText({ kind, text }) {
  if (kind !== 'integer') {
    return NOTHING;
  }
  const seconds = Math.ceil(Number(text) / 1000);
  // The two largest units.
  const [large, small] = [[86_400, 3600], [3600, 60], [60, 1]].find(([size]) => seconds >= size) ?? [1, 1];
  const rest = seconds % large >= small ? ` ${age(seconds % large)}` : '';
  return Number(text) < 0 ? 'none' : age(seconds) + rest;
}

/**
 * @param {Reply} reply To MEMORY USAGE.
 * @returns {string}
 */
function sizeText({ kind, text }) {
  return kind === 'integer' ? bytes(Number(text)) : NOTHING;
}

/**
 * @param {string} type
 * @returns {HTMLElement}
 */
function typeBadge(type) {
  return styled(`badge ${type}`, element('span', { [DOCUMENT]: 'JSON', 'MBbloom--': 'Bloom', none: 'gone' }[type] ?? type));
}

/**
 * @param {Bytes} label
 * @param {Bytes} fullName
 * @returns {HTMLElement}
 */
function nameCell(label, fullName) {
  return Object.assign(element('th', styled('data', element('button', keyName(label)))), { scope: 'row', title: keyName(fullName) });
}

/**
 * @param {Bytes} key
 * @param {number} database
 * @param {Bytes} label
 * @returns {ListedKey}
 */
function listedKey(key, database, label) {
  const row = element('tr', nameCell(label, key), element('td'), styled('number', element('td')), styled('number', element('td')));
  row.addEventListener('click', () => openKey({ key, database, row }));
  return { key, database, row };
}

/**
 * @param {Bytes} key
 * @returns {Bytes[][]}
 */
function describingCommands(key) {
  return [['TYPE', key], ['PTTL', key], ['MEMORY', 'USAGE', key]];
}

/**
 * @param {ListedKey} listed
 * @param {Reply[]} replies To its `describingCommands`.
 */
function describeKey({ row }, [type, ttl, size]) {
  row.cells[1].replaceChildren(type.kind === 'error' ? NOTHING : typeBadge(type.text));
  write(row.cells[2], ttlText(ttl));
  write(row.cells[3], sizeText(size));
}

/** @param {ListedKey[]} keys */
async function describeKeys(keys) {
  for (let first = 0; first < keys.length; first += DESCRIBED_AT_ONCE) {
    const some = keys.slice(first, first + DESCRIBED_AT_ONCE);
    const replies = await browse(some.flatMap(({ key }) => describingCommands(key)), { database: some[0].database });
    rowsOf(replies, 3).forEach((facts, at) => describeKey(some[at], facts));
  }
}

/**
 * Updates the tree or the list for a key that was read again.
 * @param {ListedKey} listed
 * @param {number | null} size Null if it is gone.
 */
function noteSize({ key, database }, size) {
  if (tree?.query.database === database) {
    resizeInTree(tree, key, size);
  } else if (size === null) {
    [...$('found').querySelectorAll('th')].find(({ title }) => title === keyName(key))?.parentElement?.remove();
    showCount();
  }
}

function resetBrowser() {
  [search, tree] = [null, null];
  $('found').replaceChildren();
  showRemark($('found-rest'), $('more'), { text: '' });
  write($('removal-wrong'), '');
  closeKey();
}

/**
 * Text without wildcards is looked for anywhere in a name.
 * @param {Bytes} text
 * @returns {Bytes}
 */
function searchPattern(text) {
  return /^$|[*?[\\]/.test(text) ? text : `*${text}*`;
}

/**
 * @param {Query} query
 * @param {'tree' | 'list'} layout
 */
function startSearch(query, layout) {
  resetBrowser();
  $('as-tree').ariaPressed = String(layout === 'tree');
  $('as-list').ariaPressed = String(layout === 'list');
  $('tree-options').hidden = layout === 'list';
  (layout === 'tree' ? startTree : startList)(query);
}

/** @param {'tree' | 'list'} [layout] */
function findKeys(layout = search === null ? 'tree' : 'list') {
  const [pattern, separator] = [searchPattern(utf8(field('pattern').value)), utf8(field('separator').value)];
  startSearch({ database: Number(field('database').value), pattern, prefix: '', type: field('type').value, separator }, layout);
}

/** Starts the first search, or continues a count that has paused while another view was shown. */
function showBrowser() {
  if (search === null && tree === null) {
    findKeys();
  } else {
    countTree();
  }
}

/** Opens the key whose whole name was entered, without waiting for a scan to find it. */
async function openNamedKey() {
  const [mine, key, database] = [tree ?? search, utf8(field('pattern').value), Number(field('database').value)];
  const [permitted] = await send([['TYPE', key]], { database, operation: 'permitted' });
  const exists = key !== '' && permitted.text === '1' && checked((await browse([['TYPE', key]], { database }))[0]).text !== 'none';
  if (exists && mine === (tree ?? search) && opened === null) {
    openKey(listedKey(key, database, key));
  }
}

onSubmit('search', () => {
  findKeys();
  // The search shows the same errors.
  openNamedKey().catch(() => {});
});
['type', 'separator'].forEach((id) => $(id).addEventListener('change', () => findKeys()));
$('database').addEventListener('change', () => (field('database').reportValidity() ? findKeys() : resetBrowser()));
$('as-tree').addEventListener('click', () => findKeys('tree'));
$('as-list').addEventListener('click', () => findKeys('list'));
$('found').addEventListener('keydown', (event) => {
  const buttons = /** @type {HTMLElement[]} */ ([...$('found').querySelectorAll('button:not([hidden])')]);
  const at = buttons.findIndex((button) => button === event.target);
  const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
  if (step) {
    event.preventDefault();
    buttons[at + step]?.focus();
  } else if (buttons[at].ariaExpanded === { ArrowLeft: 'true', ArrowRight: 'false' }[event.key]) {
    buttons[at].click();
  }
});
