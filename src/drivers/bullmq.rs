//! The queues of BullMQ 5 and 6, beside producers and workers for Node. Needs Redis 6.2 or later, or Valkey.
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # mod example {
//! use windlass::bullmq::{Job, job_name};
//! use windlass::{Context, HandlerError, QueueConsumer};
//!
//! async fn send(email: serde_json::Value, context: Context) -> Result<(), HandlerError> {
//!     println!("{}: {email}", job_name(context.message()));
//!     if let Some(job) = Job::of(context.message()) {
//!         job.set_result(&"sent").map_err(HandlerError::terminal)?; // for `waitUntilFinished`
//!     }
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> windlass::Result<()> {
//!     let source = windlass::open("bullmq://localhost:6379").await?.source("emails").await?;
//!     QueueConsumer::new(source, send).max_concurrent(16).run(windlass::shutdown_signal()).await?;
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! # Connecting
//!
//! | URL | connects to |
//! |---|---|
//! | `bullmq://user:password@host:6379/0` | a server, or its whole cluster |
//! | `bullmq+sentinel://user:password@sentinel-1,sentinel-2:26379/service/0` | the primary that the Sentinels name |
//! | `bullmqs://`, `bullmqs+sentinel://` | the same, encrypted |
//!
//! | parameter | meaning |
//! |---|---|
//! | `prefix` | the option `prefix` of the queues; default: `bull` |
//! | `keep_completed` | the number of completed jobs that stay, for jobs without `removeOnComplete` |
//! | `lease_ms` | the duration of a lock, which a consumer renews; default: 30 s |
//!
//! The other [settings](crate::connection::Settings) and parameters are those of the module `redis`. In a cluster, the
//! prefix or the name of each queue needs braces, as in Node. Warnings about the server have the target `windlass::redis`.
//!
//! # Existing queues
//!
//! A queue exists once a program for Node has opened it with `new Queue`, or after `create_queue`. Workers for Node and
//! windlass can share it.
//!
//! | a worker for Node | a handler |
//! |---|---|
//! | reads `job.data`, `job.name` and `job.attemptsMade` | reads its payload, [`job_name`] and `context.attempt() - 1` |
//! | returns a value | calls [`Job::set_result`], and returns `Ok` |
//! | throws an error | returns [`HandlerError::failed`](crate::HandlerError::failed), whose text becomes `failedReason` |
//! | throws `UnrecoverableError` | returns [`HandlerError::terminal`](crate::HandlerError::terminal) |
//! | calls `moveToDelayed` | is followed by [`Nack::requeue_after`](crate::source::Nack::requeue_after) in `on_result` |
//! | calls `updateProgress`, `log`, `getChildrenValues` | calls [`Job::set_progress`], [`Job::log`], [`Job::results_of_children`] |
//!
//! Priorities, delays, `lifo`, `removeOnComplete`, `removeOnFail`, deduplication, flows and schedulers work as in Node. So
//! do the pause, the global concurrency and the global rate limit of a queue. A job whose lock has ended returns within a
//! second, without a worker for Node.
//!
//! ## Retries
//!
//! | job | attempts | delays |
//! |---|---|---|
//! | with `attempts` | as many | its `backoff`, or none |
//! | with a custom `backoff` | its `attempts` | those of the [retry policy](crate::consumer::RetryPolicy) |
//! | without `attempts` | those of the retry policy | its `backoff`, or those of the retry policy |
//!
//! **Node tries a job without `attempts` only once.** For the same behaviour, set `RetryPolicy::delays([])`. During an
//! [outage](crate::guide::failures#outages), a consumer repeats attempts without counting them.
//!
//! ## Dead letters
//!
//! The queue `emails.dlq` stands for the failed jobs of `emails`. Those that have failed in Node have the cause `failed`.
//! A redrive moves the job itself, so it keeps its id and its parent, and starts with its first attempt. A purge is like
//! `job.remove`, but leaves the children of a job. `removeOnFail` deletes dead letters, as the producer has asked.
//!
//! A redriven parent waits until its failed children have completed, or are purged. If Node has created a queue with the
//! name `emails.dlq`, that name stands for this queue, except in `DeadLetters` and `windlass dlq`.
//!
//! ## Publishing
//!
//! The header [`NAME`] sets the name of a job, and [`JobOptions`] its options. Node receives a body that is JSON as
//! `job.data`. Any other body arrives there as `{"$bytes": "AP8="}`, in Base64. Node sees no headers.
//!
//! Without `removeOnComplete` or `keep_completed`, an ack keeps a job of Node in the set `completed`, and deletes one that
//! windlass has published.
//!
//! ## BullMQ 5
//!
//! Version 5 keeps the jobs of a paused queue in another list than version 6. windlass follows the version of the program
//! that has last opened the queue. **Do not resume a queue from version 5 while programs with version 6 use it**: that
//! deletes the jobs that they, or windlass, have added or returned during the pause.
//!
//! Before version 5.49.2, a worker for Node ignores that windlass has failed a child with `failParentOnFailure`, and runs the
//! parent. The tests use 5.81 and 6.7.
//!
//! ## Schedulers
//!
//! Opening a source fails if windlass cannot continue a scheduler of the queue. If one appears later, its run stays delayed
//! for a worker for Node, and the source logs an error every 10 s. This applies to:
//!
//! - repeatable jobs of version 5 whose key has the old form `name:id:endDate:tz:pattern`;
//! - patterns for a custom `repeatStrategy`, with `H`, or with fewer than five fields;
//! - time zones without a name such as `Europe/Berlin` or `UTC`.
//!
//! Without `tz`, a pattern uses the time zone of the process, as in Node. In the hour in which summer time begins or ends,
//! a run can come at another time than in Node, or once more or less.
//!
//! # Idle sources
//!
//! An idle source costs 0.6 commands per second, including the commands in scripts. It blocks on the events of its queue
//! on a second connection, and checks the queue every 5 s.
//!
//! | event | an idle source reacts |
//! |---|---|
//! | a new, promoted or retried job, a resumed queue, the end of a delay | at once |
//! | the end of a lock | within a second |
//! | a deleted queue, a higher global concurrency or rate limit | within 5 s |
//! | a lock that was deleted by hand | when the lock would have ended |
//! | a silent server | within 15 s |
//!
//! While jobs are active, a source also fetches when a lock may have ended. It fetches twice a second with more than 32 of
//! them, without `+xread`, or if `streams.events.maxLen` is 0. A source of `emails.dlq` fetches four times a second while
//! there are failed jobs, or while the queue has events.
//!
//! # Permissions
//!
//! | task | access rules for the queue `emails` |
//! |---|---|
//! | all tasks | `~bull:emails:* +eval +time +exists` |
//! | publish | `+hget +hmget +hset +incr +lpush +xadd +zadd +zcount +zrange` |
//! | inspect: count, browse, list dead letters | `+hmget +llen +lrange +zcard +zcount +zrange +zrangebyscore` |
//! | consume, redrive and purge | both of those, and `+del +get +hdel +hincrby +incrby +lrem +pexpire +pttl +rpoplpush +rpush +sadd +set +srem +xread +xrevrange +zpopmin +zrem +zscore` |
//! | list queues | `+scan`, and in a cluster `+cluster\|nodes` |
//! | create and delete queues | those to consume, and `+hsetnx +rpop` |
//!
//! Opening a source fails with the names of the missing rules. A child in a flow also needs the keys of its parent's
//! queue. [`Job`] needs `+hgetall +ltrim`. With `+client|setname`, `getWorkers` and dashboards list the consumer.
//! With `+evalsha`, a connection sends each frequent script only once, which saves several KB for each job.
//!
//! # Limits
//!
//! - Connecting fails if `maxmemory` is set with a policy such as `allkeys-lru`, which deletes jobs. It logs a warning for
//!   other evictions, and without `appendonly yes`. These checks need `+info`.
//! - A failover can lose the latest jobs, because replicas are always a little behind.
//! - A broker pipelines up to 4,096 concurrent publishes, or 2 MiB of them. Large jobs can take up to 8 MiB.
//!   `SCRIPT FLUSH` can change the order of those that are in flight.
//! - A consumer holds the jobs for about 100 ms of its work. They are `active`, so neither an urgent job nor a pause stops
//!   them. It holds none in advance if the queue had a global rate limit or concurrency when the source was opened.
//! - Options of a `Worker` are not stored in Redis. Replace `limiter` with `queue.setGlobalRateLimit`. `metrics` and the
//!   groups of BullMQ Pro are not supported. A handler cannot add children to its job.
//! - **Do not rely on `maxStalledCount` in a shared queue.** windlass usually finds a stalled job first, and returns it. It
//!   fails the job when it takes it after 20 stalls.
//! - A queue keeps 10,000 events by default. If `QueueEvents` falls further behind a fast consumer, `waitUntilFinished`
//!   misses its job. Raise `streams.events.maxLen` then.
//! - `stats` counts parents that wait for their children as delayed.
//!
//! # Stored format
//!
//! Jobs have the keys and fields of BullMQ. windlass adds these, which Node ignores:
//!
//! | field of a job | holds |
//! |---|---|
//! | `windlass:id` | the id of a published message; the job itself has the next number of its queue |
//! | `windlass:properties` | its headers and properties, as [`json`](crate::engine::json) describes |
//! | `windlass:base64` | 1 if `data` wraps a body that is no JSON |
//! | `windlass:cause`, `windlass:failedOn` | the `code` and the `detail` of a dead letter as JSON, and the `finishedOn` that they belong to |
//! | `windlass:attempt` | the attempt for a consumer of `emails.dlq` |
//!
//! The key `bull:emails:7:windlass` reserves a dead letter, and `bull:emails:windlass:checked` spaces the searches for
//! stalled jobs. Both expire.

mod backend;
mod driver;
mod failed;
mod failure;
mod idle;
mod inspection;
mod job;
mod new_job;
mod options;
mod queue;
mod retries;
mod schedule;
mod schedulers;
mod scripts;
mod stored;

pub use job::{Job, NAME, job_name};
pub use new_job::JobOptions;

use crate::broker::Broker;
use crate::drivers::common::endpoint::Endpoint;
use crate::error::Result;

const LOG: &str = "windlass::bullmq";

/// The number of jobs that one script takes or settles. The server does nothing else meanwhile.
const BATCH: usize = 500;

pub(crate) async fn connect(endpoint: Endpoint) -> Result<Broker> {
    let (options, server) = options::read(endpoint)?;
    backend::connect(options, server).await
}
