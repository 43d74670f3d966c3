// The entries of Next.js in Larder, for both handlers.
//
// An entry has the tags and paths of the request that stored it. Another route may read the same data with others. For
// those, a revalidation also records its time, which a read compares with the entry's.

import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { deserialize, serialize } from 'node:v8';
import { Connection, LEASE_MS_MAX, STALE_MS_MAX, milliseconds, warn, within } from '../connection.js';
import { Inputs } from '../inputs.js';
import { cut } from '../tags.js';
import { Lease } from './lease.js';
import { Revalidations } from './revalidations.js';

/** @import * as api from '../../types/next.js' */
/** @import { Input } from '../inputs.js' */
/**
 * @typedef {object} Entry
 * @property {any} value
 * @property {api.CacheControl} [cacheControl]
 * @property {string[]} tags
 * @property {number} startedMs When its computation began.
 * @property {string} [epoch] That of the revalidations, before its computation.
 * @property {string[]} [lineages] What its readers inherit, in place of the lineage of its key.
 * @property {boolean} [isStale] Whether it was computed from a stale input.
 */
/**
 * @typedef {object} Found
 * @property {Entry} [entry] What the request may use.
 * @property {Input} [input] What the entry is to a computation that uses it.
 * @property {Lease} [lease] Present if the request has to render.
 * @property {string} [epoch] That of the revalidations, for the render.
 */

const PATH_TAG_START = '_N_T_';
const WEEK_MS = 7 * 86_400_000;
const UNSTORED_KEYS_MAX = 10_000;

/** @param {string[]} tags */
export const withoutPaths = (tags) => tags.filter((tag) => !tag.startsWith(PATH_TAG_START));

/**
 * How long an entry is fresh, and how long it is stale after that.
 * @param {Entry} entry
 * @param {number} maxAgeMs
 */
function lifetime({ value, cacheControl, isStale }, maxAgeMs) {
  const revalidate = cacheControl ? cacheControl.revalidate : value?.revalidate;
  const freshMs = typeof revalidate === 'number' ? revalidate * 1000 : Infinity;
  const ttlMs = Math.max(1, Math.min(freshMs, maxAgeMs));
  const expireMs = (cacheControl?.expire ?? Infinity) * 1000;
  return { ttlMs: isStale ? 1 : ttlMs, staleMs: Math.max(0, Math.min(expireMs - ttlMs, maxAgeMs)) };
}

/** What the handlers of a process share. */
export class Store {
  #connect;
  /** @type {Promise<Connection> | undefined} */
  #connection;
  /** @type {Map<string, string>} */
  #buildIds = new Map();
  /**
   * From when on waiting for a key is in vain. Next.js does not report a render that fails or is not cacheable, such as
   * a fetch with status 404. Its lease stays, and would delay every request.
   * @type {Map<string, number>}
   */
  #unstored = new Map();

  /** @param {api.HandlerOptions} options */
  constructor(options) {
    if (typeof options?.connect !== 'function') throw new TypeError('connect must be a function that returns a client');
    this.#connect = options.connect;
    this.prefix = options.prefix ?? 'next:';
    this.leaseMs = milliseconds('leaseMs', options.leaseMs ?? 5000, 1, LEASE_MS_MAX);
    this.waitMs = milliseconds('waitMs', options.waitMs ?? 2000, 0);
    this.timeoutMs = milliseconds('timeoutMs', options.timeoutMs ?? 2000, 1, LEASE_MS_MAX);
    this.maxAgeMs = milliseconds('maxAgeMs', options.maxAgeMs ?? WEEK_MS, 1, STALE_MS_MAX);
    this.onError = options.onError ?? warn;
  }

  /** Requests wait only for the first `timeoutMs` of an attempt to connect. */
  connection() {
    if (!this.#connection) {
      const connecting = Promise.resolve()
        .then(this.#connect)
        .then((client) => new Connection(client, this.timeoutMs));
      this.#connection = within(connecting, this.timeoutMs);
      connecting.then(
        () => (this.#connection = connecting),
        () => (this.#connection = undefined),
      );
    }
    return this.#connection;
  }

  /**
   * Pages refer to the scripts of their build, so each build has its own. Fetched data outlives a build.
   * @param {string} key
   * @param {boolean} isFetch
   * @param {string | undefined} serverDistDir
   */
  key(key, isFetch, serverDistDir) {
    if (isFetch) return `${this.prefix}fetch:${key}`;
    if (serverDistDir && !this.#buildIds.has(serverDistDir)) {
      try {
        this.#buildIds.set(serverDistDir, readFileSync(join(serverDistDir, '..', 'BUILD_ID'), 'utf8').trim());
      } catch (error) {
        // `next dev` has no build.
        if (/** @type {NodeJS.ErrnoException} */ (error).code !== 'ENOENT') throw error;
      }
    }
    return `${this.prefix}page:${this.#buildIds.get(serverDistDir ?? '') ?? ''}:${key}`;
  }

  /**
   * The application's tags keep their names, so that other clients can invalidate them.
   * @param {string} tag
   */
  #tag(tag) {
    const name = tag.startsWith(PATH_TAG_START) ? this.prefix + tag : tag;
    if (cut(name) === name) return name;
    return this.prefix + createHash('sha256').update(name).digest('hex');
  }

  /**
   * The names in Larder of some tags of Next.js.
   * @param {string[]} tags
   */
  tags(tags) {
    return [...new Set([...tags.map((tag) => this.#tag(tag)), ...decodedTags(tags)])];
  }

  async #revalidations() {
    return new Revalidations(await this.connection(), this.prefix);
  }

  /**
   * @param {string} key
   * @param {api.GetContext} context
   * @param {boolean} mayWait
   * @returns {Promise<Found>}
   */
  async read(key, { revalidate, tags = [], softTags = [] }, mayWait) {
    const connection = await this.connection();
    for (let attempt = 0; attempt < 2; attempt++) {
      const waitMs = mayWait && performance.now() < (this.#unstored.get(key) ?? Infinity) ? this.waitMs : 0;
      const reply = await connection.acquire(key, { leaseMs: this.leaseMs, waitMs });
      const { state, value, token, lineage, hasWaited } = reply;
      const lease = token ? new Lease(connection, key, token) : undefined;
      try {
        await lease?.prepare(this);
        const epoch = lease && (await (await this.#revalidations()).epoch());
        if (!value) {
          // A token after a wait follows an invalidation or a lease that ran out. This render will show which.
          if (hasWaited || (!token && waitMs > 0)) this.#noteUnstored(key, token ? this.waitMs : 0);
          return { lease, epoch };
        }
        this.#unstored.delete(key);
        const entry = this.#decode(key, value);
        // A shared value is no older than this request, whatever has been revalidated since.
        if (!entry || (state !== 'shared' && (await this.#isRevalidated(entry, [...tags, ...softTags])))) {
          await connection.invalidate({ keys: [key] });
        } else if (attempt === 0 && state === 'hit' && !token && isOlder(entry, revalidate)) {
          await connection.invalidate({ keys: [key], stale: true });
        } else {
          const lineages = entry.lineages ?? (lineage ? [lineage] : []);
          return { entry, input: { lineages, isStale: state !== 'hit' || entry.isStale }, lease, epoch };
        }
      } catch (error) {
        lease?.release().catch((failure) => this.onError(failure, key));
        throw error;
      }
    }
    return {};
  }

  /**
   * @param {string} key
   * @param {number} afterMs
   */
  #noteUnstored(key, afterMs) {
    if (this.#unstored.size >= UNSTORED_KEYS_MAX) this.#unstored.clear();
    this.#unstored.set(key, Math.min(performance.now() + afterMs, this.#unstored.get(key) ?? Infinity));
  }

  /**
   * @param {string} key
   * @param {Buffer} data
   * @returns {Entry | undefined}
   */
  #decode(key, data) {
    try {
      return deserialize(data);
    } catch (error) {
      // A later version of Node.js may have written it.
      this.onError(error, key);
      return undefined;
    }
  }

  /**
   * Whether one of the tags that the server does not know for this entry may have been revalidated after it.
   * @param {Entry} entry
   * @param {string[]} tags
   */
  async #isRevalidated(entry, tags) {
    const known = new Set(entry.tags);
    const others = [...new Set(tags)].filter((tag) => !known.has(tag));
    return (await this.#revalidations()).mayInclude(others, entry);
  }

  /**
   * Returns whether the entry was stored as fresh.
   * @param {string} key
   * @param {Entry} entry
   * @param {Inputs} given
   * @param {Found} found What the lookup before the render has found.
   */
  async write(key, entry, given, { lease, epoch, entry: previous, input }) {
    const connection = await this.connection();
    // A stale entry whose every refresh meets a stale input would never change. So the result replaces it, as stale.
    const isStale = given.isStale && !!input?.isStale;
    const inputs = new Inputs().add({ ...given, isStale: given.isStale && !isStale });
    // Stale inputs may not show their tags. And after a failed render, Next.js stores the previous page again.
    if (previous && (isStale || previous.value === entry.value)) {
      inputs.add({ tags: this.tags(withoutPaths(previous.tags)), lineages: input?.lineages });
    }
    try {
      const lineages = await lease?.lineages(this.tags(withoutPaths(entry.tags)), inputs);
      const stored = { ...entry, epoch, lineages, isStale };
      const options = { token: lease?.token, tags: this.tags(entry.tags), inputs, ...lifetime(stored, this.maxAgeMs) };
      const isStored = await connection.store(key, serialize(stored), options);
      this.#unstored.delete(key);
      return isStored && !isStale;
    } catch (error) {
      lease?.release().catch((failure) => this.onError(failure, key));
      throw error;
    }
  }

  /**
   * Gives up the lease of a render whose result cannot be cached.
   * @param {string} key
   * @param {Lease} lease
   */
  async abandon(key, lease) {
    this.#noteUnstored(key, 0);
    await lease.release();
  }

  /**
   * @param {string[]} tags
   * @param {{ expire?: number }} [durations]
   */
  async revalidate(tags, durations) {
    // The server keeps a stale entry for the entry's own period. If the profile allows less, the entry goes at once.
    const stale = !!durations && (durations.expire ?? Infinity) * 1000 >= this.maxAgeMs;
    const connection = await this.connection();
    // The records come first, so that an invalidated page is not rendered again from its old data.
    try {
      await (await this.#revalidations()).record(tags);
    } finally {
      await connection.invalidate({ tags: this.tags(tags), stale });
    }
  }
}

/**
 * Next.js percent-encodes the characters of a tag that are not printable ASCII, and other clients do not. These are the
 * original forms. The encoded ones remain in use, because a tag may have been written that way.
 * @param {string[]} tags
 */
function decodedTags(tags) {
  const decode = (/** @type {string} */ run) => Buffer.from(run.replaceAll('%', ''), 'hex').toString();
  return tags.flatMap((tag) => {
    const decoded = tag.replace(/(?:%(?:[0189A-F][0-9A-F]|7F))+/g, decode);
    return decoded === tag || tag.startsWith(PATH_TAG_START) ? [] : [cut(decoded)];
  });
}

/**
 * Whether a fetch wants newer data than the fetch that stored the entry.
 * @param {Entry} entry
 * @param {number | false | undefined} revalidate
 */
function isOlder({ value, startedMs }, revalidate) {
  return !!revalidate && revalidate < value?.revalidate && Date.now() - startedMs > revalidate * 1000;
}
