// @upstash/redis and @upstash/ratelimit over the REST API. Arguments: the URL and a token.
import assert from "node:assert/strict";
import { Ratelimit } from "@upstash/ratelimit";
import { Redis } from "@upstash/redis";

const [url, token] = process.argv.slice(2);
const redis = new Redis({ url, token });

for (const options of [{}, { enableAutoPipelining: false }, { responseEncoding: "base64" }]) {
  const client = new Redis({ url, token, ...options });
  await client.del("js:count", "js:hash", "js:scores");
  assert.equal(await client.ping(), "PONG");
  const value = { text: 'é😀\n"', list: [1, null] };
  assert.equal(await client.set("js:value", value, { ex: 1000 }), "OK");
  assert.deepEqual(await client.mget("js:value", "js:none"), [value, null]);
  await client.hset("js:hash", { flag: true, status: "OK", count: 5 });
  assert.deepEqual(await client.hgetall("js:hash"), { flag: true, status: "OK", count: 5 });
  await client.zadd("js:scores", { score: 1.5, member: "a" });
  assert.deepEqual(await client.zrange("js:scores", 0, -1, { withScores: true }), ["a", 1.5]);
  assert.deepEqual(await Promise.all([client.exists("js:hash"), client.get("js:none")]), [1, null]);
  assert.deepEqual(await client.pipeline().incr("js:count").get("js:value").exec(), [1, value]);
  assert.deepEqual(await client.multi().incr("js:count").set("js:other", 1).exec(), [2, "OK"]);
  assert.equal(await client.createScript("return redis.call('incr', KEYS[1])").exec(["js:count"], []), 3);
  await assert.rejects(client.incr("js:hash"), /WRONGTYPE/);
}
await assert.rejects(new Redis({ url, token: "wrong" }).get("js:value"), /WRONGPASS/);

const typed = [];
let cursor = "0";
do {
  const [next, page] = await redis.scan(cursor, { match: "js:h*", withType: true });
  typed.push(...page);
  cursor = next;
} while (cursor !== "0");
assert.deepEqual(typed, [{ key: "js:hash", type: "hash" }]);

const code = "#!lua name=js\nredis.register_function('run', function(k, a) return redis.call(a[1], k[1]) end)";
await redis.functions.load({ code, replace: true });
assert.equal(await redis.functions.callRo("run", ["js:count"], ["get"]), 3);
await assert.rejects(redis.functions.callRo("run", ["js:count"], ["incr"]), /Write commands are not allowed/);

const channel = "js:news/é";
for (const [kind, name, event] of [["subscribe", channel, "message"], ["psubscribe", "js:*", "pmessage"]]) {
  const subscriber = redis[kind](name);
  const next = (type) => new Promise((resolve) => subscriber.on(type, resolve));
  assert.equal(await next(kind), 1);
  for (const message of [{ list: [1, "a,b"] }, "two\r\nlines", "é".repeat(100000)]) {
    const [received] = await Promise.all([next(event), redis.publish(channel, message)]);
    assert.deepEqual([received.channel, received.message], [channel, message]);
  }
  await subscriber.unsubscribe();
}

// No window of this length ends during the test.
const window = "36500 d";
const limiters = {
  fixed: Ratelimit.fixedWindow(2, window),
  sliding: Ratelimit.slidingWindow(2, window),
  bucket: Ratelimit.tokenBucket(2, window, 2),
};
for (const [name, limiter] of Object.entries(limiters)) {
  // By default, a request that takes five seconds is let through.
  const limit = new Ratelimit({ redis, limiter, prefix: `js:${name}`, timeout: 0, ephemeralCache: false });
  const passes = async () => (await limit.limit("user")).success;
  assert.equal(await passes(), true, name);
  assert.equal((await limit.getRemaining("user")).remaining, 1, name);
  assert.deepEqual([await passes(), await passes()], [true, false], name);
  await limit.resetUsedTokens("user");
  assert.equal(await passes(), true, name);
}
console.log("OK");
