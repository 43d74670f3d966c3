// The CACHE commands on a client that the whole process shares.
//
// No command blocks: a WAIT would stall every other command of the connection, including the holder's CACHE.SET.
// Callers poll instead, and those of one key share their lookups. A caller accepts only the reply to a lookup that was
// sent after its own call began. Callers never share a computed value directly: it may be older than an invalidation
// that the later caller has seen, and only the server knows that. It tells by a caller's ticket, so only callers with
// equal tickets share a lookup.

import { Inputs } from './inputs.js';
import { tagBytes } from './tags.js';

/** @import { Client, Invalidation } from '../types/index.js' */
/** @typedef {string | Buffer} Word */
/** @typedef {{ state: string, value: Buffer | null, token: Buffer | null, lineage?: string, ticket?: string }} Reply */

// The server's limits.
export const TAGS_MAX = 250;
export const LEASE_MS_MAX = 3_600_000;
export const STALE_MS_MAX = 365 * 86_400_000;
const INVALIDATION_NAMES_MAX = 4096;

const POLL_MS_MIN = 5;
const POLL_MS_MAX = 50;

/** Makes node-redis return bulk strings, whose RESP type is `$`, as Buffers. */
const AS_BUFFERS = { typeMapping: { ['$'.charCodeAt(0)]: Buffer } };

/**
 * @param {string} option
 * @param {number} ms
 * @param {number} least
 */
export function milliseconds(option, ms, least, most = Number.MAX_SAFE_INTEGER) {
  if (typeof ms !== 'number' || !(ms >= least && ms <= most)) {
    throw new RangeError(`${option} must be a number from ${least} to ${most}, not ${ms}`);
  }
  return Math.ceil(ms);
}

/**
 * @param {string} option
 * @param {readonly string[]} given
 */
export function names(option, given) {
  if (!Array.isArray(given) || given.some((name) => typeof name !== 'string')) {
    throw new TypeError(`${option} must be an array of strings`);
  }
  return [...new Set(/** @type {string[]} */ (given))];
}

/**
 * @param {unknown} error
 * @param {string} key
 */
export function warn(error, key) {
  console.warn('larder-cache: %s:', key, error);
}

/**
 * Settles like `work`, or rejects as soon as the signal is aborted.
 * @template T
 * @param {T | PromiseLike<T>} work
 * @param {AbortSignal | undefined} signal
 * @returns {Promise<T>}
 */
export function abortable(work, signal) {
  if (!signal) return Promise.resolve(work);
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason);
    if (signal.aborted) abort();
    signal.addEventListener('abort', abort);
    Promise.resolve(work)
      .then(resolve, reject)
      .finally(() => signal.removeEventListener('abort', abort));
  });
}

/**
 * Settles like `work`, or rejects after `ms`.
 * @template T
 * @param {T | PromiseLike<T>} work
 * @param {number} ms
 * @returns {Promise<T>}
 */
export function within(work, ms) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error(`Larder has not replied within ${ms} ms`)), ms);
    Promise.resolve(work)
      .then(resolve, reject)
      .finally(() => clearTimeout(timer));
  });
}

/**
 * @param {any} client
 * @returns {(words: Word[]) => Promise<any>}
 */
function senderOf(client) {
  // The sendCommand of node-redis's cluster and Sentinel clients has other parameters.
  const isStandalone = !client?.isCluster && !('masters' in Object(client)) && !client?.getSentinelNode;
  if (isStandalone && typeof client?.callBuffer === 'function') {
    if (!client.options?.enableAutoPipelining) return (words) => client.callBuffer(...words);
    // With automatic pipelining, the callBuffer of ioredis drops the command's name. That of a pipeline does not.
    return async (words) => {
      const [[error, reply]] = await client.pipeline([['callBuffer', ...words]]).exec();
      if (error) throw error;
      return reply;
    };
  }
  if (isStandalone && typeof client?.sendCommand === 'function') {
    return (words) => client.sendCommand(words, AS_BUFFERS);
  }
  throw new TypeError('larder-cache needs a standalone client of node-redis or ioredis; any node serves all keys');
}

/**
 * An option with a count and a list, or nothing if the list is empty.
 * @param {string} option
 * @param {Word[]} list
 */
function counted(option, list) {
  return list.length === 0 ? [] : [option, String(list.length), ...list];
}

export class Connection {
  #send;
  #keyPrefix;
  /** What the client does not add by itself to the key of a command of Redis. */
  #hashPrefix;
  /** Orders the starts of calls and of lookups. */
  #order = 0;
  /** @type {Map<string, { sent: number, reply: Promise<Reply> }>} */
  #lookups = new Map();
  /** @type {Map<string, { ended: Promise<void>, end: () => void }>} */
  #pauses = new Map();

  /**
   * @param {Client} client
   * @param {number} [timeoutMs]
   */
  constructor(client, timeoutMs) {
    const send = senderOf(client);
    const state = /** @type {{ isReady?: boolean, status?: string }} */ (client);
    /** @param {Word[]} words */
    this.#send = async (words) => {
      if (!timeoutMs) return send(words);
      // The clients queue commands while they reconnect, and each would take the whole timeout.
      if (state.isReady === false || state.status === 'reconnecting') throw new Error('Larder is unreachable');
      return within(send(words), timeoutMs);
    };
    // The clients add their prefix only to the commands that they know.
    this.#keyPrefix = String(/** @type {any} */ (client).options?.keyPrefix ?? '');
    this.#hashPrefix = 'callBuffer' in client ? '' : this.#keyPrefix;
  }

  /**
   * Returns a value or a token, or neither when `waitMs` is over.
   * @param {string} key
   * @param {{ leaseMs: number, waitMs: number, signal?: AbortSignal }} options
   * @returns {Promise<Reply & { hasWaited: boolean }>}
   */
  async acquire(key, { leaseMs, waitMs, signal }) {
    const [began, start] = [this.#order++, performance.now()];
    let [hasWaited, ticket] = [false, ''];
    for (;;) {
      signal?.throwIfAborted();
      const name = JSON.stringify([key, leaseMs, ticket]);
      const lookup = this.#lookups.get(name);
      if (lookup && lookup.sent < began) {
        await abortable(Promise.allSettled([lookup.reply]), signal);
        continue;
      }
      const reply = await (lookup ? abortable(lookup.reply, signal) : this.#lead(name, key, leaseMs, ticket, signal));
      const [token, waitedMs] = [lookup ? null : reply.token, performance.now() - start];
      if (reply.value || token || waitedMs >= waitMs) return { ...reply, token, hasWaited };
      hasWaited = true;
      ticket = reply.ticket ?? ticket;
      // A reply with another caller's token has no ticket. This caller needs one before that lease ends.
      if (reply.token && !ticket) continue;
      const pauseMs = Math.min(Math.max(waitedMs / 4, POLL_MS_MIN), POLL_MS_MAX, waitMs - waitedMs);
      await abortable(this.#pause(key, pauseMs), signal);
    }
  }

  /**
   * Sends a lookup that other callers can share. Its token belongs to this caller.
   * @param {string} name
   * @param {string} key
   * @param {number} leaseMs
   * @param {string} ticket
   * @param {AbortSignal | undefined} signal
   */
  async #lead(name, key, leaseMs, ticket, signal) {
    const words = ['CACHE.GET', this.#keyPrefix + key, 'LEASE', String(leaseMs)];
    const reply = this.#send([...words, 'DETAILS', ...(ticket ? ['SINCE', ticket] : [])])
      .then(([state, value, token, lineage, next]) => {
        return { state: String(state), value, token, lineage: lineage?.toString(), ticket: next?.toString() };
      })
      .finally(() => this.#lookups.delete(name));
    this.#lookups.set(name, { sent: this.#order++, reply });
    try {
      return await abortable(reply, signal);
    } catch (error) {
      // After an abort, the reply may still bring a token. If the release fails, the lease ends by itself.
      reply.then(({ token }) => token && this.release(key, token)).catch(() => {});
      throw error;
    }
  }

  /**
   * The pause that all callers of a key share. A holder on this connection ends it early.
   * @param {string} key
   * @param {number} ms
   */
  #pause(key, ms) {
    let pause = this.#pauses.get(key);
    if (!pause) {
      let end = () => {};
      /** @type {Promise<void>} */
      const ended = new Promise((resolve) => {
        const timer = setTimeout(() => end(), ms);
        end = () => {
          clearTimeout(timer);
          this.#pauses.delete(key);
          resolve();
        };
      });
      pause = { ended, end };
      this.#pauses.set(key, pause);
    }
    return pause.ended;
  }

  /**
   * Sends a command whose only key is its first argument.
   * @param {'hmget' | 'hset' | 'hsetnx' | 'hlen' | 'unlink'} command In lower case, as ioredis 5 knows it.
   * @param {string} key
   * @param {string[]} words
   */
  onHash(command, key, words = []) {
    return this.#send([command, this.#hashPrefix + key, ...words]);
  }

  /**
   * The lineage of a key, if it is a hit.
   * @param {string} key
   * @returns {Promise<string | undefined>}
   */
  async lineage(key) {
    const replies = await this.#send(['CACHE.MGET', '1', this.#keyPrefix + key, 'DETAILS']);
    return replies[0][3]?.toString();
  }

  /**
   * Stores a value, unless the token is void or an input is stale. The server then hands it to those who waited.
   * Returns whether it was stored.
   * @param {string} key
   * @param {Word} data
   * @param {{ token?: Buffer | null, ttlMs?: number, staleMs?: number, tags?: string[], inputs?: Inputs }} options
   */
  async store(key, data, { token, ttlMs, staleMs, tags = [], inputs = new Inputs() }) {
    const words = ['CACHE.SET', this.#keyPrefix + key, data];
    if (token) words.push('TOKEN', token);
    if (ttlMs) words.push('PX', String(Math.ceil(ttlMs)));
    if (staleMs) words.push('STALE', String(Math.ceil(staleMs)));
    const all = [...new Set([...tags, ...inputs.tags])].map(tagBytes);
    words.push(...counted('TAGS', all.slice(0, TAGS_MAX)));
    const [inherited, lineages] = [all.slice(TAGS_MAX), [...inputs.lineages]];
    const mayStore = !inputs.isStale;
    if (!mayStore && !token) return false;
    const options = mayStore ? [...counted('INHERIT', inherited), ...counted('INPUTS', lineages)] : ['NOSTORE'];
    const reply = await this.#send([...words, ...options]);
    this.#pauses.get(key)?.end();
    return !!reply;
  }

  /**
   * @param {string} key
   * @param {Buffer} token
   */
  async release(key, token) {
    await this.#send(['CACHE.RELEASE', this.#keyPrefix + key, token]);
    this.#pauses.get(key)?.end();
  }

  /** @param {Invalidation} invalidation */
  async invalidate({ tags = [], keys = [], prefix, stale = false }) {
    if (prefix !== undefined && (typeof prefix !== 'string' || prefix === '')) {
      throw new TypeError('prefix must be a string that is not empty');
    }
    /** @type {Word[][]} */
    const targets = prefix === undefined ? [] : [['PREFIX', this.#keyPrefix + prefix]];
    const lists = {
      TAGS: names('tags', tags).map(tagBytes),
      KEYS: names('keys', keys).map((key) => this.#keyPrefix + key),
    };
    for (const [kind, list] of Object.entries(lists)) {
      for (let at = 0; at < list.length; at += INVALIDATION_NAMES_MAX) {
        targets.push(counted(kind, list.slice(at, at + INVALIDATION_NAMES_MAX)));
      }
    }
    for (const target of targets) {
      await this.#send(['CACHE.INVALIDATE', ...(stale ? ['STALE'] : []), ...target]);
    }
  }
}
