// Measures one turn of a library for Node. The script `run` describes the arguments.

import assert from 'node:assert/strict';
import { performance } from 'node:perf_hooks';
import process from 'node:process';
import { setTimeout as sleep } from 'node:timers/promises';

/**
 * @typedef {{ number: number, text: string }} Payload
 * @typedef {{ messages: number, seconds: number, cpu_seconds: number, samples?: number[] }} Measurement
 *
 * @typedef {object} Queue A connection to the queue of a library.
 * @property {number} bulkSize The number of jobs for one call of `addMany`.
 * @property {() => Promise<unknown>} clear
 * @property {() => Promise<unknown>} prepare Readies the server for draining a backlog.
 * @property {(payload: Payload) => Promise<unknown>} add
 * @property {(payloads: Payload[]) => Promise<unknown>} addMany
 * @property {() => Promise<number>} count Counts the jobs that are not completed.
 * @property {(handle: (payload: Payload) => void) => Promise<() => Promise<unknown>>} work Starts a worker, and returns
 *   the function that stops it.
 */

const [peer, task] = process.argv.slice(2);
const [port, directPort, amount, rest] = process.argv.slice(4).map(Number);

/** With the rest of a payload, this gives about 200 bytes of JSON. */
const TEXT = 'x'.repeat(174);

/** @type {(first: number, count: number) => Payload[]} */
const payloads = (first, count) => Array.from({ length: count }, (_, index) => ({ number: first + index, text: TEXT }));

/**
 * Returns one of 1,000 keys, which take turns as in the workload `keyed`.
 * @type {(payload: Payload) => string}
 */
const keyOf = ({ number }) => String(number % 1000);

/**
 * Returns one of five priorities, which take turns as in the workload `drain-mixed`.
 * @type {(payload: Payload) => number | undefined}
 */
const priorityOf = ({ number }) => (task === 'drain-mixed' ? 1 + (number % 5) : undefined);

/** @type {(port: number) => Promise<Queue>} */
async function open(port) {
  if (peer === 'graphile-worker') return (await import('./graphile-worker.mjs')).open(port, priorityOf);
  if (peer === 'groupmq') return (await import('./groupmq.mjs')).open(port, keyOf);
  if (peer === 'pg-boss') return (await import('./pg-boss.mjs')).open(port, keyOf);
  return (await import('./bullmq.mjs')).open(port, peer === 'bullmq-16' ? 16 : undefined);
}

/** @returns {(messages: number) => Measurement} */
function startMeter() {
  const [start, cpu] = [performance.now(), process.cpuUsage()];
  return (messages) => {
    const { user, system } = process.cpuUsage(cpu);
    return { messages, seconds: (performance.now() - start) / 1e3, cpu_seconds: (user + system) / 1e6 };
  };
}

/**
 * Measures from the first handler, which leaves out connecting, until the server has no job left.
 * @returns {Promise<Measurement>}
 */
async function drain() {
  for (let first = 0; first < amount; first += direct.bulkSize) {
    await direct.addMany(payloads(first, Math.min(direct.bulkSize, amount - first)));
  }
  await direct.prepare();
  const seen = new Set();
  let readMeter, finish;
  const handled = new Promise((resolve) => (finish = resolve));
  const stop = await queue.work(({ number }) => {
    readMeter ??= startMeter();
    if (seen.add(number).size === amount) finish();
  });
  await handled;
  while ((await direct.count()) > 0) await sleep(1);
  const measurement = readMeter(amount);
  await stop();
  return measurement;
}

/**
 * @param {number} calls The number of calls in flight.
 * @param {number} size The number of jobs in a call.
 * @returns {Promise<Measurement>}
 */
async function publish(calls, size) {
  const [readMeter, end] = [startMeter(), performance.now() + amount];
  let count = 0;
  const repeat = async () => {
    do {
      const batch = payloads(count, size);
      count += size;
      await (size === 1 ? queue.add(batch[0]) : queue.addMany(batch));
    } while (performance.now() < end);
  };
  await Promise.all(Array.from({ length: calls }, repeat));
  const measurement = readMeter(count);
  assert.equal(await direct.count(), count);
  return measurement;
}

/** @returns {Promise<Measurement>} */
async function latency() {
  let arrive;
  const stop = await queue.work(() => arrive(performance.now()));
  /** @type {(number: number) => Promise<number>} */
  const send = async (number) => {
    await sleep(rest + Math.random() * 20);
    const arrival = new Promise((resolve) => (arrive = resolve));
    const start = performance.now();
    await queue.add({ number, text: TEXT });
    return ((await arrival) - start) / 1e3;
  };
  // The first jobs wait for the connections of the worker.
  for (const number of [0, 1]) await send(number);
  const [readMeter, end, samples] = [startMeter(), performance.now() + amount, []];
  do samples.push(await send(samples.length + 2));
  while (performance.now() < end);
  const measurement = { ...readMeter(samples.length), samples };
  await stop();
  return measurement;
}

const direct = await open(directPort);
const queue = await open(port);
const measure = {
  drain,
  'drain-mixed': drain,
  single: () => publish(1, 1),
  concurrent: () => publish(256, 1),
  bulk: () => publish(1, queue.bulkSize),
  latency,
}[task];

// The first run warms up the compiler and the connections.
await direct.clear();
await measure();
await direct.clear();
const measurement = await measure();
await direct.clear();
process.stdout.write(`${JSON.stringify(measurement)}\n`, () => process.exit(0));
