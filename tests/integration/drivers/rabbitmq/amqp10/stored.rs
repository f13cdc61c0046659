//! The headers and annotations of [both formats](crate::support::stored), as a client of AMQP 0-9-1 sees them.

use windlass::Broker;
use windlass::source::Nack;

use crate::support::rabbit::stored::{
    ANNOTATED_ATTEMPT_2, ATTEMPT_2, annotated_dead_letter, assert_published, assert_reads_both_formats,
    assert_stored, store, take,
};
use crate::support::rabbit::{Node, Raw};
use crate::support::stored::{assert_order, cause, nack_next, order, recent};
use crate::url;

async fn set_up(queue: &str) -> (Broker, Raw) {
    let uri = Node::shared().await.uri();
    let broker = windlass::open(&url(&uri)).await.unwrap();
    broker.create_queue(queue).await.unwrap();
    (broker, Raw::connect(&uri).await)
}

#[tokio::test]
async fn the_headers_of_both_formats_are_read() {
    let (broker, raw) = set_up("stored-read").await;
    assert_reads_both_formats(&broker, &raw, "stored-read").await;
}

#[tokio::test]
async fn messages_retries_and_dead_letters_are_written_as_in_format_2() {
    let (broker, raw) = set_up("stored").await;
    broker.publish("stored", order()).await.unwrap();
    assert_published(&take(&raw, "stored").await);

    store(&raw, "stored", b"").await;
    nack_next(&broker, "stored", Nack::retry("test")).await;
    let retry = take(&raw, "stored").await;
    assert_stored(&retry, ANNOTATED_ATTEMPT_2);
    assert_eq!(retry.header("x-opt-header-windlass-counted-for"), Some(&crate::foreign::text("2 0 stored")));

    store(&raw, "stored", ATTEMPT_2).await;
    nack_next(&broker, "stored", Nack::retry("test")).await;
    assert_order(&nack_next(&broker, "stored", Nack::dead_letter(cause())).await, (3, 0));
    let letter = take(&raw, "stored.dlq").await;
    let at = letter.header("x-opt-header-windlass-dead-lettered-at").unwrap().as_long_long_int().unwrap();
    assert_stored(&letter, &[ATTEMPT_2, &annotated_dead_letter("stored", recent(at as u64))].concat());
}
