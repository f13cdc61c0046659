// pg-boss with the policy `key_strict_fifo`, and the settings for a backlog that its type `JobPollingOptions` documents.

import { createRequire } from 'node:module';

const { PgBoss } = createRequire(import.meta.url)('pg-boss');

// By default, a worker fetches one job every 2 s. This one fetches the next job of every key, and does not pause while
// its batches are full. More workers would compete for the same keys, and pause after each short batch.
const SETTINGS = { batchSize: 1000, burstWhenBatchFull: true, pollingIntervalSeconds: 0.5 };

const QUEUE = 'bench';

/**
 * @param {number} port
 * @param {(payload: import('./turn.mjs').Payload) => string} keyOf
 * @returns {Promise<import('./turn.mjs').Queue>}
 */
export async function open(port, keyOf) {
  const connectionString = `postgres://postgres@127.0.0.1:${port}/postgres`;
  const boss = new PgBoss({ connectionString, max: 25, schedule: false, supervise: false });
  await boss.start();
  // Its own partition has only the indexes of this policy.
  await boss.createQueue(QUEUE, { policy: 'key_strict_fifo', partition: true });
  /** @type {(sql: string) => Promise<{ rows: Record<string, string>[] }>} */
  const query = (sql) => boss.getDb().executeSql(sql);
  return {
    // The jobs of one insert have the same timestamp, so two with the same key would have no order.
    bulkSize: 1000,
    clear: () => boss.deleteAllJobs(QUEUE),
    prepare: () => query('VACUUM ANALYZE pgboss.job'),
    add: (data) => boss.send(QUEUE, data, { singletonKey: keyOf(data) }),
    addMany: (payloads) => boss.insert(QUEUE, payloads.map((data) => ({ data, singletonKey: keyOf(data) }))),
    count: async () => Number((await query("SELECT count(*) FROM pgboss.job WHERE state < 'completed'")).rows[0].count),
    async work(handle) {
      await boss.work(QUEUE, SETTINGS, async (jobs) => jobs.forEach((job) => handle(job.data)));
      return () => boss.offWork(QUEUE);
    },
  };
}
