// Tests the installed package of client/node. The arguments are the client ports of three nodes, followers first.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import v8 from 'node:v8';
import Redis from 'ioredis';
import { getOrCompute, invalidate } from 'larder-cache';
import { createCacheHandler } from 'larder-cache/next';
import { createClient, createCluster } from 'redis';

const HOST = '127.0.0.1';
const PORTS = process.argv.slice(2).map(Number);
const NODE_REDIS_MAJOR = parseInt(createRequire(import.meta.url)('redis/package.json').version, 10);
const LIMIT_MS = 20_000;
// Longer than any test, so a lease that is not released fails the test.
const LONG = { leaseMs: 600_000, waitMs: LIMIT_MS };

const nodeRedis = (RESP) => (port, options) =>
  createClient({ socket: { host: HOST, port }, RESP, ...options }).connect();
const LIBRARIES = {
  'node-redis, RESP2': nodeRedis(2),
  'node-redis, RESP3': nodeRedis(3),
  ioredis: (port, options) => new Redis(port, HOST, options),
  'ioredis, pipelining': (port, options) => new Redis(port, HOST, { enableAutoPipelining: true, ...options }),
};
const other = new Redis(PORTS[1], HOST);

async function until(condition) {
  const deadline = Date.now() + LIMIT_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, 'the condition has not come true');
    await sleep(5);
  }
}

/** Takes the lease at another node. */
async function hold(key, ms = 600_000) {
  assert.ok((await other.call('CACHE.GET', key, 'LEASE', ms))[2], 'the lease is free');
}

const fail = () => Promise.reject(new Error('the database is down'));
const unexpected = () => 'computed again';

const isStored = async (key) => (await other.exists(key)) === 1;

const functions = {
  async 'no caller waits for more than two computations that cannot be stored'({ clients, key, tag }) {
    let calls = 0;
    let late;
    const compute = async () => {
      const call = ++calls;
      if (call === 2) late = getOrCompute(clients[0], key, () => 'late', LONG);
      // A connection replies in order, so its callers have their tickets after these rounds.
      for (let round = 0; round < 3; round++) await Promise.all(clients.map((client) => client.ping()));
      await invalidate(other, { tags: [tag] });
      return call;
    };
    const inner = (client) => getOrCompute(client, key, compute, { tags: [tag], ...LONG });
    const values = await Promise.all(Array.from({ length: 60 }, (_, number) => inner(clients[number % 3])));
    assert.deepEqual([calls, await late], [2, 'late']);
    assert.ok(values.includes(2) && values.filter((value) => value === 1).length === 1);
  },

  async 'nothing is stored that is computed from a shared value'({ client, key }) {
    const lease = async () => (await other.call('CACHE.GET', key, 'LEASE', 600_000))[2];
    const first = await lease();
    // Between two lookups of this client, the lease passes to a holder that only shares its value.
    const waiter = {
      async callBuffer(name, ...words) {
        if (words.includes('SINCE')) {
          await other.call('CACHE.RELEASE', key, first);
          await other.call('CACHE.SET', key, '"shared"', 'TOKEN', await lease(), 'NOSTORE');
        }
        return other.callBuffer(name, ...words);
      },
    };
    const compute = () => getOrCompute(waiter, key, unexpected, LONG);
    assert.equal(await getOrCompute(client, `${key}:outer`, compute, LONG), 'shared');
    assert.ok(!(await isStored(`${key}:outer`)));
  },

  async 'nothing is stored that is computed from a stale value'({ client, key }) {
    await getOrCompute(client, key, () => 'old');
    await invalidate(client, { keys: [key], stale: true });
    await hold(key);
    const middle = () => getOrCompute(client, `${key}:middle`, () => getOrCompute(client, key, unexpected), LONG);
    const beside = () => getOrCompute(client, `${key}:beside`, () => 1);
    const both = () => Promise.all([middle(), beside()]);
    assert.deepEqual(await getOrCompute(client, `${key}:top`, both, LONG), ['old', 1]);
    assert.deepEqual(await other.mget(`${key}:top`, `${key}:middle`, `${key}:beside`), [null, null, '1']);
    await hold(`${key}:top`);
  },

  async 'a value inherits the tags of what it has read'({ client, key, tag }) {
    const read = (level) =>
      getOrCompute(client, `${key}:${level}`, () => (level > 1 ? read(level - 1) : tag), {
        tags: (value) => (level > 1 ? [] : [value]),
      });
    for (const level of [0, 1, 2]) {
      if (level > 0) await read(level);
      await read(3);
      assert.ok(await isStored(`${key}:3`));
      await invalidate(client, { tags: [tag] });
      assert.ok(!(await isStored(`${key}:3`)));
    }
  },

  async 'no tag is lost where a value inherits too many'({ client, key, tag }) {
    const tags = (part) => Array.from({ length: 200 }, (_, number) => `${tag}:${part}:${number}`);
    const read = (part) => getOrCompute(client, `${key}:${part}`, () => 1, { tags: tags(part) });
    await getOrCompute(client, key, async () => (await read(1)) + (await read(2)), LONG);
    assert.ok(await isStored(key));
    await invalidate(client, { tags: [`${tag}:2:199`] });
    assert.ok(!(await isStored(key)));
    await hold(key);
  },

  async 'a client gets the arguments that its type declares'({ key }) {
    const callBuffer = (...words) => other.callBuffer(...words.map(String));
    await getOrCompute({ callBuffer }, key, () => 1, LONG);
    assert.equal(await other.get(key), '1');
  },

  async 'a value is stored up to the limit of its inputs'({ connect, client, key, tag }) {
    // Only this library takes each input as an argument.
    if (connect !== LIBRARIES.ioredis) return;
    const tags = (part) => Array.from({ length: 128 }, (_, number) => `${tag}:${part}:${number}`);
    const read = (_, part) => getOrCompute(client, key, () => 1, { tags: tags(part) });
    await other.set(key, '1');
    for (const length of [256, 257]) {
      await getOrCompute(client, key + length, () => Promise.all(Array.from({ length }, read)), LONG);
      assert.equal(await isStored(key + length), length === 256);
    }
  },

  async 'a stampede at all nodes computes once'({ clients, key }) {
    let calls = 0;
    const compute = async () => {
      calls++;
      // The waiters leave the connections free.
      await Promise.all(clients.map((client) => client.ping()));
      return { name: 'Ada' };
    };
    const call = (_, number) => getOrCompute(clients[number % 3], key, compute, LONG);
    const values = await Promise.all(Array.from({ length: 1000 }, call));
    assert.deepEqual([values, calls], [Array(1000).fill({ name: 'Ada' }), 1]);
  },

  async 'a slow reader does not store'({ client, key, tag }) {
    for (const target of [{ tags: [tag] }, { keys: [key] }, { prefix: key.slice(0, -1) }]) {
      const compute = () => invalidate(other, target).then(() => 'old');
      assert.equal(await getOrCompute(client, key, compute, { tags: [tag], ...LONG }), 'old');
      assert.equal(await other.get(key), null);
    }
  },

  async 'a caller after an invalidation does not get the older computation'({ client, key, tag }) {
    let later;
    const compute = async () => {
      await invalidate(client, { tags: [tag] });
      later = getOrCompute(client, key, () => 'new', LONG);
      return 'old';
    };
    assert.equal(await getOrCompute(client, key, compute, { tags: [tag], ...LONG }), 'old');
    assert.equal(await later, 'new');
  },

  async 'a waiter takes over from a holder that fails'({ clients, key }) {
    let waiter;
    const compute = () => {
      waiter = getOrCompute(clients[1], key, () => 2, LONG);
      return clients[1].ping().then(fail);
    };
    await assert.rejects(getOrCompute(clients[0], key, compute, { ttl: 5 }), /unknown option ttl/);
    await assert.rejects(getOrCompute(clients[0], key, compute, LONG), /database/);
    assert.deepEqual([await waiter, await other.get(key)], [2, '2']);
  },

  async 'a waiter takes over from a holder that is gone'({ client, key }) {
    await hold(key, 100);
    assert.equal(await getOrCompute(client, key, () => undefined), undefined);
    assert.equal(await getOrCompute(client, key, unexpected), undefined);
  },

  async 'an aborted caller releases its lease'({ client, key }) {
    const [computing, looking] = [new AbortController(), new AbortController()];
    const compute = () => new Promise(() => computing.abort());
    await assert.rejects(getOrCompute(client, key, compute, { signal: computing.signal, ...LONG }), /abort/);
    const call = getOrCompute(client, key, unexpected, { signal: looking.signal, ...LONG });
    looking.abort();
    await assert.rejects(call, /abort/);
    await getOrCompute(client, key, () => 1, LONG);
    assert.equal(await other.get(key), '1');
  },

  async 'a caller that has waited in vain does not store'({ client, key }) {
    await hold(key);
    for (const waitMs of [0, 30]) assert.equal(await getOrCompute(client, key, () => 1, { waitMs }), 1);
    assert.equal(await other.get(key), null);
  },

  async 'tags, TTL and binary values'({ client, key, tag }) {
    const value = new Map([[tag, Buffer.from([0xff, 0])]]);
    const options = { ttlMs: 100_000, serializer: v8, tags: (map) => [...map.keys()] };
    await getOrCompute(client, key, () => value, options);
    assert.ok((await other.pttl(key)) > 0);
    assert.deepEqual(await getOrCompute(client, key, unexpected, options), value);
    await invalidate(client, { tags: [...Array.from({ length: 4096 }, (_, number) => String(number)), tag] });
    assert.equal(await other.exists(key), 0);
  },

  async 'a stale value serves during a refresh and after its failure'({ client, key }) {
    await getOrCompute(client, key, () => 'old', { ttlMs: 10, staleMs: 600_000 });
    await until(async () => (await other.get(key)) === null);
    const errors = [];
    assert.equal(await getOrCompute(client, key, fail, { onError: (error) => errors.push(error), ...LONG }), 'old');
    assert.equal(errors.length, 1);
    await assert.rejects(getOrCompute(client, key, fail, { staleIfError: false, ...LONG }), /database/);
    const refresh = async () => `${await getOrCompute(client, key, unexpected)} and new`;
    assert.equal(await getOrCompute(client, key, refresh), 'old and new');
  },

  async "the client's key prefix applies once"({ connect, key }) {
    const client = await connect(PORTS[0], { keyPrefix: 'app:' });
    // node-redis 5 has no such option.
    if (!(client instanceof Redis) && NODE_REDIS_MAJOR < 6) return;
    await getOrCompute(client, key, () => 1);
    assert.deepEqual([await client.get(key), await other.get(`app:${key}`)], ['1', '1']);
    await invalidate(client, { keys: [key] });
    assert.equal(await client.get(key), null);
  },

  async 'mistakes are refused, and leave no lease'({ client, key }) {
    await assert.rejects(getOrCompute(client, key, unexpected, { ttlMs: 0 }), RangeError);
    await assert.rejects(getOrCompute(client, key, unexpected, { tags: 'tag' }), TypeError);
    await assert.rejects(getOrCompute(client, key, () => 1n, LONG), TypeError);
    await assert.rejects(invalidate(client, 'tag'), TypeError);
    const cluster = createCluster({ rootNodes: [{ socket: { host: HOST, port: PORTS[0] } }] });
    await assert.rejects(getOrCompute(cluster, key, unexpected), /standalone/);
    await hold(key);
  },
};

const PAGE = { kind: 'APP_PAGE' };
const MAX = { expire: 365 * 86_400 };
const cacheControl = { revalidate: 100, expire: 1000 };
const page = (html, tags) => ({
  kind: 'APP_PAGE',
  html,
  rscData: Buffer.from([0xff, 0]),
  segmentData: new Map([['/_tree', Buffer.from('tree')]]),
  headers: { 'x-next-cache-tags': tags.join(',') },
});
const fetched = (body) => ({ kind: 'FETCH', data: { body }, revalidate: 100 });
const isOld = (entry) => Date.now() - entry.lastModified > 99_000;

/** The handler classes of two Next.js servers. */
function servers({ clients, key }, options) {
  const onError = (error) => assert.fail(error);
  const common = { prefix: key, timeoutMs: LIMIT_MS, onError, ...LONG, ...options };
  return [0, 1].map((node) => createCacheHandler({ connect: () => clients[node], ...common }));
}

/** A request that misses and stores. */
async function render(handler, getContext, value, setContext = { cacheControl }) {
  assert.equal(await handler.get('/a', getContext), null);
  await handler.set('/a', value, setContext);
}

const handlers = {
  async 'a page is rendered once, and keeps its Buffers and Maps'(fixture) {
    const [One, Two] = servers(fixture);
    const [holder, value] = [new One(), page('a', ['_N_T_/a'])];
    assert.equal(await holder.get('/a', PAGE), null);
    assert.equal(await holder.get('/a', PAGE), null);
    const waiters = [new One().get('/a', PAGE), new Two().get('/a', PAGE)];
    await holder.set('/a', value, { cacheControl });
    for (const entry of await Promise.all(waiters)) {
      assert.deepEqual([entry.value, entry.cacheControl, isOld(entry)], [value, cacheControl, false]);
    }
  },

  async 'every tag of a page revalidates it'(fixture) {
    const [One, Two] = servers(fixture);
    const tags = [fixture.tag, '_N_T_/a', 'x'.repeat(2000), ...Array.from({ length: 300 }, (_, at) => `t${at}`)];
    for (const tag of [...tags.slice(0, 3), 't299']) {
      await render(new One(), PAGE, page('a', tags));
      assert.ok(await new One().get('/a', PAGE));
      await new Two().revalidateTag(tag);
    }
    assert.equal(await new One().get('/a', PAGE), null);
  },

  async 'a render that began before revalidateTag is not stored'(fixture) {
    const [One, Two] = servers(fixture);
    const slow = new One();
    await slow.get('/a', PAGE);
    await new Two().revalidateTag([fixture.tag]);
    await slow.set('/a', page('old', [fixture.tag]), { cacheControl });
    assert.equal(await new Two().get('/a', PAGE), null);
  },

  async "a render does not store with a later render's token"(fixture) {
    const handler = new (servers(fixture)[0])();
    await handler.get('/a', PAGE);
    await handler.get('/a', PAGE);
    await handler.revalidateTag(fixture.tag);
    await handler.set('/a', page('old', [fixture.tag]), { cacheControl });
    await render(handler, PAGE, page('old', [fixture.tag]));
    assert.equal(await handler.get('/a', PAGE), null);
  },

  async 'a page that has a shell does not wait'(fixture) {
    const [One, Two] = servers(fixture, { waitMs: 600_000 });
    for (const Handler of [One, Two]) {
      assert.equal(await new Handler().get('/a', { ...PAGE, isRoutePPREnabled: true, isFallback: false }), null);
    }
  },

  async 'one request refreshes a stale page'(fixture) {
    const [One, Two] = servers(fixture);
    await render(new One(), PAGE, page('old', [fixture.tag]));
    await new Two().revalidateTag([fixture.tag], MAX);
    const holder = new One();
    assert.ok(isOld(await holder.get('/a', PAGE)));
    const meanwhile = await new Two().get('/a', PAGE);
    assert.deepEqual([meanwhile.value.html, isOld(meanwhile)], ['old', false]);
    await holder.set('/a', page('new', [fixture.tag]), { cacheControl });
    assert.equal((await new Two().get('/a', PAGE)).value.html, 'new');
    await new Two().revalidateTag([fixture.tag], { expire: 0 });
    assert.equal(await new One().get('/a', PAGE), null);
  },

  async 'routes share a fetch, and the path of each revalidates it'(fixture) {
    const [One, Two] = servers(fixture);
    const from = (path) => ({ kind: 'FETCH', tags: [fixture.tag], softTags: [`_N_T_${path}`] });
    for (const path of ['/first', '/second']) {
      await render(new One(), from('/first'), fetched('a'), { fetchCache: true, tags: [fixture.tag] });
      assert.deepEqual((await new Two().get('/a', from('/second'))).value, fetched('a'));
      await new Two().revalidateTag([`_N_T_${path}`]);
    }
    assert.equal(await new One().get('/a', from('/second')), null);
  },

  async 'a revalidation holds after its record is evicted'(fixture) {
    const [One, Two] = servers(fixture);
    const from = (path) => ({ kind: 'FETCH', softTags: [`_N_T_${path}`] });
    // Other requests may write new records before the reader comes.
    for (const meanwhile of [() => {}, () => new One().revalidateTag('another'), () => new One().get('/b', PAGE)]) {
      await render(new One(), from('/first'), fetched('old'), { fetchCache: true });
      await new Two().revalidateTag('_N_T_/second');
      assert.ok(await other.del(await other.keys(`${fixture.key}revalidat*`)));
      await meanwhile();
      assert.ok(await new Two().get('/a', from('/first')));
      await render(new Two(), from('/second'), fetched('new'), { fetchCache: true });
      assert.deepEqual((await new One().get('/a', from('/third'))).value, fetched('new'));
      await invalidate(other, { keys: [`${fixture.key}fetch:/a`] });
    }
  },

  async 'the records of revalidations are bounded, and have the prefix of the client'(fixture) {
    const client = await fixture.connect(PORTS[0], { keyPrefix: fixture.key });
    const [One] = servers(fixture, { connect: () => client, prefix: 'app:' });
    const key = `${fixture.key}app:revalidations`;
    await render(new One(), { kind: 'FETCH' }, fetched('old'), { fetchCache: true });
    assert.equal(await other.hlen(key), 1);
    for (let part = 0; part < 9; part++) {
      await other.hset(key, Array.from({ length: 11_111 }, (_, at) => [`${part}:${at}`, 0]).flat());
    }
    await new One().revalidateTag('_N_T_/second');
    assert.equal(await other.exists(key), 0);
    assert.equal(await new One().get('/a', { kind: 'FETCH', softTags: ['_N_T_/second'] }), null);
    await other.del(key);
  },

  async 'a page is not stored with a stale fetch, nor with the path of the route that fetched'(fixture) {
    const [One, Two] = servers(fixture);
    const context = { kind: 'FETCH', tags: [fixture.tag], softTags: ['_N_T_/first'] };
    await render(new One(), context, fetched('old'), { fetchCache: true });
    const visit = async (path) => {
      const handler = new Two();
      assert.equal(await handler.get(path, PAGE), null);
      assert.ok(await new Two().get('/a', { ...context, softTags: [] }));
      await handler.set(path, page('old', []), { cacheControl });
    };
    await visit('/second');
    await new One().revalidateTag('_N_T_/first');
    assert.ok(await new One().get('/second', PAGE));
    await render(new One(), context, fetched('old'), { fetchCache: true });
    await new One().revalidateTag(fixture.tag, MAX);
    await visit('/third');
    assert.equal(await new One().get('/third', PAGE), null);
  },

  async 'the path that has stored a fetch invalidates it without a record'(fixture) {
    const [One, Two] = servers(fixture);
    const context = { kind: 'FETCH', softTags: ['_N_T_/first'] };
    await render(new One(), context, fetched('old'), { fetchCache: true });
    await new Two().revalidateTag('_N_T_/first');
    assert.equal(await other.del(`${fixture.key}revalidations`), 1);
    await render(new One(), context, fetched('new'), { fetchCache: true });
    await invalidate(other, { tags: [`${fixture.key}_N_T_/first`] });
    assert.equal(await new Two().get('/a', { kind: 'FETCH' }), null);
  },

  async 'a stale page advances even if its render meets a stale input'(fixture) {
    const [{ client, key, tag }, [One]] = [fixture, servers(fixture)];
    await getOrCompute(client, key, () => 'newer', { tags: [tag] });
    await render(new One(), PAGE, page('old', [tag]));
    await new One().revalidateTag(tag, MAX);
    await hold(key);
    const holder = new One();
    await holder.get('/a', PAGE);
    await holder.set('/a', page(await getOrCompute(client, key, unexpected), []), { cacheControl });
    await until(async () => isOld(await new One().get('/a', PAGE)));
    assert.equal((await new One().get('/a', PAGE)).value.html, 'newer');
    await invalidate(other, { tags: [tag] });
    assert.equal((await other.call('CACHE.GET', `${key}page::/a`))[0], 'miss');
  },

  async 'a page that is stored again after a failed render keeps its inherited tags'(fixture) {
    const [{ client, key, tag }, [One]] = [fixture, servers(fixture)];
    const [first, failing] = [new One(), new One()];
    await first.get('/a', PAGE);
    await first.set('/a', page(await getOrCompute(client, key, () => 'old', { tags: [tag] }), []), { cacheControl });
    await failing.revalidateTag(tag, MAX);
    await failing.set('/a', (await failing.get('/a', PAGE)).value, { cacheControl });
    await failing.revalidateTag(tag);
    assert.equal(await new One().get('/a', PAGE), null);
  },

  async 'a lookup that fails halfway releases its lease'(fixture) {
    const callBuffer = (name, ...words) => (name === 'hmget' ? fail() : other.callBuffer(name, ...words));
    const [[One], [Failing]] = [servers(fixture), servers(fixture, { connect: () => ({ callBuffer }), onError() {} })];
    await render(new One(), { kind: 'FETCH', tags: [fixture.tag] }, fetched('a'), { fetchCache: true });
    await new One().revalidateTag(fixture.tag, MAX);
    assert.equal(await new Failing().get('/a', { kind: 'FETCH', softTags: ['_N_T_/second'] }), null);
    await hold(`${fixture.key}fetch:/a`);
  },

  async 'a shared fetch serves its waiter while one of its tags is revalidated'(fixture) {
    const [[One], name] = [servers(fixture), `${fixture.key}fetch:/a`];
    const context = { kind: 'FETCH', tags: [fixture.tag] };
    let token = (await other.call('CACHE.GET', name, 'LEASE', 600_000))[2];
    const callBuffer = async (...words) => {
      if (token && words.flat().includes('SINCE')) {
        const holder = new One();
        await other.call('CACHE.RELEASE', name, token);
        token = null;
        await holder.get('/a', context);
        await holder.revalidateTag([fixture.tag, 'second']);
        await holder.set('/a', fetched('shared'), { fetchCache: true });
      }
      return other.callBuffer(...words);
    };
    const [Waiter] = servers(fixture, { connect: () => ({ callBuffer }) });
    assert.deepEqual((await new Waiter().get('/a', { ...context, tags: ['second'] }))?.value, fetched('shared'));
  },

  async 'a stale fetch is older than the longest period of Next.js'(fixture) {
    const [One] = servers(fixture);
    await render(new One(), { kind: 'FETCH' }, fetched('a'), { fetchCache: true, tags: [fixture.tag] });
    await new One().revalidateTag(fixture.tag, MAX);
    const { lastModified } = await new One().get('/a', { kind: 'FETCH' });
    assert.ok((Date.now() - lastModified) / 1000 > 0xfffffffe);
  },

  async 'a fetch with a shorter period refreshes the entry'(fixture) {
    const [One] = servers(fixture);
    await render(new One(), { kind: 'FETCH' }, fetched('a'), { fetchCache: true });
    await until(async () => isOld(await new One().get('/a', { kind: 'FETCH', revalidate: 0.01 })));
  },

  async 'a key that is never stored delays only one request'(fixture) {
    const [One] = servers(fixture, { waitMs: 30 });
    await new One().get('/a', PAGE);
    await render(new One(), PAGE, page('without a token', []));
    const client = fixture.clients[0];
    let commands = 0;
    client.sendCommand = (...args) => (commands++, Object.getPrototypeOf(client).sendCommand.apply(client, args));
    assert.deepEqual([await new One().get('/a', PAGE), commands], [null, 1]);
    delete client.sendCommand;
  },

  async 'a forced render replaces a fresh page'(fixture) {
    const [One] = servers(fixture);
    await render(new One(), PAGE, page('old', []));
    const forced = new One({ _requestHeaders: { 'x-prerender-revalidate': 'id' } });
    await forced.get('/a', PAGE);
    await forced.set('/a', null, { cacheControl });
    assert.equal((await new One().get('/a', PAGE)).value, null);
  },

  async 'builds do not share pages'(fixture) {
    for (const id of ['one', 'two']) {
      const [[One], directory] = [servers(fixture), mkdtempSync(join(tmpdir(), 'next-'))];
      writeFileSync(join(directory, 'BUILD_ID'), id);
      await render(new One({ serverDistDir: join(directory, 'server') }), PAGE, page(id, []));
      rmSync(directory, { recursive: true });
    }
  },

  async 'without a server, requests miss and revalidateTag fails'(fixture) {
    const never = () => new Promise(() => {});
    const reconnecting = { isReady: false, sendCommand: unexpected };
    for (const connect of [fail, never, () => ({ sendCommand: never }), () => reconnecting]) {
      const errors = [];
      const [One] = servers(fixture, { connect, timeoutMs: 10, onError: (error) => errors.push(error) });
      await render(new One(), PAGE, page('a', []));
      assert.match(errors.join(), /^Error: (the database|Larder)[^,]*$/);
      await assert.rejects(new One().revalidateTag('tag'));
    }
  },
};

let failures = 0;
for (const [library, connect] of Object.entries(LIBRARIES)) {
  const clients = await Promise.all(PORTS.map((port) => connect(port)));
  for (const [name, test] of Object.entries({ ...functions, ...handlers })) {
    try {
      await test({ connect, clients, client: clients[0], key: `key:${randomUUID()}`, tag: `tag:${randomUUID()}` });
    } catch (error) {
      failures++;
      console.log(`${library}: ${name}:`, error);
    }
  }
}
console.log(failures ? `${failures} failed` : 'OK');
process.exit(failures ? 1 : 0);
