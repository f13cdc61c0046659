use super::{MAX_HELD_BYTES, Pass, Stock};
use crate::broker::Broker;
use crate::clock::SystemClock;
use crate::message::Message;
use crate::message::amqp::Properties;
use crate::source::{Delivery, MessageSource, Receipt};

async fn broker() -> Broker {
    let broker = crate::open("memory:").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker
}

fn sorted_pass<'a>(broker: &Broker, source: &'a dyn MessageSource, count: u64) -> Pass<'a> {
    let (mut stock, mut facts) = (Stock::default(), broker.live_facts());
    (stock.known, facts.sorts_by_priority) = (count, true);
    Pass::new(source, &SystemClock, stock, facts, None)
}

/// It has no time, so it may be a newcomer.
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
    let runs_dry = || {
        let mut pass = sorted_pass(&broker, &*source, 1);
        pass.keep(letter("a", Some(5), 0));
        pass.run_dry()
    };
    assert!(runs_dry());
    source.close().await.unwrap();
    assert!(!runs_dry());
}

#[tokio::test]
async fn too_many_newcomers_end_a_pass_early_only_if_it_has_seen_priorities() {
    let broker = broker().await;
    let source = broker.source("orders").await.unwrap();
    for (priority, is_complete) in [(None, true), (Some(5), false)] {
        let mut pass = sorted_pass(&broker, &*source, 1);
        pass.keep(letter("a", priority, 0));
        pass.skip(letter("b", priority, LARGE), false);
        assert_eq!(pass.run_dry(), is_complete);
    }
}

#[tokio::test]
async fn a_dead_letter_keeps_its_priority_once_it_is_in_the_way_of_no_other() {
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
async fn a_copy_that_was_put_back_is_counted_for_the_twin_that_was_taken_for_a_copy() {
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
    assert!(pass.keep(second) && pass.run_dry());
}
