//! The cases for keyed queues, each with its limit and the rule that explains its failure.
//!
//! The first macro passes the list to another macro, `$then`. So the same list creates the tests in a user's crate, and
//! the function that runs them by name. The number after a case is the `max_per_key` of its queue.

use super::steps::{
    NO_CUTS, Source, ack, cross_off, expect_id, expect_nothing, explained, finish, force_redelivery, ids,
    nack, next, only_dead_letter, open, publish, receive, receive_again, send, with_timeout,
};
use super::{Case, KeyedHarness, Skips};
use crate::error::ErrorKind;
use crate::message::Message;
use crate::source::{Delivery, Nack, key_facts};

#[doc(hidden)]
#[macro_export]
macro_rules! __keyed_conformance_cases {
    ($then:ident $($arguments:tt)*) => {
        $crate::$then! {
            $($arguments)*
            the_driver_reports_the_limit_of_its_queue(1):
                "`Driver::facts` must have the limit of a keyed queue in `keys.max_per_key`.",
            the_messages_of_a_key_run_one_at_a_time_in_their_order(1):
                "With a limit of 1, only the oldest message of a key may be in flight, in all sources together.",
            a_busy_key_holds_up_no_other_message(1):
                "A fetch must look past the backlog of a busy key, and must not limit messages without a key.",
            a_requeued_or_retried_message_keeps_its_place_and_blocks_its_key(1):
                "With a limit of 1, `Action::Requeue` and `Action::Retry` must leave the message first among \
                 those of its key, also while it waits for its delay.",
            an_unsettled_message_returns_before_the_later_ones_of_its_key(1):
                "With a limit of 1, a message whose lease or connection has ended must stay first among those \
                 of its key.",
            a_dead_letter_frees_its_key(1):
                "After `Action::DeadLetter`, the next message of the key must be delivered.",
            a_higher_limit_allows_that_many_messages_of_a_key(2):
                "As many messages of a key as its limit must be in flight at once, and no more.",
            a_waiting_retry_frees_its_slot_under_a_higher_limit(2):
                "With a limit above 1, a message must not count against its key while it waits for a retry.",
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __keyed_conformance_run {
    ($($case:ident($limit:literal): $rule:literal,)+) => {
        /// Runs one case for keyed queues. Panics if the source breaks the rule, or if a step of the harness fails.
        pub async fn run_keyed<H: KeyedHarness>(case: &'static str) {
            match case {
                $(stringify!($case) => {
                    let Some(harness) = set_up::<H>(case, $limit).await else { return };
                    explained($rule, Box::pin($case(&harness))).await;
                    finish(case, harness).await;
                })+
                _ => panic!("there is no case {case}"),
            }
        }
    };
}

crate::__keyed_conformance_cases!(__keyed_conformance_run);

/// Returns `None` if the case is skipped, because the broker has only the limit 1.
async fn set_up<H: KeyedHarness>(case: &'static str, max_per_key: usize) -> Option<Case<H>> {
    let skips = Skips::default();
    match with_timeout("setting up", H::set_up_keyed(case, max_per_key)).await {
        Err(error) if error.kind() == ErrorKind::Unsupported && max_per_key > 1 => {
            skips.all("the broker has no limit above 1");
            skips.report::<H>(case);
            None
        }
        harness => Some(Case { harness: harness.expect("set up"), skips }),
    }
}

/// Publishes `count` messages with this key, and returns their ids.
async fn publish_keyed<H: KeyedHarness>(harness: &Case<H>, key: &str, count: usize) -> Vec<String> {
    let ids = ids(key, count);
    for id in &ids {
        send(harness, Message::new(id.clone()).with_id(id.clone()).with_key(key)).await;
    }
    ids
}

/// Receives these messages in any order, and does not settle them.
async fn hold_all(source: &Source, ids: &[String]) -> Vec<Delivery> {
    let (mut missing, mut held) = (ids.to_vec(), Vec::new());
    while !missing.is_empty() {
        let delivery = receive(source).await;
        cross_off(&mut missing, &delivery);
        held.push(delivery);
    }
    held
}

async fn the_driver_reports_the_limit_of_its_queue<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = publish_keyed(harness, "a", 1).await;
    ack(&source, next(&source, &ids[0]).await).await;
    assert_eq!(key_facts(&*source).max_per_key, Some(1), "the driver reports another limit");
}

async fn the_messages_of_a_key_run_one_at_a_time_in_their_order<H: KeyedHarness>(harness: &Case<H>) {
    let (one, other) = (open(harness).await, open(harness).await);
    for id in publish_keyed(harness, "a", 4).await {
        let (source, delivery) = tokio::select! {
            delivery = receive(&one) => (&one, delivery),
            delivery = receive(&other) => (&other, delivery),
        };
        let delivery = expect_id(delivery, &id);
        expect_nothing(harness, &one).await;
        expect_nothing(harness, &other).await;
        ack(source, delivery).await;
    }
}

async fn a_busy_key_holds_up_no_other_message<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let busy = publish_keyed(harness, "a", 200).await;
    let _held = next(&source, &busy[0]).await;
    let keyless = ids("keyless", 2);
    publish(harness, &keyless).await;
    let others = [keyless, publish_keyed(harness, "b", 1).await].concat();
    let _others = hold_all(&source, &others).await;
    expect_nothing(harness, &source).await;
}

async fn a_requeued_or_retried_message_keeps_its_place_and_blocks_its_key<H: KeyedHarness>(
    harness: &Case<H>,
) {
    let (source, delay) = (open(harness).await, harness.delay_unit());
    let ids = publish_keyed(harness, "a", 2).await;
    for returned in [
        Nack::requeue_now("test"),
        Nack::retry("test"),
        Nack::retry_after(delay, "test"),
        Nack::requeue_after(delay, "test"),
    ] {
        let (delivery, delay) = (next(&source, &ids[0]).await, returned.delay());
        nack(&source, delivery, returned).await;
        if !delay.is_zero() {
            // The broker has a chance to deliver the second message, if only to the buffer of the source.
            let early = tokio::select! {
                biased;
                delivery = receive(&source) => Some(delivery),
                () = harness.pass(delay / 4) => None,
            };
            match early {
                // A busy machine can be this late.
                Some(delivery) => {
                    nack(&source, expect_id(delivery, &ids[0]), Nack::requeue_now("test")).await
                }
                None => harness.pass(delay).await,
            }
        }
    }
    for id in &ids {
        ack(&source, next(&source, id).await).await;
    }
}

async fn an_unsettled_message_returns_before_the_later_ones_of_its_key<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = publish_keyed(harness, "a", 2).await;
    let _lost = next(&source, &ids[0]).await;
    if !force_redelivery(harness).await {
        let Some(lease) = harness.capabilities().lease else { return harness.skips.all(NO_CUTS) };
        harness.pass(lease + harness.delay_unit()).await;
    }
    let delivery = expect_id(receive_again(harness, &source).await, &ids[0]);
    expect_nothing(harness, &source).await;
    ack(&source, delivery).await;
    ack(&source, next(&source, &ids[1]).await).await;
}

async fn a_dead_letter_frees_its_key<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = publish_keyed(harness, "a", 2).await;
    nack(&source, next(&source, &ids[0]).await, Nack::dead_letter("test")).await;
    ack(&source, next(&source, &ids[1]).await).await;
    assert_eq!(
        only_dead_letter(harness).await.key().as_deref(),
        Some("a"),
        "the dead letter has lost its key"
    );
}

async fn a_higher_limit_allows_that_many_messages_of_a_key<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = publish_keyed(harness, "a", 4).await;
    let mut held = hold_all(&source, &ids[..2]).await;
    expect_nothing(harness, &source).await;
    ack(&source, held.remove(1)).await;
    let _third = next(&source, &ids[2]).await;
    expect_nothing(harness, &source).await;
}

async fn a_waiting_retry_frees_its_slot_under_a_higher_limit<H: KeyedHarness>(harness: &Case<H>) {
    let source = open(harness).await;
    let ids = publish_keyed(harness, "a", 4).await;
    for delivery in hold_all(&source, &ids[..2]).await {
        nack(&source, delivery, Nack::retry_after(harness.delay_unit() * 100, "test")).await;
    }
    let _later = hold_all(&source, &ids[2..]).await;
}
