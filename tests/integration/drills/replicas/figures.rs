//! Measures the throughput and the pauses of the replicas. The figures depend on the machine, so nothing asserts them.

use std::io::Write;
use std::time::{Duration, Instant};

use windlass::clock::{Clock, SystemClock};

use super::fleet::Fleet;
use super::journal::Journal;
use super::service::QUEUES;

/// The backlog of each queue for each replica, which lasts about 8 s.
const BACKLOG: usize = 300;

/// The messages of one publish. A server that is short of CPU would not confirm a whole backlog within the timeout.
const CHUNK: usize = 100;

/// The messages per second of each queue.
type Throughput = [f64; QUEUES.len()];

pub(super) async fn throughput(fleet: &mut Fleet) -> Throughput {
    let backlog = BACKLOG * fleet.ids().len();
    fleet.drain().await;
    let start = SystemClock.now();
    for _ in 0..backlog / CHUNK {
        fleet.add_backlog(CHUNK).await;
    }
    fleet.drain().await;
    fleet.start_traffic();
    // Leaves out the start, and the end, at which some partitions are already empty.
    let first = backlog / 5;
    let last = backlog - first;
    QUEUES.map(|queue| {
        let times = completions(&fleet.journal(), queue, start);
        (last - first) as f64 / (times[last] - times[first]).as_secs_f64()
    })
}

/// Returns the sorted times at which messages of a queue were handled, from `start` on.
fn completions(journal: &Journal, queue: &str, start: Instant) -> Vec<Instant> {
    let entries = journal.healthy.values().filter(|entry| entry.queue == queue);
    let mut times =
        Vec::from_iter(entries.filter_map(|entry| entry.handled_at).filter(|time| *time >= start));
    times.sort_unstable();
    times
}

/// Returns the longest time in which no message of a queue was handled.
fn longest_pause(journal: &Journal, queue: &str, start: Instant) -> Duration {
    let mut times = completions(journal, queue, start);
    times.insert(0, start);
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

/// Returns the longest time from a publish to the end of its handler. It also shows the pause of a single partition.
fn longest_wait(journal: &Journal, start: Instant) -> Duration {
    let entries = journal.healthy.values().filter(|entry| entry.published_at >= start);
    entries.filter_map(|entry| Some(entry.handled_at? - entry.published_at)).max().unwrap()
}

pub(super) fn print(
    broker: &str,
    of_one: Throughput,
    of_three: Throughput,
    journal: &Journal,
    deployed_from: Instant,
) {
    let factors = Vec::from_iter(of_three.iter().zip(of_one).map(|(three, one)| three / one));
    let pause = QUEUES.map(|queue| longest_pause(journal, queue, deployed_from)).into_iter().max().unwrap();
    let wait = longest_wait(journal, deployed_from);
    let line = format!(
        "figures of {broker}: three replicas have {factors:.2?} times the {of_one:.0?} messages/s of one; \
         in a deploy, the longest pause is {pause:.1?}, and the longest wait {wait:.1?}\n"
    );
    // libtest would hide the output of `eprintln`.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}
