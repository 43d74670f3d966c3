// LangChain.js and Redis OM, which run on node-redis 4, and Valkey GLIDE. Arguments: the ports of some nodes.
import assert from "node:assert/strict";
import { RedisVectorStore } from "@langchain/redis";
import { GlideClient, GlideFt } from "@valkey/valkey-glide";
import { createClient } from "redis";
import { Repository, Schema } from "redis-om";

const HOST = "127.0.0.1";
const ports = process.argv.slice(2).map(Number);
const clients = await Promise.all(ports.map((port) => createClient({ socket: { host: HOST, port } }).connect()));

async function langChain() {
  const embed = (text) => [1, Number(text.split(" ")[1])];
  const embeddings = { embedQuery: async (text) => embed(text), embedDocuments: async (texts) => texts.map(embed) };
  const indexOptions = { ALGORITHM: "FLAT", DISTANCE_METRIC: "L2" };
  const stores = clients.map((it) => new RedisVectorStore(embeddings, { redisClient: it, indexName: "notes", indexOptions }));
  // It names new keys by the number of documents, so a wrong one would overwrite some.
  for (const [turn, store] of stores.entries()) {
    const numbers = [0, 1, 2].map((offset) => 3 * turn + offset);
    // It escapes the quotes of the metadata, which makes them a part of the first and the last word.
    const parity = (number) => (number % 2 ? "an odd number" : "an even number");
    await store.addDocuments(numbers.map((it) => ({ pageContent: `note ${it}`, metadata: { parity: parity(it) } })));
  }
  assert.equal((await clients[0].keys("doc:notes:*")).length, 3 * stores.length);
  const nearest = async (filter) => (await stores[1].similaritySearch("near 4.2", 2, filter)).map((it) => it.pageContent);
  assert.deepEqual(await nearest(), ["note 4", "note 5"]);
  assert.deepEqual(await nearest(["odd"]), ["note 5", "note 3"]);
  await stores[0].delete({ deleteAll: true });
  assert.deepEqual([await stores[1].checkIndexExists(), await clients[0].keys("doc:notes:*")], [false, []]);
}

async function redisOm(dataStructure) {
  const fields = {
    title: { type: "text", sortable: true },
    artist: { type: "string" },
    year: { type: "number", sortable: true },
    genres: { type: "string[]" },
    shop: { type: "point" },
  };
  const [writer, reader] = clients.map((it) => new Repository(new Schema("album", fields, { dataStructure }), it));
  await writer.createIndex();
  const [berlin, paris] = [13.4, 2.35].map((longitude) => ({ longitude, latitude: 50 }));
  await writer.save({ title: "Green wooden chairs", artist: "The Joiners", year: 1999, genres: ["folk"], shop: berlin });
  await writer.save({ title: "Wooden hearts", artist: "A. B-C", year: 2004, genres: ["folk", "pop"], shop: paris });
  const years = async (search) => (await search.sortAscending("year").return.all()).map((album) => album.year);
  const where = (field) => reader.search().where(field);
  assert.deepEqual(await years(where("title").matches("chair green")), [1999]);
  assert.deepEqual(await years(where("title").matches("wood*")), [1999, 2004]);
  assert.deepEqual(await years(where("title").matchesExactly("wooden green")), []);
  assert.deepEqual(await years(where("title").matches("harts", { fuzzyMatching: true })), [2004]);
  assert.deepEqual(await years(where("artist").equals("A. B-C").or("year").lt(2000)), [1999, 2004]);
  assert.deepEqual(await years(where("genres").contains("folk").and("genres").not.contains("pop")), [1999]);
  assert.deepEqual(await years(where("shop").inRadius((circle) => circle.origin(paris).radius(9).km)), [2004]);
  assert.equal(await reader.search().return.count(), 2);
  await writer.dropIndex();
  await writer.dropIndex();
  await clients[0].flushAll();
}

async function glide() {
  const client = await GlideClient.createClient({ addresses: [{ host: HOST, port: ports[0] }], requestTimeout: 30_000 });
  await GlideFt.create(client, "tags", [{ type: "TAG", name: "tag" }]);
  await client.hset("tagged", { tag: "x" });
  assert.equal((await GlideFt.info(client, "tags")).num_docs, 1);
  const row = [{ key: "tag", value: "x" }];
  assert.deepEqual(await GlideFt.search(client, "tags", "@tag:{x}"), [1, [{ key: "tagged", value: row }]]);
  assert.deepEqual(await GlideFt.aggregate(client, "tags", "*", { loadAll: true }), [row]);
  await GlideFt.dropindex(client, "tags");
  client.close();
}

await langChain();
await glide();
await clients[0].configSet("search-error-texts", "redis-stack");
await redisOm("HASH");
await redisOm("JSON");
await clients[0].configSet("search-error-texts", "combined");
await Promise.all(clients.map((client) => client.quit()));
console.log("OK");
