//! The calls of several processes that share a rate limit, in real time.

use std::future::ready;
use std::io;
use std::sync::mpsc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use windlass::broker::SharedLimit;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::{Context, HandlerError, QueueConsumer};

use super::limits::calls_within;
use crate::job::{Job, Task};
use crate::meter::Measurement;
use crate::report::{self, median};
use crate::side::{Client, Side};
use crate::stage::Stage;
use crate::traffic::Traffic;

const CALLS_PER_SECOND: u32 = 100;
/// Far more than a turn handles, so that no process is idle because the others have prefetched the backlog.
const TRAFFIC: Traffic = Traffic { small: 10_000, ..Traffic::EMPTY };
const ACQUIRING_TASKS: usize = 16;
const ACQUIRED_PER_SECOND: u32 = 200;
/// The line that a client prints once its consumer runs.
const STARTED: &str = "started";

pub(super) async fn measure(stage: &Stage<'_>) {
    // Processes cannot share a memory broker.
    let counts: &[usize] = if stage.host.is_some() { &[1, 3, 10] } else { &[1] };
    for &processes in counts {
        let mut turns = Vec::new();
        for _ in 0..stage.options.long_turns() {
            turns.push(turn(stage, processes).await);
        }
        let average = median(&turns, Measurement::rate);
        let most = turns.iter().flat_map(|turn| calls_within(turn, 1.0)).max().unwrap_or(0);
        let noun = if processes == 1 { "process" } else { "processes" };
        let case = format!("{CALLS_PER_SECOND} a second, {processes} {noun}");
        let figures = format!("{average:>8.1}/s on average, at most {most} in any second");
        report::line(stage, &case, "windlass", &figures);
    }
    measure_acquire(stage).await;
}

async fn measure_acquire(stage: &Stage<'_>) {
    let task = Task::Acquire(Duration::from_secs(if stage.options.is_quick { 1 } else { 10 }));
    let turns = stage.compare(&[Side::Windlass], task, stage.options.long_turns()).await;
    let case = format!("{ACQUIRED_PER_SECOND} a second, {ACQUIRING_TASKS} tasks in `acquire`");
    report::line(stage, &case, "windlass", &format!("{:>8.1}/s", median(&turns[0], Measurement::rate)));
}

async fn turn(stage: &Stage<'_>, processes: usize) -> Measurement {
    let time = Duration::from_secs(if stage.options.is_quick { 1 } else { 10 });
    let job = stage.job(&Side::Windlass, Task::SharedLimit(TRAFFIC));
    let Some(host) = stage.host else { return collect_calls(&job, processes, time).await };
    let broker = host.open(&job.queue).await;
    host.server.create(&broker, &job.queue, TRAFFIC).await;
    let measurement = collect_calls(&job, processes, time).await;
    host.tear_down(broker, &job.queue).await;
    measurement
}

/// Runs the clients. The rate covers the time in which all run. The samples also cover their start, where a burst is likeliest.
async fn collect_calls(job: &Job, processes: usize, time: Duration) -> Measurement {
    let mut clients = Vec::from_iter((0..processes).map(|_| Side::Windlass.spawn(job, 0)));
    for client in &mut clients {
        assert_eq!(client.next_line().await.as_deref(), Some(STARTED));
    }
    let start = wall_seconds();
    SystemClock.sleep(time).await;
    let end = wall_seconds();

    let results = join_all(clients.into_iter().map(Client::finish)).await;
    let samples = Vec::from_iter(results.into_iter().flat_map(|result| result.samples));
    let messages = samples.iter().filter(|call| (start..end).contains(*call)).count();
    Measurement { messages, seconds: end - start, samples, ..Measurement::default() }
}

/// Consumes until the input ends. Returns the time of each call as a sample.
pub(crate) async fn run(job: &Job, traffic: Traffic) -> Measurement {
    let (sender, calls) = mpsc::sync_channel(traffic.small);
    let handle = move |_: Bytes, _: Context| {
        // Calls after the end of the turn do not count.
        let _ = sender.try_send(wall_seconds());
        ready(Ok::<(), HandlerError>(()))
    };
    let broker = job.open().await;
    let source = broker.source(&job.queue).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(traffic.workers);
    let limit = broker.shared_limit(&job.queue, CALLS_PER_SECOND, Duration::from_secs(1)).await.unwrap();
    let _consumer = consumer.shared_limit(limit).start().unwrap();
    println!("{STARTED}");
    // This blocks only the main thread, which has nothing else to do.
    io::read_to_string(io::stdin()).unwrap();
    Measurement { samples: calls.try_iter().collect(), ..Measurement::default() }
}

pub(crate) async fn run_acquire(job: &Job, time: Duration) -> Measurement {
    let broker = job.open().await;
    let limit = broker.shared_limit(&job.queue, ACQUIRED_PER_SECOND, Duration::from_secs(1)).await.unwrap();
    let start = SystemClock.now();
    let tasks = (0..ACQUIRING_TASKS).map(|_| tokio::spawn(acquire_until(limit.clone(), start + time)));
    let messages = try_join_all(tasks).await.unwrap().into_iter().sum();
    Measurement { messages, seconds: (SystemClock.now() - start).as_secs_f64(), ..Measurement::default() }
}

/// Returns the number of calls.
async fn acquire_until(limit: SharedLimit, end: Instant) -> usize {
    let mut calls = 0;
    while SystemClock.now() < end {
        limit.acquire().await.unwrap();
        calls += 1;
    }
    calls
}

/// Returns the time on the clock that processes share.
fn wall_seconds() -> f64 {
    SystemClock.wall().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}
