//! The counters that only some brokers have. `tests/integration/tools/situations.rs` has the whole table.

use std::time::Duration;

use super::{Recent, Sample, Signs, Tracker};
use crate::broker::backend::{ReportedFlow, Retries, Totals};
use crate::clock::{Clock, SystemClock};
use crate::tools::overview::Count::Exact;
use crate::tools::overview::Counts;

/// Returns the verdicts of five minutes, without `unknown` and repetitions. `read` gets the seconds since the start.
fn verdicts(read: impl Fn(u64) -> (Counts, Totals)) -> Vec<&'static str> {
    verdicts_until(300, read)
}

fn verdicts_until(end: u64, read: impl Fn(u64) -> (Counts, Totals)) -> Vec<&'static str> {
    let start = SystemClock.now();
    let mut tracker = Tracker::default();
    let mut names = Vec::from_iter((0..=end).step_by(15).map(|time| {
        let (counts, totals) = read(time);
        let signs = Signs { totals: Some(totals), stuck_after: Duration::from_secs(180), ..Signs::default() };
        let sample = Sample { at: start + Duration::from_secs(time), counts, signs };
        tracker.record(sample);
        tracker.verdict(&sample).name()
    }));
    names.retain(|name| *name != "unknown");
    names.dedup();
    names
}

fn with_backlog(ready: u64) -> Counts {
    Counts { ready: Exact(ready), in_flight: Exact(8), dead_letters: Exact(0), ..Counts::default() }
}

#[test]
fn delayed_messages_that_succeed_are_not_taken_for_retries() {
    assert_eq!(
        verdicts(|time| (with_backlog(0), Totals::new(9 * time, Retries::OrDelays(9 * time)))),
        [""; 0]
    );
    assert_eq!(
        verdicts(|time| (with_backlog(0), Totals::new(9 * time, Retries::OrDelays(time)))),
        ["moving"]
    );
}

#[test]
fn a_failing_queue_does_not_pass_for_a_delayed_one_at_first() {
    let read = |time| {
        let flow =
            ReportedFlow { in_per_minute: 60, out_per_minute: 0, retries_per_minute: 120, published: time };
        let counts = Counts { in_flight: Exact(0), delayed: Exact(time + 1), ..with_backlog(0) };
        (counts, Totals { reported: Some(flow), ..Totals::new(2 * time, Retries::Counted(2 * time)) })
    };
    assert_eq!(verdicts(read), ["failing"]);
}

#[test]
fn the_history_of_the_broker_decides_the_first_verdict() {
    let first_verdict = |ready, out_per_minute, recent| {
        let flow = ReportedFlow { in_per_minute: 60, out_per_minute, retries_per_minute: 0, published: 900 };
        let totals = Totals { reported: Some(flow), ..Totals::new(900, Retries::OrDelays(7)) };
        let stuck_after = Duration::from_secs(180);
        let signs = Signs { totals: Some(totals), recent: Some(recent), stuck_after, ..Signs::default() };
        let sample = Sample {
            at: SystemClock.now(),
            counts: Counts { ready: Exact(ready), ..Counts::default() },
            signs,
        };
        let mut tracker = Tracker::default();
        tracker.record(sample);
        tracker.verdict(&sample).name()
    };
    let unclear = Recent { succeeds: false, is_failing: false, quiet_for: Duration::ZERO };
    assert_eq!(first_verdict(3, 60, unclear), "unknown");
    assert_eq!(first_verdict(3, 60, Recent { succeeds: true, ..unclear }), "moving");
    assert_eq!(first_verdict(3, 0, Recent { is_failing: true, ..unclear }), "failing");
    assert_eq!(first_verdict(2, 0, Recent { is_failing: true, ..unclear }), "unknown");
    assert_eq!(first_verdict(3, 0, Recent { quiet_for: Duration::from_secs(60), ..unclear }), "no_ack");
    assert_eq!(first_verdict(3, 0, Recent { quiet_for: Duration::from_secs(180), ..unclear }), "no_progress");
    assert_eq!(first_verdict(0, 0, Recent { quiet_for: Duration::from_secs(180), ..unclear }), "unknown");
}

#[test]
fn failures_show_without_a_counter_of_retries() {
    let recent = Retries::Last(Some(Duration::from_secs(3)));
    assert_eq!(verdicts(|time| (with_backlog(time), Totals::new(0, recent))), ["failing"]);
    assert_eq!(verdicts(|time| (with_backlog(time), Totals::new(time, recent))), ["moving"]);
    let deliveries = |time| Totals { published: Some(time), ..Totals::new(3 * time, Retries::Uncounted) };
    assert_eq!(verdicts(|time| (with_backlog(time), deliveries(time))), ["failing"]);
    assert_eq!(verdicts(|time| (with_backlog(0), deliveries(time))), ["moving"]);
}

#[test]
fn the_retries_of_one_or_two_messages_are_no_failing_queue() {
    let waiting = |count| Counts { in_flight: Exact(0), delayed: Exact(count), ..with_backlog(0) };
    let counted = |time| Totals::new(time / 15, Retries::Counted(time / 15));
    let uncounted = |time| Totals { published: Some(3), ..Totals::new(time / 15, Retries::Uncounted) };
    let recent = |_| Totals::new(0, Retries::Last(Some(Duration::from_secs(3))));
    for totals in [counted, uncounted, recent] {
        for count in 1..=3 {
            let found = verdicts(|time| (waiting(count), totals(time)));
            assert_eq!(found.contains(&"failing"), count == 3, "{count}: {found:?}");
        }
    }
}

/// Returns the numbers of a queue whose messages all wait, after `retried` retries and `acked` acks of other messages.
fn waiting_for_retries(messages: u64, retried: u64, acked: u64) -> (Counts, Totals) {
    let counts = Counts { in_flight: Exact(0), delayed: Exact(messages), ..with_backlog(0) };
    (counts, Totals::new(retried + acked, Retries::Counted(retried)))
}

#[test]
fn a_queue_stays_failing_between_retries_that_are_far_apart() {
    for delay in [300, 1_980] {
        let found = verdicts_until(6 * delay, |time| waiting_for_retries(100, time / delay * 100, 0));
        // One round of retries is no outage yet.
        assert_eq!(found, ["delayed", "failing"], "{delay}");
    }
}

#[test]
fn a_queue_stops_failing_with_an_ack_or_a_purge_or_when_no_retry_follows() {
    let retried = |time: u64| time.min(600) / 300 * 100;
    let last = |end, read: &dyn Fn(u64) -> (Counts, Totals)| *verdicts_until(end, read).last().unwrap();
    assert_eq!(last(1_200, &|time| waiting_for_retries(100, retried(time), 0)), "failing");
    assert_eq!(last(1_200, &|time| waiting_for_retries(100, retried(time), time / 1_200)), "moving");
    let purged = |time| waiting_for_retries(if time < 900 { 100 } else { 0 }, retried(time), 0);
    assert_eq!(last(1_200, &purged), "idle");
    assert_eq!(last(3_000, &|time| waiting_for_retries(100, retried(time), 0)), "delayed");
}

#[test]
fn messages_that_fail_one_after_the_other_add_up() {
    let read = |time: u64| {
        let counts = Counts { in_flight: Exact(0), dead_letters: Exact(time / 60), ..with_backlog(0) };
        (counts, Totals::new(time / 60 * 4, Retries::Counted(time / 60 * 3)))
    };
    assert_eq!(verdicts(read).last(), Some(&"failing"));
}

#[test]
fn dead_letters_are_failures_and_their_redrive_is_none() {
    let with_dead = |count| Counts { dead_letters: Exact(count), ..with_backlog(0) };
    assert_eq!(verdicts(|time| (with_dead(time), Totals::new(time, Retries::Counted(0)))), ["failing"]);
    assert_eq!(
        verdicts(|time| (with_dead(300 - time), Totals::new(time, Retries::Counted(time)))),
        ["moving"]
    );
}

#[test]
fn a_queue_recovers_from_failures_and_from_a_restart_of_its_counters() {
    let totals = |time: u64| Totals::new(time, Retries::Counted(time.min(150)));
    assert_eq!(verdicts(|time| (with_backlog(9), totals(time))), ["failing", "moving"]);
    assert_eq!(verdicts(|time| (with_backlog(9), Totals::new(time % 100, Retries::Counted(0)))), ["moving"]);
}

#[test]
fn consumers_that_the_counters_miss_are_not_stuck() {
    let stale = Totals {
        quiet_for: Some(Duration::from_secs(9_000)),
        is_partial: true,
        ..Totals::new(7, Retries::Counted(0))
    };
    let aged =
        |ready, age| Counts { oldest_unfinished: Some(Duration::from_secs(age)), ..with_backlog(ready) };
    assert_eq!(verdicts(|time| (aged(900 - time, 600 + time), stale)), [""; 0]);
    assert_eq!(verdicts(|time| (aged(time, 600 + time / 2), stale)), [""; 0]);
    assert_eq!(verdicts(|time| (aged(time, 600 + time), stale)), ["no_progress"]);
}

#[test]
fn messages_that_leave_without_a_consumer_are_no_progress() {
    let trimmed = |time| Totals { position: Some(7), ..Totals::new(time, Retries::Counted(0)) };
    assert_eq!(verdicts(|time| (with_backlog(20 + time % 2), trimmed(time))), ["no_ack", "no_progress"]);
}

#[test]
fn a_consumer_that_keeps_crashing_makes_no_progress() {
    let counts = |time| Counts { has_consumers: Some(time % 60 != 30), ..with_backlog(time % 2) };
    let found = verdicts(|time| (counts(time), Totals::new(0, Retries::Counted(0))));
    assert!(found.contains(&"no_progress") && !found.contains(&"moving"), "{found:?}");
}
