// The key browser's view of one key: its properties, the pages of its value, and deleting it.

/** @type {Record<string, string | undefined>} */
const FILTER_HINTS = { hash: 'Filter fields', set: 'Filter members', [DOCUMENT]: 'Path, such as $.items[0]' };

/**
 * @typedef {object} KeyState
 * @property {string} type
 * @property {number} bytes Its size in memory; 0 if that is unknown.
 * @property {Record<string, number> | null} details The reply to CACHE.INSPECT, if there is one.
 * @property {Set<string>} permitted The writes that the user may run.
 * @property {Bytes | null} item The open field of a hash, or index of a list.
 * @property {Bytes} filter For a document, a path.
 * @property {Bytes[]} starts Where a collection's pages start, up to the one that is shown.
 */
/** @typedef {ListedKey & KeyState} OpenKey */
/** @typedef {{ content: HTMLElement, note: string, next: PageLoader | null }} Page */
/** @typedef {() => Promise<Page>} PageLoader */
/** @typedef {{ tools: HTMLElement[], size: string, pages: PageLoader[] }} ValueView The last of `pages` is shown. */

/** Replaced by each load, so that an earlier one can tell that it is no longer wanted. @type {OpenKey | null} */
let opened = null;

/**
 * Runs an action on the open key, and shows its error.
 * @param {() => unknown} action
 */
async function attempt(action) {
  const mine = opened;
  write($('key-wrong'), '');
  try {
    await action();
  } catch (error) {
    if (opened === mine) {
      write($('key-wrong'), reasonOf(error));
    }
  }
}

/**
 * @param {string} label
 * @param {() => unknown} action
 * @param {boolean} [isPermitted]
 * @returns {HTMLButtonElement}
 */
function actionButton(label, action, isPermitted = true) {
  const title = isPermitted ? '' : 'Your user has no permission for this.';
  return Object.assign(element('button', label), { type: 'button', disabled: !isPermitted, title, onclick: () => attempt(action) });
}

function clearValue() {
  $('pages').hidden = true;
  ['value-tools', 'value'].forEach((id) => $(id).replaceChildren());
}

function closeKey() {
  opened?.row.removeAttribute('aria-current');
  opened = null;
  $('key').hidden = true;
  $('no-key').hidden = false;
  Object.assign(field('value-filter'), { hidden: true, value: '' });
  ['key-name', 'key-facts', 'key-properties', 'key-wrong'].forEach((id) => $(id).replaceChildren());
  clearValue();
  closeEditor();
}

/** @param {ListedKey} listed */
function openKey(listed) {
  closeKey();
  listed.row.ariaCurrent = 'true';
  write($('key-name'), keyName(listed.key));
  field('delete').disabled = true;
  $('key').hidden = false;
  $('no-key').hidden = true;
  $('key').scrollIntoView({ block: 'nearest' });
  loadKey({ ...listed, type: '', bytes: 0, details: null, permitted: new Set(), item: null, filter: '', starts: ['0'] });
}

/**
 * Reads and shows a key.
 * @param {OpenKey} wanted
 */
async function loadKey(wanted) {
  const mine = { ...wanted, starts: [...wanted.starts] };
  opened = mine;
  // They would act on what was shown before.
  $('key').querySelectorAll('#key-properties button, #value-tools button, #value button, #pages button').forEach((button) => button.toggleAttribute('disabled', true));
  await attempt(async () => {
    try {
      const memory = await loadProperties(mine);
      const view = await (mine.item !== null || ['string', DOCUMENT].includes(mine.type) ? textView(mine) : collectionView(mine));
      await turnTo(mine, view.pages);
      if (opened === mine) {
        const isPart = mine.item !== null || (mine.type === DOCUMENT && mine.filter !== '');
        $('key-facts').replaceChildren(typeBadge(mine.type), `${view.size}${isPart ? ' selected' : ''} · ${memory}`);
        $('value-tools').replaceChildren(...view.tools);
      }
    } catch (error) {
      if (opened === mine) {
        mine.item = null;
        clearValue();
      }
      throw error;
    }
  });
}

/**
 * Reads and shows all but the value. What the user may not ask, or the cluster cannot answer yet, is a dash.
 * @param {OpenKey} mine
 * @returns {Promise<string>} The key's size in memory.
 */
async function loadProperties(mine) {
  const { key, database } = mine;
  const [[type, ttl, size, details, protection], [partition, slot], permitted] = await Promise.all([
    browse([...describingCommands(key), ['CACHE.INSPECT', key], ['OBJECT', 'PROTECTION', key]], { database }),
    send([[key]], { operation: 'locate' }),
    permittedWrites(mine),
  ]);
  if (opened !== mine) {
    throw new Error('Another key is open.');
  }
  if (checked(type).text === 'none') {
    ['key-facts', 'key-properties'].forEach((id) => $(id).replaceChildren());
    noteSize(mine, null);
    throw new Error('This key no longer exists.');
  }
  Object.assign(mine, { type: type.text, bytes: Number(size.text) || 0, permitted }, type.text === mine.type ? {} : { item: null, filter: '', starts: ['0'] });
  mine.details = details.kind === 'array' ? Object.fromEntries(rowsOf(details.items, 2).map(([name, value]) => [name.text, Number(value.text)])) : null;
  describeKey(mine, [type, ttl, size]);
  noteSize(mine, mine.bytes);
  const change = Object.assign(actionButton('Change', () => editTtl(mine, ttl, null)), { ariaLabel: 'Change the TTL' });
  const properties = {
    TTL: [ttlText(ttl), ...(permitted.has('EXPIRE') ? [change] : [])],
    Protection: [protection.kind === 'array' ? protection.items.map(({ text }) => readable(text)).join(', ') || 'none' : NOTHING],
    Tags: [number(mine.details?.tags ?? null)],
    Compressed: [mine.details ? ['no', 'yes'][mine.details.compressed] : NOTHING],
    Partition: [partition.text],
    Slot: [slot.text],
  };
  $('key-properties').replaceChildren(...Object.entries(properties).map(([name, parts]) => element('div', element('dt', name), element('dd', ...parts))));
  const hint = mine.item === null ? FILTER_HINTS[mine.type] : undefined;
  Object.assign(field('value-filter'), { hidden: !hint, placeholder: hint ?? '', ariaLabel: hint ?? '' });
  field('delete').disabled = !permitted.has('DEL');
  return `${sizeText(size)} in memory${mine.details?.compressed ? ' before compression' : ''}`;
}

/**
 * Reads and shows the last of `pages`.
 * @param {OpenKey} mine
 * @param {PageLoader[]} pages
 */
async function turnTo(mine, pages) {
  const { content, note, next } = await pages[pages.length - 1]();
  if (opened !== mine) {
    return;
  }
  $('value').replaceChildren(content);
  $('value').scrollTop = 0;
  write($('page'), `Page ${number(pages.length)} · ${note}`);
  $('pages').hidden = pages.length === 1 && next === null;
  field('previous').disabled = pages.length === 1;
  field('next').disabled = next === null;
  $('previous').onclick = () => attempt(() => turnTo(mine, pages.slice(0, -1)));
  $('next').onclick = () => attempt(() => next && turnTo(mine, [...pages, next]));
}

/**
 * @param {ListedKey} listed
 * @returns {string}
 */
function keyAddress({ key, database }) {
  return `database ${database} › ${keyName(key)}`;
}

/**
 * Removes a key or an element. An error is shown even if the user has gone on to another key.
 * @param {ListedKey} listed
 * @param {Bytes[]} command
 * @returns {Promise<boolean>}
 */
async function removed(listed, command) {
  const user = login;
  write($('removal-wrong'), '');
  try {
    await writeKey(listed, command);
    return true;
  } catch (error) {
    write($('removal-wrong'), login === user ? `${command[0]} in ${keyAddress(listed)}: ${reasonOf(error)}` : '');
    $('removal-wrong').scrollIntoView({ block: 'nearest' });
    return false;
  }
}

async function deleteKey() {
  const mine = opened;
  if (mine !== null && (await confirmed('Delete this key?', keyAddress(mine), 'Delete')) && (await removed(mine, ['DEL', mine.key]))) {
    noteSize(mine, null);
    if (opened?.row === mine.row) {
      closeKey();
    }
  }
}

$('delete').addEventListener('click', deleteKey);
$('reload').addEventListener('click', () => opened && loadKey(opened));
onSubmit('value-bar', () => opened && loadKey({ ...opened, filter: utf8(field('value-filter').value), starts: ['0'] }));
