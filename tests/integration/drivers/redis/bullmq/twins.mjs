// The side of Node in `twins.rs`: the jobs of each story, a processor for them, and a picture of the result.

const HOUR = 3_600_000;
const child = (jobId, data, opts) => ({ name: 'child', queueName: 'orders', data, opts: { jobId, ...opts } });
const parent = (jobId, children, opts) => ({ ...child(jobId, { sums: true }, opts), name: 'parent', children });
const bad = { fatal: true };

// Each story adds jobs. Their data says what the worker does with them.
export const stories = {
  async results(queue) {
    for (const result of [{ items: ['ä', null], total: 7 }, 'text', 0, false, undefined]) await queue.add('a', { result });
    await queue.add('reports', { progress: { step: 2 }, logs: ['one', 'two', 'three'] }, { keepLogs: 2 });
  },
  async failures(queue) {
    await queue.add('once', { failures: 9 });
    await queue.add('fatal', bad, { attempts: 5 });
    await queue.add('recovers', { failures: 2, result: 1 }, { attempts: 3 });
    await queue.add('exhausted', { failures: 9 }, { attempts: 3, backoff: { type: 'exponential', delay: 20 } });
    await queue.add('forgets', { failures: 9 }, { attempts: 3, backoff: 5, stackTraceLimit: 1 });
    await queue.add('waits', { failures: 9 }, { attempts: 2, backoff: { type: 'fixed', delay: HOUR } });
  },
  async priorities(queue) {
    await queue.add('third', { failures: 1 }, { priority: 5, attempts: 2 });
    await queue.add('second', {}, { priority: 1 });
    await queue.add('first', {}, { lifo: true });
    await queue.add('soon', {}, { delay: 300, priority: 2 });
    await queue.add('later', {}, { delay: HOUR });
  },
  async removal(queue) {
    await queue.add('gone', { logs: ['one'] }, { removeOnComplete: true });
    await queue.add('lost', bad, { removeOnFail: true });
    for (const removeOnComplete of [false, 2, { count: 2, age: 3600 }]) await queue.add('done', {}, { removeOnComplete });
    for (const removeOnFail of [false, { count: 1 }]) await queue.add('failed', bad, { removeOnFail });
  },
  async deduplication(queue) {
    await queue.add('ends', {}, { deduplication: { id: 'a' } });
    await queue.add('fails', bad, { deduplication: { id: 'b' } });
    await queue.add('lasts', {}, { deduplication: { id: 'c', ttl: HOUR } });
  },
  async flows(_, flows) {
    const grandchildren = [child('c', { result: 1 }), child('d', { result: 2 }, { removeOnComplete: true })];
    await flows.add(parent('a', [parent('b', grandchildren, { priority: 3 }), child('e', { result: 4 })]));
    await flows.add(parent('late', [child('f', { result: 1 })], { delay: HOUR }));
    await flows.add({ ...parent('elsewhere', [child('g', { result: 1 })]), queueName: 'reports' });
  },
  async failing_flows(_, flows) {
    const fails = { failParentOnFailure: true };
    await flows.add(parent('top', [parent('middle', [child('a', bad, fails)], fails)]));
    await flows.add(parent('waits', [child('b', bad)]));
    await flows.add(parent('ignores', [child('c', bad, { ignoreDependencyOnFailure: true }), child('d', { result: 1 })]));
    await flows.add(parent('forgets', [child('e', bad, { removeDependencyOnFailure: true })]));
    await flows.add(parent('continues', [child('f', bad, { continueParentOnFailure: true })]));
    await flows.add(parent('abandoned', [child('g', bad, { removeOnFail: true })]));
  },
  async schedulers(queue) {
    const template = { name: 'tick', data: { result: 1 }, opts: { attempts: 2, backoff: { type: 'fixed', delay: 5, jitter: 0.5 }, keepLogs: 3 } };
    await queue.upsertJobScheduler('limited', { every: 1000, limit: 3 }, template);
    await queue.upsertJobScheduler('daily', { every: 24 * HOUR });
    await queue.upsertJobScheduler('yearly', { pattern: '0 3 1 7 *', tz: 'Asia/Tokyo', immediately: true }, template);
  },
};

export async function perform(bullmq, job) {
  const { progress, logs = [], fatal, failures = 0, sums, result } = job.data;
  if (progress) await job.updateProgress(progress);
  for (const line of logs) await job.log(line);
  if (fatal) throw new bullmq.UnrecoverableError('card: declined');
  if (job.attemptsMade < failures) throw new Error(`failure ${job.attemptsMade + 1}`);
  return sums ? Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value, 0) : result;
}

// The keys with which workers coordinate, and which no program reads.
const PRIVATE = /:(marker|pc|stalled|stalled-check|windlass:checked)$/;

// Returns all keys with this prefix, without the times and the text of stack traces.
export async function dump(redis, prefix) {
  const keys = (await redis.keys(`${prefix}:*`)).filter((key) => !PRIVATE.test(key)).sort();
  const times = [...new Set(keys.flatMap((key) => key.match(/:repeat:\w+:\d{13}$/)?.[0].slice(1) ?? []))];
  const runs = times.map((id) => [id, id.replace(/\d{13}$/, times.filter((other) => other.slice(0, -13) === id.slice(0, -13)).indexOf(id))]);
  const picture = {};
  for (const key of keys) picture[key] = await read(redis, key);
  const text = runs.reduce((text, [id, name]) => text.replaceAll(id, name), JSON.stringify(picture));
  return JSON.parse(text.replaceAll(`${prefix}:`, 'bull:').replace(/\d{13}/g, '1'));
}

async function read(redis, key) {
  switch (await redis.type(key)) {
    case 'hash':
      return tidy(await redis.hgetall(key));
    case 'list':
      return redis.lrange(key, 0, -1);
    case 'set':
      return (await redis.smembers(key)).sort();
    case 'zset':
      return (await redis.zrange(key, 0, -1)).sort();
    case 'stream':
      return byJob(await redis.xrange(key, '-', '+'));
    default:
      return redis.get(key);
  }
}

function tidy(hash) {
  const job = Object.fromEntries(Object.entries(hash).filter(([name]) => !name.startsWith('windlass:')));
  if (job.stacktrace) job.stacktrace = JSON.parse(job.stacktrace).map((text) => text.match(/failure \d|declined|failed/)[0]);
  if (job.opts) job.opts = { attempts: 0, ...JSON.parse(job.opts) };
  // These depend on the moment at which a run was planned.
  if (job.rjk) [job.delay, job.opts.delay, job.opts.repeat.offset] = [];
  delete job.offset;
  // Only version 5 links a run to the next.
  delete job.nrjid;
  return job;
}

// The jobs of a story can overlap in different ways, so only the order of each job's events is compared.
function byJob(entries) {
  const events = {};
  for (const [, fields] of entries.filter(([, fields]) => fields.includes('jobId'))) {
    (events[fields[fields.indexOf('jobId') + 1]] ??= []).push(fields.join(' '));
  }
  return events;
}
