// The `cacheHandler` of Next.js. ../types/next.d.ts describes its options.
//
// Next.js creates a handler for each request, calls `get`, renders if the entry is missing or old, and calls `set`. So
// `get` takes the token, and the handler keeps it for `set`. The server decides when an entry is old: `get` reports it
// as old to the holder of the lease, and as new to all other requests.
//
// An entry has the tags of the request that stored it. Another route may read the same fetch with other tags, such as
// its path. For those, `revalidateTag` also records its time in a key, which `get` compares with the entry's.

import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { deserialize, serialize } from 'node:v8';
import {
  Connection,
  LEASE_MS_MAX,
  STALE_MS_MAX,
  TAGS_MAX,
  TAG_BYTES_MAX,
  milliseconds,
  warn,
  within,
} from './connection.js';

/** @import * as api from '../types/next.js' */
/**
 * @typedef {object} Entry
 * @property {any} value
 * @property {api.CacheControl} [cacheControl]
 * @property {string[]} tags The server knows the first TAGS_MAX of them.
 * @property {number} startedMs When its computation began.
 */
/**
 * @typedef {object} Read What `get` leaves for `set`.
 * @property {Buffer | null} token
 * @property {boolean} isHit
 * @property {number} renders The renders that `get` has caused, and whose `set` has not come.
 * @property {string[]} tags
 * @property {number} startedMs
 */

const PATH_TAG_START = '_N_T_';
const TAGS_HEADER = 'x-next-cache-tags';
const ON_DEMAND_HEADER = 'x-prerender-revalidate';
const WEEK_MS = 7 * 86_400_000;
/** Covers the time from the start of a computation until its entry is stored. */
const RECORD_MARGIN_MS = 2 * LEASE_MS_MAX;
const UNSTORED_KEYS_MAX = 10_000;

/** The clock with which Next.js compares `lastModified`. */
const nextNowMs = () => Math.floor(performance.timeOrigin + performance.now());

/**
 * How long an entry is fresh, and how long it is stale after that.
 * @param {Entry} entry
 * @param {number} maxAgeMs
 */
function lifetime({ value, cacheControl }, maxAgeMs) {
  const revalidate = cacheControl ? cacheControl.revalidate : value?.revalidate;
  const freshMs = typeof revalidate === 'number' ? revalidate * 1000 : Infinity;
  const ttlMs = Math.max(1, Math.min(freshMs, maxAgeMs));
  const expireMs = (cacheControl?.expire ?? Infinity) * 1000;
  return { ttlMs, staleMs: Math.max(0, Math.min(expireMs - ttlMs, maxAgeMs)) };
}

/**
 * A `lastModified` for which Next.js refreshes the entry.
 * @param {Entry} entry
 */
function outdated({ value, cacheControl }) {
  // A fetch without a period has one of 136 years, so 1970 would be too recent.
  if (value?.kind === 'FETCH') return Number.MIN_SAFE_INTEGER;
  const revalidate = cacheControl?.revalidate;
  // A page without a period is never too old. With -1, Next.js renders it before it responds.
  return typeof revalidate === 'number' ? nextNowMs() - revalidate * 1000 - 1 : -1;
}

/** What the handlers of a process share. */
class Store {
  #connect;
  /** @type {Promise<Connection> | undefined} */
  #connection;
  /** @type {Map<string, string>} */
  #buildIds = new Map();
  /**
   * Keys for which waiting was in vain. Next.js does not report a render that fails or is not cacheable, such as a
   * fetch with status 404. Its lease stays, and would delay every request.
   * @type {Set<string>}
   */
  #unstored = new Set();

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
    if (Buffer.byteLength(name) <= TAG_BYTES_MAX) return name;
    return this.prefix + createHash('sha256').update(name).digest('hex');
  }

  /** @param {string} tag */
  #recordKey(tag) {
    return `${this.prefix}revalidated:${tag}`;
  }

  /**
   * Returns the entry that a request may use, and the token if it has to render.
   * @param {string} key
   * @param {api.GetContext} context
   * @param {string[]} tags
   * @param {boolean} mayWait
   * @returns {Promise<{ entry?: Entry, token: Buffer | null, isHit: boolean }>}
   */
  async read(key, { revalidate }, tags, mayWait) {
    const connection = await this.connection();
    for (let attempt = 0; attempt < 2; attempt++) {
      const waitMs = mayWait && !this.#unstored.has(key) ? this.waitMs : 0;
      const { state, value, token, hasWaited } = await connection.acquire(key, { leaseMs: this.leaseMs, waitMs });
      if (!value) {
        if (hasWaited || (!token && waitMs > 0)) this.#noteUnstored(key);
        return { token, isHit: false };
      }
      this.#unstored.delete(key);
      const entry = this.#decode(key, value);
      if (!entry || (await this.#isRevalidated(connection, entry, tags))) {
        await connection.invalidate({ keys: [key] });
      } else if (attempt === 0 && state === 'hit' && !token && isOlder(entry, revalidate)) {
        await connection.invalidate({ keys: [key], stale: true });
      } else {
        return { entry, token, isHit: state === 'hit' };
      }
    }
    return { token: null, isHit: false };
  }

  /** @param {string} key */
  #noteUnstored(key) {
    if (this.#unstored.size >= UNSTORED_KEYS_MAX) this.#unstored.clear();
    this.#unstored.add(key);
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
   * Whether one of the tags that the server does not know for this entry was revalidated after it.
   * @param {Connection} connection
   * @param {Entry} entry
   * @param {string[]} tags
   */
  async #isRevalidated(connection, entry, tags) {
    const known = new Set(entry.tags.slice(0, TAGS_MAX));
    const others = [...new Set([...entry.tags, ...tags])].filter((tag) => !known.has(tag));
    const times = await connection.values(others.map((tag) => this.#recordKey(tag)));
    return times.some((time) => time && Number(time.toString()) >= entry.startedMs);
  }

  /**
   * @param {string} key
   * @param {Entry} entry
   * @param {Buffer | null | undefined} token
   */
  async write(key, entry, token) {
    const connection = await this.connection();
    const tags = entry.tags.slice(0, TAGS_MAX).map((tag) => this.#tag(tag));
    try {
      await connection.store(key, serialize(entry), { token, tags, ...lifetime(entry, this.maxAgeMs) });
      this.#unstored.delete(key);
    } catch (error) {
      if (token) connection.release(key, token).catch((failure) => this.onError(failure, key));
      throw error;
    }
  }

  /**
   * @param {string[]} tags
   * @param {boolean} stale
   */
  async revalidate(tags, stale) {
    const connection = await this.connection();
    const [now, ttlMs] = [String(Date.now()), 2 * this.maxAgeMs + RECORD_MARGIN_MS];
    await Promise.all([
      connection.invalidate({ tags: tags.map((tag) => this.#tag(tag)), stale }),
      ...tags.map((tag) => connection.store(this.#recordKey(tag), now, { ttlMs })),
    ]);
  }
}

/**
 * Whether a fetch wants newer data than the fetch that stored the entry.
 * @param {Entry} entry
 * @param {number | false | undefined} revalidate
 */
function isOlder({ value, startedMs }, revalidate) {
  return !!revalidate && revalidate < value?.revalidate && Date.now() - startedMs > revalidate * 1000;
}

/** @implements {api.CacheHandler} */
class Handler {
  #store;
  #serverDistDir;
  #isOnDemand;
  /** @type {Map<string, Read>} */
  #reads = new Map();

  /**
   * @param {Store} store
   * @param {api.HandlerContext} context
   */
  constructor(store, context) {
    this.#store = store;
    this.#serverDistDir = context.serverDistDir;
    this.#isOnDemand = context._requestHeaders?.[ON_DEMAND_HEADER] !== undefined;
  }

  /** @type {api.CacheHandler['get']} */
  async get(key, context = {}) {
    const tags = [...(context.tags ?? []), ...(context.softTags ?? [])];
    const startedMs = Date.now();
    let found;
    try {
      const name = this.#store.key(key, context.kind === 'FETCH', this.#serverDistDir);
      // With partial prerendering, Next.js answers a miss from the route's shell, and may never store this page.
      const hasShell = context.isRoutePPREnabled && !context.isFallback;
      // A request must not wait for its own lease.
      found = await this.#store.read(name, context, tags, !hasShell && !this.#reads.get(key)?.token);
      // `set` cannot tell renders apart, so one that began earlier could store with this token.
      if (found.token && this.#reads.get(key)?.renders) {
        await (await this.#store.connection()).release(name, found.token);
      }
    } catch (error) {
      this.#store.onError(error, key);
    }
    const { entry, token = null, isHit = false } = found ?? {};
    const [first, renders] = [this.#reads.get(key), !entry || token ? 1 : 0];
    if (first?.renders) {
      first.tags.push(...tags);
      first.renders += renders;
    } else {
      this.#reads.set(key, { token, isHit, renders, tags, startedMs });
    }
    if (!entry) return null;
    const lastModified = token ? outdated(entry) : nextNowMs();
    return { value: entry.value, cacheControl: entry.cacheControl, lastModified };
  }

  /** @type {api.CacheHandler['set']} */
  async set(key, value, context = {}) {
    const read = this.#reads.get(key);
    if (read) this.#reads.set(key, { ...read, token: null, isHit: false, renders: Math.max(0, read.renders - 1) });
    try {
      const name = this.#store.key(key, value?.kind === 'FETCH', this.#serverDistDir);
      // Without a token, only a render that Next.js has forced is stored, as for `res.revalidate`.
      if (read && !read.token && !read.isHit) {
        // That render may have lost the race for the lease. The holder's result may be older.
        if (this.#isOnDemand) await (await this.#store.connection()).invalidate({ keys: [name] });
        return;
      }
      const header = value?.headers?.[TAGS_HEADER];
      const pageTags = typeof header === 'string' ? header.split(',') : [];
      const tags = [...new Set([...(context.tags ?? []), ...pageTags, ...(read?.tags ?? [])])].filter(Boolean);
      const entry = { value, cacheControl: context.cacheControl, tags, startedMs: read?.startedMs ?? Date.now() };
      await this.#store.write(name, entry, read?.token);
    } catch (error) {
      this.#store.onError(error, key);
    }
  }

  /** @type {api.CacheHandler['revalidateTag']} */
  async revalidateTag(tags, durations) {
    // The server keeps a stale entry for the entry's own period. If the profile allows less, the entry goes at once.
    const stale = !!durations && (durations.expire ?? Infinity) * 1000 >= this.#store.maxAgeMs;
    await this.#store.revalidate([tags].flat(), stale);
  }

  /** The tokens stay: a render in the background may still need them. */
  resetRequestCache() {}
}

/**
 * `next build` needs no server. It writes pages to files, and uses the handler only to share fetches among them.
 * @returns {new () => api.CacheHandler}
 */
function buildHandler() {
  /** @type {Map<string, api.HandlerValue>} */
  const entries = new Map();
  return class {
    /** @type {api.CacheHandler['get']} */
    async get(key) {
      return entries.get(key) ?? null;
    }

    /** @type {api.CacheHandler['set']} */
    async set(key, value) {
      if (value?.kind === 'FETCH') entries.set(key, { value, lastModified: nextNowMs() });
    }

    async revalidateTag() {
      entries.clear();
    }

    resetRequestCache() {}
  };
}

/** @type {typeof api.createCacheHandler} */
export function createCacheHandler(options) {
  const store = new Store(options);
  if (process.env.NEXT_PHASE === 'phase-production-build') return buildHandler();
  return class extends Handler {
    constructor(context = {}) {
      super(store, context);
    }
  };
}
