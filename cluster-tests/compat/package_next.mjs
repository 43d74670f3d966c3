// Builds next_app and tests it with two servers. The arguments are those of package_node_tags.mjs.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { cpSync, readFileSync, realpathSync } from 'node:fs';
import { createServer } from 'node:http';
import { resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import Redis from 'ioredis';
import pg from 'pg';

const [HOST, LIMIT_MS] = ['127.0.0.1', 60_000];
const NEXT_VERSION = JSON.parse(readFileSync('node_modules/next/package.json')).version;
const cache = new Redis(Number(process.argv[2]), HOST);
const database = new pg.Client(process.argv[3]);
await database.connect();

async function until(condition) {
  const deadline = Date.now() + LIMIT_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < deadline, `not true: ${condition}`);
    await sleep(20);
  }
}

/** What the application queries. A query reads its row at once, and replies when the row is not held. */
const rows = [];
function newRow() {
  const row = { id: rows.length, value: 'old', queries: 0, tag: `items:é,${rows.length}` };
  row.hold = () => (row.held = new Promise((release) => (row.release = release)));
  rows.push(row);
  return row;
}
const origin = createServer(async (request, response) => {
  const row = rows[request.url.slice(1)];
  const { value } = row;
  row.queries++;
  await row.held;
  response.setHeader('connection', 'close').end(value);
});
await once(origin.listen(0, HOST), 'listening');

let log = '';
function next(args, variables) {
  const env = { ...process.env, NEXT_TELEMETRY_DISABLED: '1', ORIGIN_PORT: origin.address().port, ...variables };
  const program = resolve('node_modules/next/dist/bin/next');
  const child = spawn(process.execPath, [program, ...args], { cwd: 'next_app', env });
  child.output = '';
  for (const stream of [child.stdout, child.stderr]) {
    stream.on('data', (data) => {
      child.output += data;
      log += data;
    });
  }
  process.on('exit', () => child.kill('SIGKILL'));
  return child;
}
process.on('exit', (code) => code && console.log(log));
// Earlier than the caller's limit, at which the servers would be left running.
setTimeout(() => assert.fail('the time is over'), 540_000);

async function start() {
  const child = next(['start', '-H', HOST, '-p', '0'], { LARDER_PORT: process.argv[2] });
  await until(() => child.output.includes('Ready'));
  return /http:\/\/127\.0\.0\.1:\d+/.exec(child.output)[0];
}

// Turbopack follows no link out of its root.
cpSync(realpathSync('node_modules/larder-cache'), 'next_app/node_modules/larder-cache', { recursive: true });
newRow();
// The build has no LARDER_PORT, so it cannot connect.
assert.deepEqual(await once(next(['build']), 'exit'), [0, null]);
const servers = await Promise.all([start(), start()]);
const [one, two] = servers;

const send = (url, options) => fetch(url, { signal: AbortSignal.timeout(LIMIT_MS), ...options });
async function visit(server, path) {
  const response = await send(server + path);
  const body = await response.text();
  assert.doesNotMatch(body + [...response.headers], /_LARDER_/);
  return /\[\[(\w+)\]\]/.exec(body)?.[1] ?? response.status;
}
const visitBoth = (path) => Promise.all(servers.map((server) => visit(server, path)));
const shows = (path, value) => until(async () => (await visitBoth(path)).every((shown) => shown === value));

/** Visits a path until it is stored. */
async function warm(path) {
  assert.deepEqual([await visit(one, path), await visit(two, path)], ['old', 'old']);
  if (path.startsWith('/dynamic')) return;
  // This version keeps serving the route's shell, and stores only the page's data.
  if (path.startsWith('/shell') && NEXT_VERSION.startsWith('16.0.')) return;
  await until(async () => (await visit(one, path)) && (await cache.keys(`next:page:*${path}`)).length === 1);
}

/** Causes an invalidation that takes effect later, and waits for it. */
async function invalidating(tag, cause) {
  await cache.call('CACHE.SET', 'probe', '', 'TAGS', 1, tag);
  await cause();
  await until(async () => (await cache.exists('probe')) === 0);
}
const post = (body) => send(`${one}/dynamic/any`, { method: 'POST', body: JSON.stringify(body) });
const revalidateTag = ({ id, tag }, profile) => invalidating(tag, () => post({ id, profile }));

const CHAINS = ['use', 'fetch', 'unstable', 'use-use', 'use-fetch', 'use-compute', 'unstable-compute', 'unstable-use'];

const tests = {
  async 'a stampede at both servers makes one query'() {
    for (const route of ['dynamic/use', 'dynamic/fetch', 'dynamic/unstable', 'static/use']) {
      const row = newRow();
      row.hold();
      const visits = Array.from({ length: 10 }, () => visitBoth(`/${route}-${row.id}`));
      await until(() => row.queries > 0);
      await visitBoth(`/${route}-0`);
      row.release();
      assert.deepEqual([(await Promise.all(visits)).flat(), row.queries], [Array(20).fill('old'), 1], route);
    }
  },

  async 'a commit in Postgres reaches all that was computed from its row'() {
    for (const chain of [...CHAINS, 'use-unstable-compute', 'unstable-unstable']) {
      // The page computes the inner values itself, or finds them.
      for (const routes of [['static', 'dynamic'], ['dynamic', 'static']]) {
        const row = newRow();
        const paths = routes.map((route) => `/${route}/${chain}-${row.id}`);
        for (const path of paths) await warm(path);
        row.value = 'new';
        await invalidating(row.tag, () => database.query('INSERT INTO items VALUES ($1)', [`é,${row.id}`]));
        for (const path of paths) assert.deepEqual(await visitBoth(path), ['new', 'new'], path);
        assert.equal(row.queries, 2, paths[0]);
      }
    }
  },

  async 'one request refreshes a stale value, and nothing is stored that is computed from it meanwhile'() {
    for (const chain of CHAINS) {
      const row = newRow();
      const inner = `/dynamic/${chain.split('-').at(-1)}-${row.id}`;
      const outer = ['dynamic', 'static'].map((route) => `/${route}/${chain}-${row.id}`);
      await warm(inner);
      row.value = 'new';
      await cache.call('CACHE.INVALIDATE', 'STALE', 'TAGS', 1, row.tag);
      row.hold();
      const refresh = visit(one, inner);
      await until(() => row.queries === 2);
      for (const path of outer) assert.equal(await visit(two, path), 'old', path);
      row.release();
      await refresh;
      for (const path of outer) await shows(path, 'new');
      assert.equal(row.queries, 2, chain);
    }
  },

  async 'revalidateTag keeps a stale value if its profile allows that'() {
    for (const [profile, first] of [['max', 'old'], [{ expire: 0 }, 'new']]) {
      const row = newRow();
      await warm(`/static/use-${row.id}`);
      row.value = 'new';
      await revalidateTag(row, profile);
      assert.equal(await visit(two, `/dynamic/use-${row.id}`), first);
      await shows(`/static/use-${row.id}`, 'new');
    }
  },

  async 'revalidatePath reaches the data of a page, whichever route has stored it'() {
    for (const route of ['static', 'dynamic']) {
      const row = newRow();
      const path = `/static/use-fetch-${row.id}`;
      await warm(`/${route}/use-fetch-${row.id}`);
      await warm(path);
      row.value = 'new';
      await invalidating(`next:_N_T_${path}`, () => post({ path }));
      assert.equal(await visit(two, path), 'new');
    }
  },

  async 'revalidatePath reaches the data of another route after its record is evicted'() {
    for (const chain of ['fetch', 'use-fetch']) {
      const row = newRow();
      const path = `/static/${chain}-${row.id}`;
      await warm(`/dynamic/${chain}-${row.id}`);
      await warm(path);
      assert.equal(row.queries, 1);
      row.value = 'new';
      await invalidating(`next:_N_T_${path}`, () => post({ path }));
      await cache.del(await cache.keys('next:revalidat*'));
      assert.equal(await visit(two, path), 'new');
    }
  },

  async 'after updateTag, the action and the other server read the new value'() {
    const [row, body] = [newRow(), new FormData()];
    await warm(`/static/use-${row.id}`);
    row.value = 'new';
    body.set(/\$ACTION_ID_\w+/.exec(await (await send(`${one}/form`)).text())[0], '');
    body.set('id', row.id);
    const response = await send(`${one}/form`, { method: 'POST', body, headers: { origin: one } });
    await response.text();
    assert.match(response.headers.get('set-cookie'), /read=new/);
    assert.equal(await visit(two, `/static/use-${row.id}`), 'new');
  },

  async 'a call that began before an invalidation is not stored, nor is what has joined it since'() {
    const row = newRow();
    const paths = ['dynamic/use', 'dynamic/use-use', 'static/use'].map((route) => `/${route}-${row.id}`);
    row.hold();
    const visits = [visit(two, paths[0])];
    await until(() => row.queries === 1);
    row.value = 'new';
    await revalidateTag(row, { expire: 0 });
    visits.push(visit(two, paths[1]), visit(two, paths[2]));
    // This render takes more steps than the others need to join the call.
    await visit(two, `/static/use-use-${newRow().id}`);
    row.release();
    await Promise.all(visits);
    for (const path of paths) assert.equal(await visit(one, path), 'new', path);
  },

  async 'a page that has replaced the shell of its route is invalidated'() {
    const row = newRow();
    await warm(`/shell/fetch-${row.id}`);
    row.value = 'new';
    await revalidateTag(row, { expire: 0 });
    assert.equal(await visit(two, `/shell/fetch-${row.id}`), 'new');
  },

  async 'a function that fails stores nothing and releases its lease'() {
    const row = newRow();
    row.value = 'broken';
    assert.equal(await visit(one, `/dynamic/use-${row.id}`), 500);
    row.value = 'new';
    assert.equal(await visit(two, `/dynamic/use-${row.id}`), 'new');
  },

  async 'a page gets the stale value of unstable_cache if its refresh fails'() {
    const row = newRow();
    await warm(`/dynamic/unstable-${row.id}`);
    row.value = 'broken';
    await revalidateTag(row, 'max');
    assert.equal(await visit(two, `/static/unstable-${row.id}`), 'old');
  },

  async 'a value is refreshed after its period'() {
    const row = newRow();
    await warm(`/dynamic/brief-${row.id}`);
    row.value = 'new';
    await shows(`/dynamic/brief-${row.id}`, 'new');
  },
};

for (const [name, test] of Object.entries(tests)) {
  console.log(name);
  await test();
}
assert.doesNotMatch(log, /larder-cache:/);
console.log('OK');
process.exit(0);
