use std::time::Duration;

use super::Recent;
use crate::broker::backend::Step;

/// Returns 40 steps. `read` gets the age of each, and returns its acks and its publishes to wait queues.
fn steps(read: impl Fn(u64) -> (u64, u64)) -> Vec<Step> {
    let step = |(acked, delayed)| Step { acked, delivered: acked, delayed, backlog: 5, published: 0 };
    (0..40).map(read).map(step).collect()
}

fn judge(is_marked: bool, read: impl Fn(u64) -> (u64, u64)) -> &'static str {
    match Recent::of(&steps(read), &[], is_marked).unwrap() {
        Recent { succeeds: true, is_failing: false, .. } => "succeeds",
        Recent { succeeds: false, is_failing: true, .. } => "fails",
        _ => "unknown",
    }
}

#[test]
fn a_queue_succeeds_despite_some_retries_and_a_marker_from_the_past() {
    for is_marked in [false, true] {
        assert_eq!(judge(is_marked, |_| (50, 0)), "succeeds");
        assert_eq!(judge(is_marked, |_| (50, 15)), "succeeds");
        assert_eq!(judge(is_marked, |age| (50, if age < 6 { 0 } else { 50 })), "succeeds");
    }
}

#[test]
fn a_slow_queue_succeeds_whenever_it_is_counted() {
    for phase in 0..8 {
        assert_eq!(judge(false, |age| (u64::from(age % 8 == phase), 0)), "succeeds", "{phase}");
    }
}

#[test]
fn failures_are_no_success_however_their_two_halves_are_reported() {
    for period in [1, 2, 3, 7, 24] {
        for phase in 0..period {
            for skew in 0..=4 {
                let burst = |age: u64| if age % period == phase { 40 } else { 0 };
                let read = |age| (burst(age + 2), burst(age + skew));
                assert_eq!(judge(false, read), "unknown", "{period}, {phase}, {skew}");
            }
            let read = |age| if age % period == phase { (3, 3) } else { (0, 0) };
            assert_eq!(judge(true, read), "fails", "{period}, {phase}");
        }
    }
}

#[test]
fn successes_from_before_an_outage_do_not_hide_it() {
    let throttled = |age| match age {
        0 => (1, 1),
        1..4 => (0, 0),
        4 => (20, 20),
        _ => (500, 0),
    };
    assert_eq!(judge(true, throttled), "fails");
    assert_eq!(judge(true, |age| (500, if age < 5 { 500 } else { 0 })), "fails");
}

#[test]
fn a_burst_of_retries_after_a_long_delay_is_no_success() {
    // The publishes of the new burst are not reported yet, and those of the old one have left the history.
    for oldest in 37..40 {
        assert_eq!(judge(false, |age| (if age == 0 || age == oldest { 200 } else { 0 }, 0)), "unknown");
    }
}

#[test]
fn a_marked_queue_fails_while_its_retries_are_further_apart_than_the_history() {
    assert_eq!([true, false].map(|is_marked| judge(is_marked, |_| (0, 0))), ["fails", "unknown"]);
}

#[test]
fn one_failing_replica_is_no_failing_queue() {
    assert_eq!(judge(true, |_| (100, 70)), "unknown");
}

#[test]
fn dead_letters_are_no_success() {
    let dead_letters = [Step { published: 50, ..Step::default() }; 40];
    assert!(!Recent::of(&steps(|_| (50, 0)), &dead_letters, false).unwrap().succeeds);
}

#[test]
fn a_queue_is_quiet_only_while_its_backlog_is_untouched() {
    let quiet_for = |earlier: Step| {
        let mut steps = steps(|_| (0, 0));
        steps[13] = earlier;
        Recent::of(&steps, &[], false).unwrap().quiet_for
    };
    let same = Step { backlog: 5, ..Step::default() };
    assert_eq!(quiet_for(same), Duration::from_secs(195));
    for earlier in [
        Step { acked: 1, ..same },
        Step { delivered: 1, ..same },
        Step { backlog: 0, ..same },
        Step { backlog: 6, ..same },
    ] {
        assert_eq!(quiet_for(earlier), Duration::from_secs(60), "{earlier:?}");
    }
}
