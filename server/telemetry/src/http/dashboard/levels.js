// The figures of the key browser's tree. Each open prefix is a level, which is estimated from a sample and then counted.

/** A count pauses after so many keys, until the user asks for all. */
const COUNTED_UNASKED = 100_000;
/** Fewer keys in the sample give no useful estimate. */
const SAMPLED_MIN = 10;
/** The most names that a group keeps. */
const NAMES_MAX = 1000;

/** @typedef {{ keys: number, bytes: number }} Amount */
/** @typedef {Amount & { mark: '' | '≈' | '≥' }} Total An amount that is exact, estimated, or a lower bound. */
/** @typedef {Amount & { estimate?: Amount, sampled?: number, names: Map<Bytes, number> }} Group What is counted so far, and some of its keys with their sizes. */
/**
 * `leaves` are the keys in no folder, and `others` those in the folders beyond the node's limit. `cursor` is null once
 * all is counted. More than one of the key map's `versions` means that keys have moved meanwhile.
 * @typedef {object} Level
 * @property {Bytes} prefix
 * @property {Map<Bytes, Group>} folders
 * @property {Group} leaves
 * @property {Group} others
 * @property {Amount} [estimate]
 * @property {Bytes | null} cursor
 * @property {number} progress
 * @property {Set<Bytes>} versions
 * @property {number} pausesAt
 * @property {number} leavesShown
 * @property {boolean} isOpen
 * @property {string} error
 */

/** @returns {Group} */
function newGroup() {
  return { keys: 0, bytes: 0, names: new Map() };
}

/**
 * @param {Bytes} prefix
 * @returns {Level}
 */
function newLevel(prefix) {
  const count = { cursor: '0', progress: 0, versions: new Set(), pausesAt: COUNTED_UNASKED, error: '' };
  return { prefix, folders: new Map(), leaves: newGroup(), others: newGroup(), leavesShown: KEYS_AT_ONCE, isOpen: true, ...count };
}

/**
 * @param {Level} level
 * @returns {Group[]}
 */
function groupsOf(level) {
  return [level.leaves, level.others, ...level.folders.values()];
}

/**
 * The group for a segment, which is added if it is new.
 * @param {Level} level
 * @param {Bytes} segment Empty for the leaves.
 * @returns {Group}
 */
function groupAt(level, segment) {
  if (segment !== '' && !level.folders.has(segment)) {
    level.folders.set(segment, newGroup());
  }
  return level.folders.get(segment) ?? level.leaves;
}

/**
 * @param {Level} level
 * @param {Bytes} key
 * @param {Bytes} separator
 * @returns {Bytes}
 */
function segmentOf({ prefix }, key, separator) {
  const at = key.indexOf(separator, prefix.length);
  return at < 0 ? '' : key.slice(prefix.length, at + separator.length);
}

/**
 * The level of a folder whose keys are all known.
 * @param {Bytes} prefix
 * @param {Group} folder
 * @param {Bytes} separator
 * @returns {Level}
 */
function knownLevel(prefix, folder, separator) {
  const level = { ...newLevel(prefix), cursor: null };
  for (const [key, size] of folder.names) {
    const group = groupAt(level, segmentOf(level, key, separator));
    group.keys += 1;
    group.bytes += size;
    group.names.set(key, size);
  }
  return level;
}

/**
 * @param {Level} level
 * @param {Group} group
 * @returns {Total}
 */
function groupTotal(level, { keys, bytes: size, estimate, sampled = 0 }) {
  if (level.cursor === null) {
    return { keys, bytes: size, mark: level.versions.size > 1 ? '≈' : '' };
  }
  return { keys: Math.max(keys, estimate?.keys ?? sampled), bytes: Math.max(size, estimate?.bytes ?? 0), mark: estimate ? '≈' : '≥' };
}

/**
 * @param {Amount[]} amounts
 * @returns {Amount}
 */
function sumOf(amounts) {
  return amounts.reduce((sum, one) => ({ keys: sum.keys + one.keys, bytes: sum.bytes + one.bytes }), { keys: 0, bytes: 0 });
}

/**
 * @param {Level} level
 * @returns {Total}
 */
function levelTotal(level) {
  return groupTotal(level, { ...newGroup(), ...sumOf(groupsOf(level)), estimate: level.estimate });
}

/**
 * @param {Level} level
 * @returns {boolean}
 */
function isCounting(level) {
  return level.cursor !== null && level.error === '' && sumOf(groupsOf(level)).keys < level.pausesAt;
}

/**
 * A pattern for the keys with a prefix.
 * @param {Bytes} prefix
 * @returns {Bytes}
 */
function prefixPattern(prefix) {
  return `${prefix.replace(/[*?[\]\\]/g, '\\$&')}*`;
}

/**
 * Pairs each group of a reply with the level's.
 * @param {Level} level
 * @param {Reply} reply
 * @returns {(Amount & { group: Group, seen: number, names: Reply[] })[]}
 */
function readGroups(level, reply) {
  return reply.items.map(({ items: [segment, seen, keys, size, ...names] }, at) => {
    const group = at === 1 ? level.others : groupAt(level, segment.text);
    return { group, seen: Number(seen.text), keys: Number(keys.text), bytes: Number(size.text), names };
  });
}

/**
 * Takes the next step of a level's count, after a sample if it is the first.
 * @param {Query} query
 * @param {Level} level
 * @returns {Promise<boolean>} Whether sizes are known.
 */
async function countLevel({ database, pattern, type, separator }, level) {
  const request = async (/** @type {Operation} */ operation) => {
    const words = [level.cursor ?? '0', level.prefix, separator, pattern || prefixPattern(level.prefix), type, ...level.folders.keys()];
    return checked((await send([words], { database, operation }))[0]);
  };
  if (level.cursor === '0') {
    level.folders.clear();
    // If a partition is unavailable, the count shows the keys before it, and then the error.
    const sampled = await request('sample').then((reply) => readGroups(level, reply), () => []);
    for (const { group, seen, keys, bytes: size } of sampled) {
      group.estimate = seen >= SAMPLED_MIN ? { keys, bytes: size } : undefined;
      group.sampled = seen;
    }
    level.estimate = sampled.reduce((sum, { seen }) => sum + seen, 0) >= SAMPLED_MIN ? sumOf(sampled) : undefined;
  }
  const [cursor, progress, version, startsOver, hasSizes, groups] = (await request('count')).items;
  for (const { group, keys, bytes: size, names } of readGroups(level, groups)) {
    group.keys += keys;
    group.bytes += size;
    for (let at = 0; at < names.length && group.names.size < NAMES_MAX; at += 2) {
      group.names.set(names[at].text, Number(names[at + 1].text));
    }
  }
  level.cursor = cursor.text === '0' ? null : cursor.text;
  level.progress = Math.min(Number(progress.text) / 1e6, 0.99);
  version.text.split(' ').forEach((one) => level.versions.add(one));
  if (startsOver.text === '1') {
    groupsOf(level).forEach((group) => Object.assign(group, newGroup()));
    level.versions.clear();
    level.progress = 0;
  }
  return hasSizes.text === '1';
}
