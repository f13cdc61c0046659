//! The event of a call, behind a queue and behind a request.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use windlass::consumer::Journal;
use windlass::handler::WithPolicies;
use windlass::{Context, HandlerError, Message};

use crate::bench::{bench, secs};

/// Takes 2 s. The payload is the id of a customer.
async fn charge(customer: Bytes, context: Context) -> Result<(), HandlerError> {
    context.set_field("customer", String::from_utf8_lossy(&customer));
    context.clock().sleep(secs(2)).await;
    if customer == "blocked" { Err(HandlerError::terminal("blocked")) } else { Ok(()) }
}

#[tokio::test]
async fn one_journal_has_one_event_for_each_call_from_a_queue_or_a_request() {
    let bench = bench(0);
    let charge =
        Arc::new(WithPolicies::new(charge).concurrency(1, 1).on_event(bench.journal.call_recorder()));
    bench.queue.publish(Message::new("c-1").with_id("m-1").with_correlation_id("order-1"));
    let _consumer = bench.consumer(Arc::clone(&charge)).start().unwrap();
    bench.clock.advance(secs(1)).await;

    let request = async |customer: &'static str, id| {
        let context =
            Context::for_request("http").with_correlation_id(id).with_clock(Arc::new(bench.clock.clone()));
        charge.call_with(customer.into(), context).await.unwrap_err().http_status()
    };
    let (first, second, ()) =
        tokio::join!(request("blocked", "r-1"), request("c-3", "r-2"), bench.clock.advance(secs(3)));
    assert_eq!((first, second), (422, 503));
    bench.expect(&[
        "charge r-2 over http: backpressure_reject",
        r#"work m-1 attempt 1: done -> ack customer="c-1""#,
        r#"charge r-1 over http: terminal customer="blocked""#,
    ]);
    let calls = bench.journal.calls();
    assert_eq!(calls[1].to_string(), r#"charge order-1 over memory: done customer="c-1""#);
    let times = calls.iter().map(|call| (call.waiting.as_secs(), call.running.as_secs()));
    assert_eq!(Vec::from_iter(times), [(0, 0), (0, 2), (1, 2)]);
}

#[tokio::test]
async fn the_observer_of_a_handler_sees_the_same_event_as_that_of_its_consumer() {
    let (bench, of_handler) = (bench(2), Journal::new());
    let handler = WithPolicies::new(charge).named("billing").on_event(of_handler.call_recorder());
    let _consumer = bench.consumer(handler).max_concurrent(2).ordered_by(|_| Some("one")).start().unwrap();
    bench.clock.advance(secs(4)).await;
    assert_eq!(format!("{:?}", of_handler.calls()), format!("{:?}", bench.journal.calls()));
    let last = of_handler.calls().pop().unwrap();
    assert_eq!((&*last.handler, last.waiting, last.running), ("billing", secs(2), secs(2)));
}

#[tokio::test]
async fn a_plain_handler_has_its_name_and_its_fields_in_the_events() {
    let bench = bench(1);
    let _consumers =
        [bench.consumer(charge).start().unwrap(), bench.consumer(charge).named("billing").start().unwrap()];
    bench.queue.publish(Message::new("a\n\u{1b}[2J").with_id("m-1"));
    bench.clock.advance(secs(2)).await;
    let calls = Vec::from_iter(bench.journal.calls().iter().map(ToString::to_string));
    let escaped = r#"billing m-1 over memory: done customer="a\n\u{1b}[2J""#;
    assert_eq!(calls, [r#"charge m-0 over memory: done customer="""#, escaped]);
}

#[tokio::test]
async fn a_dropped_call_has_an_event_and_a_panicking_observer_changes_nothing() {
    let journal = Journal::new();
    let charge = WithPolicies::new(charge).on_event(|_| panic!("observer")).on_event(journal.call_recorder());
    assert!(charge.call("c-1".into()).now_or_never().is_none());
    let [call] = &journal.calls()[..] else { panic!("{journal}") };
    assert_eq!(
        (call.transport, call.outcome.name(), &*call.fields["customer"]),
        ("direct", "interrupted", "c-1")
    );
    assert!(!call.correlation_id.is_empty());
}
