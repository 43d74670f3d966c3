// The key browser's list: the keys that match a pattern, with their type, TTL and size.

const KEYS_AT_ONCE = 100;
/** A search for rare keys pauses after so many calls of SCAN, so that it never runs unattended. */
const SCANS_AT_ONCE = 100;
/** The node accepts requests of up to 1 MiB, and each key is sent twice in one. */
const KEY_BYTES_MAX = 4096;

/**
 * A search. `waiting` has the keys that SCAN has returned, but that are not listed yet. `skipped` counts the keys that
 * the user may not access or whose names are too long.
 * @typedef {{ database: number, filter: Bytes[], cursor: Bytes | null, waiting: Bytes[], seen: Set<Bytes>, skipped: number }} Search
 */

/** @type {Search | null} */
let search = null;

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

function resetBrowser() {
  search = null;
  $('found').replaceChildren();
  write($('found-rest'), '');
  $('more').hidden = true;
  closeKey();
}

function findKeys() {
  resetBrowser();
  const type = field('type').value;
  const filter = ['MATCH', utf8(field('pattern').value || '*'), ...(type ? ['TYPE', type] : [])];
  search = { database: Number(field('database').value), filter, cursor: '0', waiting: [], seen: new Set(), skipped: 0 };
  listMore(search);
}

/**
 * Scans until a page of keys waits, the keys end, or the search has to pause.
 * @param {Search} mine
 */
async function scanKeys(mine) {
  for (let scans = 0; scans < SCANS_AT_ONCE && mine === search && mine.cursor !== null && mine.waiting.length < KEYS_AT_ONCE; scans += 1) {
    const command = ['SCAN', mine.cursor, ...mine.filter, 'COUNT', scans === 0 ? '200' : '1000'];
    const [reply] = await send([command], { database: mine.database, stringBytes: KEY_BYTES_MAX });
    const [cursor, keys] = checked(reply).items;
    if (keys.items.at(-1)?.kind === 'omitted') {
      throw new Error('The names of these keys are too long to list. Use a narrower pattern.');
    }
    mine.cursor = cursor.text === '0' ? null : cursor.text;
    for (const { text, length } of keys.items) {
      if (length > text.length) {
        mine.skipped += 1;
      } else if (!mine.seen.has(text)) {
        mine.seen.add(text);
        mine.waiting.push(text);
      }
    }
  }
}

/**
 * The rows for the next page of waiting keys.
 * @param {Search} mine
 * @returns {Promise<HTMLTableRowElement[]>}
 */
async function describeKeys(mine) {
  const [{ database }, keys] = [mine, mine.waiting.slice(0, KEYS_AT_ONCE).sort()];
  const types = await send(keys.map((key) => ['TYPE', key]), { database });
  const all = keys.map((key, at) => ({ key, type: types[at] }));
  const permitted = all.filter(({ type }) => type.kind !== 'error' || !/^NOPERM .* to access /.test(type.text));
  const present = permitted.filter(({ type }) => checked(type).text !== 'none');
  const facts = await send(present.flatMap(({ key }) => [['PTTL', key], ['MEMORY', 'USAGE', key]]), { database });
  mine.waiting.splice(0, keys.length);
  mine.skipped += all.length - permitted.length;
  return present.map(({ key, type }, at) => {
    const row = element(
      'tr',
      Object.assign(element('th', styled('data', element('button', keyName(key)))), { scope: 'row' }),
      element('td', styled(`badge ${type.text}`, element('span', type.text))),
      styled('number', element('td', ttlText(facts[2 * at]))),
      styled('number', element('td', sizeText(facts[2 * at + 1]))),
    );
    row.addEventListener('click', () => openKey({ key, database, row }));
    return row;
  });
}

/** @param {Search} mine */
async function listMore(mine) {
  $('more').hidden = true;
  write(styled('note', $('found-rest')), 'Searching…');
  try {
    await scanKeys(mine);
    const rows = await describeKeys(mine);
    if (mine === search) {
      $('found').append(...rows);
      showCount();
    }
  } catch (error) {
    if (mine === search) {
      write(styled('note wrong', $('found-rest')), reasonOf(error));
      $('more').hidden = $('found').children.length === 0;
    }
  }
}

function showCount() {
  if (search !== null) {
    const [count, isComplete] = [$('found').children.length, search.cursor === null && search.waiting.length === 0];
    const found = count > 0 ? plural(count, 'key') : 'No matching keys';
    const skipped = search.skipped > 0 ? ` ${number(search.skipped)} not shown: no permission, or a name over ${bytes(KEY_BYTES_MAX)}.` : '';
    write(styled('note', $('found-rest')), `${found}${isComplete ? '' : ' so far'}.${skipped}`);
    $('more').hidden = isComplete;
  }
}

onSubmit('search', findKeys);
$('type').addEventListener('change', findKeys);
$('more').addEventListener('click', () => search && listMore(search));
