// The key browser's flat list, which can reach every key.

/** The node accepts requests of up to 1 MiB, and each key is sent three times in one. */
const KEY_BYTES_MAX = 4096;

/**
 * A search. `waiting` has the keys that SCAN has returned, but that are not listed yet. `skipped` counts the keys that
 * the user may not access or whose names are too long.
 * @typedef {{ query: Query, cursor: Bytes | null, waiting: Bytes[], seen: Set<Bytes>, skipped: number }} Search
 */

/** @type {Search | null} */
let search = null;

/** @param {Query} query */
function startList(query) {
  search = { query, cursor: '0', waiting: [], seen: new Set(), skipped: 0 };
  listMore(search);
}

/**
 * Scans until a page of keys waits, the keys end, or the search has to pause.
 * @param {Search} mine
 */
async function scanKeys(mine) {
  const { database, pattern, prefix, type } = mine.query;
  const filter = ['MATCH', pattern || prefixPattern(prefix), ...(type ? ['TYPE', type] : [])];
  for (let scans = 0; scans < SCANS_AT_ONCE && mine === search && mine.cursor !== null && mine.waiting.length < KEYS_AT_ONCE; scans += 1) {
    const command = ['SCAN', mine.cursor, ...filter, 'COUNT', scans === 0 ? '200' : '1000'];
    const [reply] = await browse([command], { database, stringBytes: KEY_BYTES_MAX });
    const [cursor, keys] = checked(reply).items;
    if (keys.items.at(-1)?.kind === 'omitted') {
      throw new Error('The names of these keys are too long to list. Use a narrower pattern.');
    }
    mine.cursor = cursor.text === '0' ? null : cursor.text;
    for (const { text, length } of keys.items.filter((key) => key.text.startsWith(prefix))) {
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
async function waitingRows(mine) {
  const [{ database }, keys] = [mine.query, mine.waiting.slice(0, KEYS_AT_ONCE).sort(byName)];
  const answers = await send(keys.map((key) => ['TYPE', key]), { database, operation: 'permitted' });
  const permitted = keys.filter((_, at) => answers[at].text === '1').map((key) => listedKey(key, database, key));
  await describeKeys(permitted);
  mine.waiting.splice(0, keys.length);
  mine.skipped += keys.length - permitted.length;
  return permitted.map(({ row }) => row);
}

/** @param {Search} mine */
async function listMore(mine) {
  showRemark(styled('note', $('found-rest')), $('more'), { text: 'Searching…', label: 'Load more', action: () => listMore(mine) });
  $('more').hidden = true;
  try {
    await scanKeys(mine);
    const rows = await waitingRows(mine);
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
    write(styled('note', $('found-rest')), `${found}${search.query.prefix && ` under ${keyName(search.query.prefix)}`}${isComplete ? '' : ' so far'}.${skipped}`);
    $('more').hidden = isComplete;
  }
}
