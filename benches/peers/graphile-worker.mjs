// graphile-worker, with the settings of https://worker.graphile.org/docs/performance.

import { createRequire } from 'node:module';

const { Logger, makeWorkerUtils, run } = createRequire(import.meta.url)('graphile-worker');

// That page fetches 500 jobs at once, and completes them in batches. By default, each job takes two statements.
const SETTINGS = {
  concurrentJobs: 24,
  maxPoolSize: 25,
  localQueue: { size: 500 },
  completeJobBatchDelay: 0,
  failJobBatchDelay: 0,
};

const JOBS = 'graphile_worker._private_jobs';

/**
 * @param {number} port
 * @param {(payload: import('./turn.mjs').Payload) => number | undefined} priorityOf
 * @returns {Promise<import('./turn.mjs').Queue>}
 */
export async function open(port, priorityOf) {
  const connectionString = `postgres://postgres@127.0.0.1:${port}/postgres`;
  // The default logger prints a line for each job.
  const options = { logger: new Logger(() => () => {}), preset: { worker: { connectionString, ...SETTINGS } } };
  const utils = await makeWorkerUtils(options);
  await utils.migrate();
  /** @type {(sql: string) => Promise<{ rows: Record<string, string>[] }>} */
  const query = (sql) => utils.withPgClient((client) => client.query(sql));
  return {
    bulkSize: 5000,
    clear: () => query(`TRUNCATE ${JOBS}`),
    prepare: () => query(`VACUUM ANALYZE ${JOBS}`),
    add: (payload) => utils.addJob('bench', payload),
    addMany: (payloads) =>
      utils.addJobs(payloads.map((payload) => ({ identifier: 'bench', payload, priority: priorityOf(payload) }))),
    count: async () => Number((await query(`SELECT count(*) FROM ${JOBS}`)).rows[0].count),
    async work(handle) {
      const runner = await run({ ...options, noHandleSignals: true, parsedCronItems: [], taskList: { bench: handle } });
      return () => runner.stop();
    },
  };
}
