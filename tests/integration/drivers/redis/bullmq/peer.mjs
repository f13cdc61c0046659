// Uses BullMQ for a test. Its arguments are the major version and the port of Redis.
//
// Each line of the input is the body of an async function, as JSON. It can use the names in `scope`. Each line of the
// output has its `value` or its `error`.

import { createRequire } from 'node:module';
import process from 'node:process';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

import { dump, perform, stories } from './twins.mjs';

const [version, port] = process.argv.slice(2);
const require = createRequire(import.meta.url);
const bullmq = require(`bullmq${version}`);
const connection = { host: '127.0.0.1', port: Number(port) };
const redis = new (require('ioredis'))(connection);

const scope = {
  bullmq,
  connection,
  redis,
  // Keeps values between two lines.
  kept: {},
  stories,
  dump: (prefix) => dump(redis, prefix),
  perform: (job) => perform(bullmq, job),
  async open(name, options) {
    const queue = new bullmq.Queue(name, { connection, ...options });
    await scope.until(() => queue.getVersion());
    return queue;
  },
  async listen(name) {
    const events = new bullmq.QueueEvents(name, { connection, lastEventId: '0' });
    await events.waitUntilReady();
    return events;
  },
  work: (name, processor, options) => new bullmq.Worker(name, processor, { connection, ...options }),
  // The test has the time limit.
  async until(ask) {
    for (;;) {
      const answer = await ask();
      if (answer) return answer;
      await sleep(10);
    }
  },
};

const AsyncFunction = (async () => {}).constructor;
for await (const line of createInterface({ input: process.stdin })) {
  const reply = await Promise.resolve()
    .then(() => new AsyncFunction(...Object.keys(scope), JSON.parse(line))(...Object.values(scope)))
    .then((value) => ({ value }), (error) => ({ error: error.stack ?? String(error) }));
  process.stdout.write(`${JSON.stringify(reply)}\n`);
}
process.exit(0);
