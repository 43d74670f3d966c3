// ioredis or node-redis as a client of Sentinel: sentinel_node.mjs LIBRARY PASSWORD HOST:PORT...
// Counts until the key `done` exists, then stores how many commands were answered and how many failed.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';

const [library, password, ...words] = process.argv.slice(2);
const sentinels = words.map((word) => word.split(':')).map(([host, port]) => ({ host, port: Number(port) }));
// No node is configured with this name.
const name = 'shop';
// Both libraries report each failed attempt to connect. Only failed commands count.
const ignore = () => {};

async function connect(role) {
  if (library === 'ioredis') {
    const { Redis } = await import('ioredis');
    return new Redis({ sentinels, name, password, role }).on('error', ignore);
  }
  const { createSentinel } = await import('redis');
  const replicaPoolSize = role === 'slave' ? 1 : 0;
  const options = { sentinelRootNodes: sentinels, name, nodeClientOptions: { password }, replicaPoolSize };
  return createSentinel(options).on('error', ignore).connect();
}

const close = (client) => (library === 'ioredis' ? client.disconnect() : client.destroy());

const master = await connect('master');
await master.set(`from-${library}`, '1');
const replica = await connect('slave');
assert.equal(await replica.get(`from-${library}`), '1');
await close(replica);

let [answered, failed] = [0, 0];
for (;;) {
  try {
    if (await master.exists('done')) break;
    await master.incr(library);
    answered += 1;
    await sleep(2);
  } catch (error) {
    console.log(error);
    failed += 1;
    await sleep(100);
  }
}
const counts = [String(answered), String(failed)];
await (library === 'ioredis' ? master.rpush(`counts:${library}`, counts) : master.rPush(`counts:${library}`, counts));
await close(master);
console.log('OK');
process.exit(0);
