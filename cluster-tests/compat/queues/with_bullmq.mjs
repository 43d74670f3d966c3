// Enqueues the batch of BullMQ jobs that the argument names. Without one, it is the worker.
import { appendFileSync, existsSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout } from "node:timers/promises";

const { FlowProducer, Queue, Worker } = createRequire(`${process.env.NODE_PACKAGES}/`)("bullmq");
const connection = { url: process.env.REDIS_URL };
const batch = process.argv[2];
const queueName = "mail";

function named(kind) {
  console.log(`${batch}-${kind}`);
  return `${batch}-${kind}`;
}

async function perform({ name, attemptsMade }) {
  if (name === "failing" || (name.endsWith("retried") && attemptsMade === 0)) throw new Error("this attempt fails");
  appendFileSync("bullmq.done", `${name}\n`);
  while (!existsSync("proceed")) await setTimeout(20);
}

if (batch) {
  const queue = new Queue(queueName, { connection });
  const flows = new FlowProducer({ connection });
  await queue.add("failing", {});
  await queue.add(named("retried"), {}, { attempts: 3, backoff: 500 });
  await queue.add(named("delayed"), {}, { delay: 1000 });
  await queue.add(named("prioritized"), {}, { priority: 5, deduplication: { id: batch } });
  await queue.upsertJobScheduler(batch, { every: 1000, limit: 2 }, { name: named("scheduled") });
  await flows.add({ name: named("parent"), queueName, children: [{ name: named("child"), queueName }] });
  for (let number = 0; number < 20; number++) await queue.add(named(number), {});
  await Promise.all([queue.close(), flows.close()]);
} else {
  new Worker(queueName, perform, { connection, limiter: { max: 100, duration: 100 } }).on("error", console.error);
}
