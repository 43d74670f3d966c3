// getOrCompute and invalidate. ../types/index.d.ts describes them.

import {
  Connection,
  LEASE_MS_MAX,
  STALE_MS_MAX,
  TAGS_MAX,
  TAG_BYTES_MAX,
  abortable,
  milliseconds,
  names,
  warn,
} from './connection.js';

/** @import * as api from '../types/index.js' */

/** @type {api.Serializer<any>} JSON has no `undefined`, so the empty string stands for it. */
const AS_JSON = {
  serialize: (value) => JSON.stringify(value) ?? '',
  deserialize: (data) => (data.length === 0 ? undefined : JSON.parse(data.toString())),
};

const OPTIONS = ['ttlMs', 'staleMs', 'tags', 'leaseMs', 'waitMs', 'staleIfError', 'serializer', 'signal', 'onError'];

/** @type {WeakMap<api.Client, Connection>} */
const connections = new WeakMap();

/** @param {api.Client} client */
function connectionOf(client) {
  const connection = connections.get(client) ?? new Connection(client);
  connections.set(client, connection);
  return connection;
}

/** @param {readonly string[]} given */
function checkedTags(given) {
  const tags = names('tags', given);
  if (tags.length > TAGS_MAX) throw new RangeError(`a key has at most ${TAGS_MAX} tags, not ${tags.length}`);
  if (tags.some((tag) => Buffer.byteLength(tag) > TAG_BYTES_MAX)) {
    throw new RangeError(`a tag has at most ${TAG_BYTES_MAX} bytes`);
  }
  return tags;
}

/** @type {typeof api.getOrCompute} */
export async function getOrCompute(client, key, compute, options = {}) {
  const { tags = [], staleIfError = true, serializer = AS_JSON, signal, onError = warn } = options;
  const unknown = Object.keys(options).find((option) => !OPTIONS.includes(option));
  if (unknown) throw new TypeError(`unknown option ${unknown}; the options are ${OPTIONS.join(', ')}`);
  if (typeof key !== 'string') throw new TypeError('key must be a string');
  if (typeof compute !== 'function') throw new TypeError('compute must be a function');
  const ttlMs = options.ttlMs === undefined ? undefined : milliseconds('ttlMs', options.ttlMs, 1);
  const staleMs = milliseconds('staleMs', options.staleMs ?? 0, 0, STALE_MS_MAX);
  const leaseMs = milliseconds('leaseMs', options.leaseMs ?? 10_000, 1, LEASE_MS_MAX);
  // With two leases, a caller can take over from a holder that has died.
  const waitMs = milliseconds('waitMs', options.waitMs ?? 2 * leaseMs, 0);
  if (typeof tags !== 'function') checkedTags(tags);

  const connection = connectionOf(client);
  const { state, value: cached, token } = await connection.acquire(key, { leaseMs, waitMs, signal });
  if (!token) return cached ? serializer.deserialize(cached) : abortable(compute(), signal);

  const release = () => connection.release(key, token).catch((error) => onError(error, key));
  let value, data, ownTags;
  try {
    value = await abortable(compute(), signal);
  } catch (error) {
    await release();
    if (!cached || signal?.aborted || (state === 'stale' && !staleIfError)) throw error;
    onError(error, key);
    return serializer.deserialize(cached);
  }
  try {
    data = serializer.serialize(value);
    ownTags = checkedTags(typeof tags === 'function' ? tags(value) : tags);
  } catch (error) {
    await release();
    throw error;
  }
  try {
    await connection.store(key, data, { token, ttlMs, staleMs, tags: ownTags });
  } catch (error) {
    await release();
    onError(error, key);
  }
  return value;
}

/** @type {typeof api.invalidate} */
export async function invalidate(client, invalidation) {
  // Otherwise a mistake such as `invalidate(client, 'tag')` would silently leave old values.
  if (!['tags', 'keys', 'prefix'].some((target) => Object.hasOwn(Object(invalidation), target))) {
    throw new TypeError('invalidate needs { tags }, { keys } or { prefix }');
  }
  await connectionOf(client).invalidate(invalidation);
}
