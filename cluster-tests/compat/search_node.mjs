// node-redis's search commands. Argument: a node's port.
import assert from "node:assert/strict";
import { createClient } from "redis";

const blob = (...numbers) => Buffer.from(new Float32Array(numbers).buffer);
const bikes = [
  { title: "Fast racing bike", kind: "road", price: 900, shape: [1, 0] },
  { title: "Bike for mountain races", kind: "trail", price: 700, shape: [0, 2] },
  { title: "Folding bike", kind: "road", price: 300, shape: [3, 0] },
];

async function searchDocuments({ ft }, index) {
  const found = await ft.search(index, "race @price:[(700 +inf]");
  assert.equal(found.total, 1);
  assert.deepEqual({ ...found.documents[0].value }, bikes[0]);
  const page = { SORTBY: { BY: "price", DIRECTION: "DESC" }, LIMIT: { from: 1, size: 5 } };
  assert.deepEqual((await ft.searchNoContent(index, "bike", page)).documents, [`${index}:1`, `${index}:2`]);
  const { documents } = await ft.search(index, "bike | folding", { WITHSCORES: true });
  assert.equal(documents[0].id, `${index}:2`);
  assert.ok(documents[0].score > documents[1].score);
}

async function searchVectors({ ft }, index) {
  const options = { PARAMS: { to: blob(0, 0) }, SORTBY: "far", RETURN: ["far"] };
  const distances = async (query) => (await ft.search(index, query, options)).documents.map((it) => it.value.far);
  assert.deepEqual(await distances("@kind:{road}=>[KNN 2 @shape $to AS far]"), ["1", "9"]);
  assert.deepEqual(await distances("@shape:[VECTOR_RANGE 4 $to]=>{$YIELD_DISTANCE_AS: far}"), ["1", "4"]);
}

async function aggregate({ ft }, index) {
  const STEPS = [
    { type: "GROUPBY", properties: "@kind", REDUCE: { type: "SUM", property: "@price", AS: "sum" } },
    { type: "SORTBY", BY: { BY: "@sum", DIRECTION: "DESC" }, MAX: 1 },
  ];
  const { results } = await ft.aggregate(index, "*", { STEPS });
  assert.deepEqual(
    results.map((row) => ({ ...row })),
    [{ kind: "road", sum: "1200" }],
  );
  const first = await ft.aggregateWithCursor(index, "*", { LOAD: "@price", COUNT: 2 });
  const rest = await ft.cursorRead(index, first.cursor);
  assert.deepEqual([...first.results, ...rest.results].map((row) => row.price).sort(), ["300", "700", "900"]);
  assert.equal(rest.cursor, 0);
}

async function manageIndex(client, index) {
  const { ft } = client;
  await ft.aliasAdd(`${index}-alias`, index);
  const info = await ft.info(`${index}-alias`);
  assert.deepEqual([info.index_name, info.index_definition.key_type, Number(info.num_docs)], [index, "JSON", 3]);
  assert.ok((await ft._list()).includes(index));
  await ft.dropIndex(index, { DD: true });
  assert.equal(await client.exists(`${index}:0`), 0);
  await assert.rejects(ft.search(index, "*"), /no such index/i);
}

for (const RESP of [2, 3]) {
  const client = await createClient({ url: `redis://127.0.0.1:${process.argv[2]}`, RESP }).connect();
  const index = `bikes-${process.pid}-${RESP}`;
  const schema = {
    "$.title": { type: "TEXT", AS: "title" },
    "$.kind": { type: "TAG", AS: "kind" },
    "$.price": { type: "NUMERIC", AS: "price", SORTABLE: true },
    "$.shape": { type: "VECTOR", AS: "shape", ALGORITHM: "FLAT", TYPE: "FLOAT32", DIM: 2, DISTANCE_METRIC: "L2" },
  };
  await client.ft.create(index, schema, { ON: "JSON", PREFIX: `${index}:` });
  await Promise.all(bikes.map((bike, number) => client.json.set(`${index}:${number}`, "$", bike)));
  for (const job of [searchDocuments, searchVectors, aggregate, manageIndex]) {
    await job(client, index);
  }
  await client.close();
}
console.log("OK");
