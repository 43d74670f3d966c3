// The key browser's tree of prefixes.

/** Deeper folders are not indented further, and open only by a click. */
const DEPTH_MAX = 8;

/**
 * `levels` are in the order in which they were opened. `rows` are kept between drawings, so that focus and clicks stay.
 * @typedef {{ query: Query, levels: Map<Bytes, Level>, rows: Map<string, HTMLTableRowElement>, hasSizes: boolean, isBusy: boolean }} Tree
 */

/** @type {Tree | null} */
let tree = null;

/** @param {Query} query */
function startTree(query) {
  tree = { query, levels: new Map([['', newLevel('')]]), rows: new Map(), hasSizes: true, isBusy: false };
  countTree();
}

/** Counts the levels on the screen, the latest first, with one request at a time, and only while somebody looks. */
async function countTree() {
  const mine = tree;
  if (mine === null) {
    return;
  }
  drawTree(mine);
  while (!mine.isBusy && mine === tree && currentView() === 'browser' && !document.hidden) {
    const levels = [...mine.levels.values()];
    const level = levels.findLast((one) => isCounting(one) && levels.every((outer) => outer.isOpen || !one.prefix.startsWith(outer.prefix)));
    if (!level) {
      return;
    }
    mine.isBusy = true;
    try {
      mine.hasSizes = (await countLevel(mine.query, level)) && mine.hasSizes;
      openOnlyFolder(mine, level);
    } catch (error) {
      level.error = reasonOf(error);
    }
    mine.isBusy = false;
    drawTree(mine);
  }
}

/**
 * @param {Tree} mine
 * @param {Level} parent
 * @param {Bytes} segment
 */
function toggleFolder(mine, parent, segment) {
  const [prefix, folder] = [parent.prefix + segment, groupAt(parent, segment)];
  const before = mine.levels.get(prefix);
  const isKnown = parent.cursor === null && folder.names.size === folder.keys;
  const level = before ?? (isKnown ? knownLevel(prefix, folder, mine.query.separator) : newLevel(prefix));
  level.isOpen = !before?.isOpen;
  mine.levels.delete(prefix);
  mine.levels.set(prefix, level);
  openOnlyFolder(mine, level);
}

/**
 * Saves the click on a folder that is all that a level has.
 * @param {Tree} mine
 * @param {Level} level
 */
function openOnlyFolder(mine, level) {
  const [segment] = level.folders.keys();
  const isOnly = level.cursor === null && level.folders.size === 1 && level.leaves.keys === 0;
  if (isOnly && level.prefix.split(mine.query.separator).length <= DEPTH_MAX && !mine.levels.has(level.prefix + segment)) {
    toggleFolder(mine, level, segment);
  }
}

/**
 * An estimate gets two digits, since it has no more.
 * @param {Tree} mine
 * @param {Total} total
 * @returns {string[]} The keys and the bytes.
 */
function totalTexts(mine, { keys, bytes: size, mark }) {
  const count = plural(mark === '≈' ? Number(keys.toPrecision(2)) : keys, 'key');
  return [`${mark} ${count}`.trim(), mine.hasSizes && size > 0 ? `${mark} ${bytes(size)}`.trim() : NOTHING];
}

/**
 * @param {Tree} mine
 * @param {string} id
 * @param {number} depth
 * @param {() => HTMLTableRowElement} create
 * @returns {HTMLTableRowElement}
 */
function keptRow(mine, id, depth, create) {
  const row = mine.rows.get(id) ?? create();
  row.style.setProperty('--depth', String(Math.min(depth, DEPTH_MAX)));
  mine.rows.set(id, row);
  return row;
}

/**
 * @template {{ name: Bytes, bytes: number }} T
 * @param {T[]} entries
 * @returns {T[]}
 */
function inTreeOrder(entries) {
  const isBySize = field('order').value === 'size';
  return entries.sort((one, other) => (isBySize && other.bytes - one.bytes) || byName(one.name, other.name));
}

/**
 * @param {Tree} mine
 * @param {Level} level
 * @param {number} depth
 * @returns {HTMLTableRowElement[]}
 */
function folderRows(mine, level, depth) {
  const whole = levelTotal(level).bytes;
  const folders = [...level.folders].map(([name, group]) => {
    const inner = mine.levels.get(level.prefix + name);
    return { name, inner, ...(inner?.cursor === null ? levelTotal(inner) : groupTotal(level, group)) };
  });
  return inTreeOrder(folders.filter(({ keys }) => keys > 0)).flatMap(({ name, inner, ...total }) => {
    const row = keptRow(mine, `folder ${level.prefix}${name}`, depth, () => {
      const count = Object.assign(styled('number', element('td')), { colSpan: 2 });
      return styled('folder', element('tr', nameCell(name, level.prefix + name), count, styled('number', element('td'))));
    });
    row.onclick = () => {
      toggleFolder(mine, level, name);
      countTree();
    };
    row.cells[0].children[0].ariaExpanded = String(Boolean(inner?.isOpen));
    row.style.setProperty('--share', String(Math.min(total.bytes / whole || 0, 1)));
    totalTexts(mine, total).forEach((text, at) => write(row.cells[1 + at], text));
    return [row, ...(inner?.isOpen ? levelRows(mine, inner, depth + 1) : [])];
  });
}

/**
 * @param {Tree} mine
 * @param {Level} level
 * @param {number} depth
 * @returns {HTMLTableRowElement[]}
 */
function leafRows(mine, level, depth) {
  const leaves = inTreeOrder([...level.leaves.names].map(([name, size]) => ({ name, bytes: size })));
  /** @type {ListedKey[]} */
  const added = [];
  const rows = leaves.slice(0, level.leavesShown).map(({ name }) => keptRow(mine, `key ${name}`, depth, () => {
    const listed = listedKey(name, mine.query.database, name.slice(level.prefix.length) || name);
    added.push(listed);
    return listed.row;
  }));
  // A row without its type and TTL still opens its key, which then shows the error.
  describeKeys(added).catch(() => {});
  return rows;
}

/** @typedef {{ text: string, label?: string, action?: () => void }} Remark */

/**
 * The state of a level's count, and the button that changes it.
 * @param {Level} level
 * @returns {Remark}
 */
function countRemark(level) {
  const pauseAt = (/** @type {number} */ pausesAt) => () => {
    Object.assign(level, { pausesAt, error: '' });
    countTree();
  };
  if (level.error !== '') {
    return { text: level.error, label: 'Try again', action: pauseAt(level.pausesAt) };
  }
  if (level.cursor === null) {
    return { text: level.versions.size > 1 ? 'Keys moved between partitions during the count.' : '' };
  }
  return isCounting(level)
    ? { text: `Counting… ${Math.floor(level.progress * 100)} %`, label: 'Stop', action: pauseAt(0) }
    : { text: 'Estimated. Rare prefixes may be missing.', label: 'Count all', action: pauseAt(Infinity) };
}

/**
 * @param {Element} note
 * @param {HTMLElement} button
 * @param {Remark} remark
 */
function showRemark(note, button, { text, label = '', action }) {
  write(note, text);
  write(button, label);
  button.hidden = !action;
  button.onclick = action ?? null;
}

/**
 * @param {Tree} mine
 * @param {Level} level
 * @param {number} depth
 * @returns {HTMLTableRowElement[]}
 */
function levelRows(mine, level, depth) {
  const remarkRow = (/** @type {string} */ id, /** @type {Remark} */ remark) => {
    const create = () => element('tr', Object.assign(element('td', element('span'), element('button')), { colSpan: 4 }));
    const row = styled('remark', keptRow(mine, `${id} ${level.prefix}`, depth, create));
    showRemark(row.cells[0].children[0], /** @type {HTMLElement} */ (row.cells[0].children[1]), remark);
    return row;
  };
  const asList = { label: 'List all', action: () => startSearch({ ...mine.query, prefix: level.prefix }, 'list') };
  const showMore = () => {
    level.leavesShown += KEYS_AT_ONCE;
    drawTree(mine);
  };
  const [state, leaves] = [countRemark(level), leafRows(mine, level, depth)];
  const rows = [...(depth > 0 && state.text ? [remarkRow('state', state)] : []), ...folderRows(mine, level, depth)];
  if (level.others.keys > 0) {
    const [keys, size] = totalTexts(mine, groupTotal(level, level.others));
    rows.push(remarkRow('others', { text: `${keys} (${size}) under other prefixes.`, ...asList }));
  }
  rows.push(...leaves);
  if (leaves.length < level.leaves.keys) {
    const [keys, size] = totalTexts(mine, groupTotal(level, level.leaves));
    const next = leaves.length < level.leaves.names.size ? { label: 'Show more', action: showMore } : asList;
    rows.push(remarkRow('leaves', { text: `${number(leaves.length)} of ${keys} (${size}).`, ...next }));
  }
  return rows;
}

/** @param {Tree} mine */
function drawTree(mine) {
  const root = mine.levels.get('');
  if (mine !== tree || !root) {
    return;
  }
  const rows = new Set(/** @type {Element[]} */ (levelRows(mine, root, 0)));
  [...$('found').children].filter((row) => !rows.has(row)).forEach((row) => row.remove());
  let next = $('found').firstElementChild;
  for (const row of rows) {
    if (row === next) {
      next = row.nextElementSibling;
    } else {
      $('found').insertBefore(row, next);
    }
  }
  const [state, total] = [countRemark(root), levelTotal(root)];
  const nothing = root.cursor === null ? 'No matching keys.' : '';
  const found = total.keys > 0 ? `${totalTexts(mine, total).filter((text) => text !== NOTHING).join(', ')}.` : nothing;
  showRemark(styled(root.error ? 'note wrong' : 'note', $('found-rest')), $('more'), { ...state, text: `${found} ${state.text}`.trim() });
}

/**
 * Corrects the sums for a listed key that has changed.
 * @param {Tree} mine
 * @param {Bytes} key
 * @param {number | null} size Null if it is gone.
 */
function resizeInTree(mine, key, size) {
  const levels = [...mine.levels.values()].filter(({ prefix }) => key.startsWith(prefix));
  const before = levels.flatMap(groupsOf).find(({ names }) => names.has(key))?.names.get(key);
  for (const level of levels) {
    const group = level.folders.get(segmentOf(level, key, mine.query.separator)) ?? level.leaves;
    // An unfinished count may not have come to the key.
    if (before !== undefined && (level.cursor === null || group.names.has(key))) {
      group.bytes += (size ?? 0) - before;
      group.keys -= size === null ? 1 : 0;
      if (group.names.delete(key) && size !== null) {
        group.names.set(key, size);
      }
    }
  }
  drawTree(mine);
}

$('order').addEventListener('change', countTree);
document.addEventListener('visibilitychange', countTree);
