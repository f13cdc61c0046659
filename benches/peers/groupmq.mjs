// GroupMQ, with the settings for a high volume that its types `QueueOptions` and `WorkerOptions` document.

import { createRequire } from 'node:module';

const require = createRequire(import.meta.url);
const { Queue, Worker } = require('groupmq');
const Redis = require('ioredis');

// The same as for BullMQ. The documented 2 to 4 for each core are slower with an empty handler.
const CONCURRENCY = 200;

// GroupMQ has no call for many jobs, but it can batch concurrent calls. Each still waits until Redis has its job.
const AUTO_BATCH = { size: 128, maxWaitMs: 1 };

/**
 * @param {number} port
 * @param {(payload: import('./turn.mjs').Payload) => string} keyOf
 * @returns {Promise<import('./turn.mjs').Queue>}
 */
export async function open(port, keyOf) {
  const redis = new Redis({ host: '127.0.0.1', port, maxRetriesPerRequest: null });
  const queue = new Queue({ redis, namespace: 'peer', autoBatch: AUTO_BATCH });
  /** @type {import('./turn.mjs').Queue['add']} */
  const add = (data) => queue.add({ groupId: keyOf(data), data });
  return {
    bulkSize: 1000,
    async clear() {
      const keys = await redis.keys('groupmq:peer:*');
      while (keys.length > 0) await redis.del(keys.splice(-10_000));
    },
    prepare: async () => {},
    add,
    addMany: (payloads) => Promise.all(payloads.map(add)),
    count: async () => (await queue.getWaitingCount()) + (await queue.getActiveCount()),
    async work(handle) {
      const worker = new Worker({ queue, concurrency: CONCURRENCY, handler: async (job) => handle(job.data) });
      worker.run();
      return () => worker.close();
    },
  };
}
