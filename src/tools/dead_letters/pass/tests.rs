//! Tests how a pass recognizes newcomers in a queue that is sorted by priority.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{Depth, MAX_HELD_BYTES, Overtaking, Pass, fingerprint};
use crate::broker::Broker;
use crate::clock::SystemClock;
use crate::message::Message;
use crate::message::amqp::Properties;
use crate::source::{Cause, DeadLetter, Delivery, MessageSource, Receipt};

async fn broker() -> Broker {
    let broker = crate::open("memory:").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker
}

fn sorted_pass<'a>(broker: &Broker, source: &'a dyn MessageSource, count: u64) -> Pass<'a> {
    let (mut depth, mut facts) = (Depth::default(), broker.live_facts());
    (depth.known, facts.sorts_by_priority) = (count, true);
    Pass::new(source, &SystemClock, depth, facts, None)
}

/// Returns a dead letter without a time, which may therefore be a newcomer.
fn letter(id: &str, priority: Option<u8>, bytes: usize) -> Delivery {
    let properties = Properties { priority, ..Properties::default() };
    let message = Message::new(vec![0_u8; bytes]).with_id(id).with_metadata(properties);
    Delivery { message, receipt: Receipt::new() }
}

fn goes_last(delivery: &Delivery) -> bool {
    delivery.message.placement().unwrap().next == crate::message::amqp::Rank::Last
}

/// A pass cannot hold a dead letter of this size.
const LARGE: usize = MAX_HELD_BYTES + 1;

#[tokio::test]
async fn silence_beyond_the_count_completes_a_pass_only_if_its_source_is_ready() {
    let broker = broker().await;
    let source = broker.source("orders").await.unwrap();
    let goes_idle = || {
        let mut pass = sorted_pass(&broker, &*source, 1);
        pass.keep(letter("a", Some(5), 0));
        pass.note_idle()
    };
    assert!(goes_idle());
    source.close().await.unwrap();
    assert!(!goes_idle());
}

#[tokio::test]
async fn too_many_newcomers_end_a_pass_early_only_if_it_has_seen_priorities() {
    let broker = broker().await;
    let source = broker.source("orders").await.unwrap();
    for (priority, is_complete) in [(None, true), (Some(5), false)] {
        let mut pass = sorted_pass(&broker, &*source, 1);
        pass.keep(letter("a", priority, 0));
        pass.skip(letter("b", priority, LARGE), false);
        assert_eq!(pass.note_idle(), is_complete);
    }
}

#[tokio::test]
async fn a_dead_letter_keeps_its_priority_once_it_blocks_no_other() {
    let broker = broker().await;
    let source = broker.source("orders").await.unwrap();
    let mut pass = sorted_pass(&broker, &*source, 2);
    pass.keep(letter("a", Some(5), LARGE));
    let copy = pass.take_overdue().unwrap();
    assert!(!pass.keep(copy));
    pass.keep(letter("b", None, 0));
    assert!(!goes_last(&pass.take_overdue().unwrap()));
}

#[tokio::test]
async fn a_demoted_copy_is_counted_for_the_duplicate_that_was_mistaken_for_a_copy() {
    let broker = broker().await;
    let source = broker.source("orders").await.unwrap();
    let mut pass = sorted_pass(&broker, &*source, 2);
    assert!(pass.keep(letter("a", Some(5), LARGE)));
    let first = pass.take_overdue().unwrap();
    assert!(!pass.keep(letter("a", Some(5), LARGE)));
    let second = pass.take_overdue().unwrap();
    assert!(goes_last(&second));
    assert!(pass.is_newcomer(&second.message));
    assert!(!pass.keep(first));
    assert!(!pass.is_newcomer(&second.message));
    assert!(pass.keep(second) && pass.note_idle());
}

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Returns a message that was dead-lettered at this Unix time.
fn dead_at(cause: &'static str, seconds: u64, priority: Option<u8>) -> Message {
    let message = Message::new("").with_metadata(Properties { priority, ..Properties::default() });
    DeadLetter::new(Cause::new(cause), 1, "orders", at(seconds)).write_to(&message)
}

#[test]
fn a_newcomer_is_known_by_its_mark_or_by_a_time_that_can_be_true() {
    let pass = Overtaking::new(at(1_000), None);
    let has_overtaken = |message| pass.has_overtaken(&message, at(1_100));
    assert!(has_overtaken(pass.redriven.put_on(dead_at("terminal", 900, None))));
    assert!(!has_overtaken(Overtaking::new(at(1_000), None).redriven.put_on(dead_at("terminal", 900, None))));
    assert_eq!(
        [1_000, 1_005, 1_061, 1_101].map(|at| has_overtaken(dead_at("terminal", at, None))),
        [false, false, true, false]
    );
    assert!(!has_overtaken(dead_at("unreadable", 1_100, None)));
}

#[test]
fn a_time_soon_after_the_start_shows_a_newcomer_only_if_that_is_more_urgent_than_an_earlier_one() {
    let mut pass = Overtaking::new(at(1_000), None);
    pass.note_within_count(&dead_at("terminal", 900, None));
    assert!(!pass.has_overtaken(&dead_at("terminal", 1_005, None), at(1_010)));
    assert!(pass.has_overtaken(&dead_at("terminal", 1_005, Some(5)), at(1_010)));
}

#[test]
fn a_planned_dead_letter_is_no_newcomer_until_it_fails_again() {
    let planned = dead_at("terminal", 1_090, None);
    let pass = Overtaking::new(at(1_000), Some(Arc::new(HashSet::from([fingerprint(&planned)]))));
    assert!(!pass.has_overtaken(&planned, at(1_100)) && pass.was_overtaken(&planned));
    let again = pass.redriven.put_on(planned);
    assert!(pass.has_overtaken(&again, at(1_100)) && !pass.was_overtaken(&again));
}

#[test]
fn a_pass_goes_beyond_its_count_only_for_what_a_recent_dead_letter_can_have_overtaken() {
    let mut pass = Overtaking::new(at(1_000), None);
    pass.note_within_count(&dead_at("terminal", 900, Some(9)));
    assert!(!pass.has_uncertain());
    pass.note_within_count(&dead_at("terminal", 1_000, Some(5)));
    assert!(pass.has_uncertain() && pass.was_overtaken(&dead_at("terminal", 900, None)));
    assert!(!pass.was_overtaken(&dead_at("terminal", 1_000, Some(5))));
    assert!(!pass.was_overtaken(&dead_at("terminal", 1_001, None)));
    assert!(!pass.was_overtaken(&pass.redriven.put_on(dead_at("terminal", 1_000, None))));
    pass.note_beyond_count();
    assert!(!pass.has_uncertain());
}
