// node-redis's JSON and Bloom filter commands. Argument: a node's address.
import assert from "node:assert/strict";
import { createClient } from "redis";

for (const RESP of [2, 3]) {
  const client = await createClient({ url: `redis://${process.argv[2]}`, RESP }).connect();
  const { json, bf } = client;
  await client.del(["shop", "depot", "visitors"]);
  const items = [
    { id: 1, tags: ["hot", "new"] },
    { id: 2, tags: ["old"] },
  ];
  assert.equal(await json.set("shop", "$", { name: "é", until: 5, items }), "OK");
  assert.deepEqual(await json.get("shop", { path: "$.items[?(@.tags[*] == 'new')].id" }), [1]);
  assert.equal(await json.merge("shop", "$.until", null), "OK");
  assert.deepEqual(await json.numIncrBy("shop", "$..id", 10), [11, 12]);
  assert.deepEqual(await json.arrAppend("shop", "$..tags", "sale"), [3, 2]);
  assert.deepEqual(await json.arrPop("shop", { path: "$..tags", index: 0 }), ["hot", "old"]);
  assert.equal(await json.del("shop", { path: "$.items" }), 1);
  await json.mSet([
    { key: "depot", path: "$", value: { name: "north" } },
    { key: "shop", path: "$.name", value: "tea" },
  ]);
  assert.deepEqual(await json.mGet(["shop", "none", "depot"], "$.name"), [["tea"], null, ["north"]]);
  assert.deepEqual(await json.get("shop"), { name: "tea", until: null });
  assert.deepEqual(await bf.mAdd("visitors", ["a", "b", "a"]), [true, true, false]);
  assert.equal((await client.sendCommand(["BF.DEBUG", "visitors"]))[0], "size:2");
  await client.close();
}
console.log("OK");
