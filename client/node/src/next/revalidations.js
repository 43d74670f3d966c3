// When each tag was last revalidated.
//
// The times are the fields of one hash, so they can only be lost together. A further field holds a random *epoch*,
// which an entry notes before its render. While the hash has that epoch, it has every revalidation since. Otherwise any
// tag may have been revalidated. So eviction costs a render, and the hash can be dropped to bound its size.

import { createHash, randomUUID } from 'node:crypto';

/** @import { Connection } from '../connection.js' */

const EPOCH_FIELD = 'epoch';
/** About 10 MB. */
const FIELDS_MAX = 100_000;
const FIELDS_PER_COMMAND = 4096;

/** @param {string} tag */
const fieldOf = (tag) => createHash('sha256').update(tag).digest('base64url').slice(0, 22);

export class Revalidations {
  #connection;
  #key;

  /**
   * @param {Connection} connection
   * @param {string} prefix
   */
  constructor(connection, prefix) {
    this.#connection = connection;
    this.#key = `${prefix}revalidations`;
  }

  /**
   * @param {string[]} fields
   * @returns {Promise<Array<string | undefined>>}
   */
  async #get(fields) {
    /** @type {Array<Buffer | null>} */
    const values = await this.#connection.onHash('hmget', this.#key, fields);
    return values.map((value) => value?.toString());
  }

  /** The current epoch. Begins one if there is none. */
  async epoch() {
    const [epoch] = await this.#get([EPOCH_FIELD]);
    if (epoch) return epoch;
    await this.#connection.onHash('hsetnx', this.#key, [EPOCH_FIELD, randomUUID()]);
    return (await this.#get([EPOCH_FIELD]))[0];
  }

  /**
   * Whether one of the tags may have been revalidated since a render began.
   * @param {string[]} tags
   * @param {{ epoch?: string, startedMs: number }} render
   */
  async mayInclude(tags, { epoch, startedMs }) {
    if (tags.length === 0) return false;
    const [current, ...times] = await this.#get([EPOCH_FIELD, ...tags.map(fieldOf)]);
    return !current || current !== epoch || times.some((time) => Number(time) >= startedMs);
  }

  /** @param {string[]} tags */
  async record(tags) {
    const now = String(Date.now());
    for (let at = 0; at < tags.length; at += FIELDS_PER_COMMAND) {
      const pairs = tags.slice(at, at + FIELDS_PER_COMMAND).flatMap((tag) => [fieldOf(tag), now]);
      const added = await this.#connection.onHash('hset', this.#key, pairs);
      if (Number(added) > 0 && Number(await this.#connection.onHash('hlen', this.#key)) > FIELDS_MAX) {
        await this.#connection.onHash('unlink', this.#key);
      }
    }
  }
}
