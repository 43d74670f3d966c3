// memjs, which speaks the binary protocol and logs in with SASL. Arguments: the addresses of several nodes.
import assert from "node:assert/strict";
import memjs from "memjs";

const servers = process.argv.slice(2).join(",");
const client = memjs.Client.create(servers, { timeout: 30, conntimeout: 30, username: "app", password: "sesame" });
const text = async (key) => (await client.get(key)).value?.toString();

await Promise.all(["js:a", "js:n"].map((key) => client.delete(key)));
assert.equal(await client.replace("js:a", "1", {}), false);
assert.equal(await client.add("js:a", "b", { expires: 60 }), true);
assert.equal(await client.add("js:a", "2", {}), false);
// Not `prepend`, for which memjs sends the opcode of `append`.
assert.equal(await client.append("js:a", "c"), true);
assert.equal(await text("js:a"), "bc");
assert.equal((await client.increment("js:n", 2, { initial: 10 })).value, 10);
assert.equal((await client.decrement("js:n", 3, {})).value, 7);
assert.equal(await client.touch("js:a", 100), true);
const keys = Array.from({ length: 200 }, (_, at) => `js:${at}`);
await Promise.all(keys.map((key) => client.set(key, key, {})));
assert.deepEqual(await Promise.all(keys.map(text)), keys);
client.close();
console.log("OK");
