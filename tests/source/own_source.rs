//! Sources with only `receive`, `ack` and `nack`. The example runs the conformance suite itself.

#[path = "../../examples/own_source/main.rs"]
#[allow(dead_code)]
mod example;
mod faulty;
mod remote;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{FutureExt, TryStreamExt};
use windlass::clock::{Clock, SystemClock};
use windlass::source::{DeadLetter, Receipt};
use windlass::{Context, ErrorKind, HandlerError, MessageSourceExt, QueueConsumer};

use self::example::JobSource;
use self::example::jobs::Jobs;
use self::faulty::{FAULT, Fault, FaultySource};
use crate::support::{Logs, bounded, log_to, short_retries, until};

fn jobs_with(bodies: &[&'static str]) -> Jobs {
    let jobs = Jobs::default();
    bodies.iter().for_each(|body| jobs.put((*body).into(), Duration::ZERO));
    jobs
}

async fn fail_odd(number: u32, context: Context) -> Result<(), HandlerError> {
    assert!(context.message().received_at() > UNIX_EPOCH);
    if number.is_multiple_of(2) { Ok(()) } else { Err(HandlerError::failed("odd")) }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_acks_retries_and_dead_letters_without_other_warnings() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let jobs = jobs_with(&["1", "2", "1", "1", "4"]);
    let consumer = QueueConsumer::new(Arc::new(JobSource(jobs.clone())), fail_odd);
    let consumer = consumer
        .max_concurrent(4)
        .ordered_by_payload(|number| *number)
        .retry_policy(short_retries())
        .start()
        .unwrap();
    until("the odd numbers are dead-lettered", async || jobs.buried().len() == 3).await;
    let report = consumer.stop().await;
    assert_eq!((report.stats.acked, report.error.is_none()), (2, true));
    assert_eq!(
        DeadLetter::of(&jobs.buried()[0]).unwrap().cause.to_string(),
        "retry_exhausted:4: handler_error: odd"
    );
    assert_eq!((logs.dead_letters().len(), logs.count("WARN")), (3, 0), "{}", logs.text());
    assert_eq!(logs.count("dead_letter_queue"), 0, "the source has not said where its dead letters go");
}

#[tokio::test(start_paused = true)]
async fn a_stream_requeues_a_dropped_delivery_although_nobody_awaits_the_nack() {
    let jobs = jobs_with(&["seven", "7"]);
    let mut numbers = Arc::new(FaultySource(jobs.clone(), Fault::IsSlow)).payloads::<u32>();
    drop(numbers.try_next().await);
    let (number, delivery) = bounded("the message returns", numbers.try_next()).await.unwrap().unwrap();
    delivery.ack().await.unwrap();
    assert_eq!((number, jobs.buried().len()), (7, 1));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_slow_acks() {
    let stop = async |_: u32, context: Context| {
        context.stop_consumer();
        Ok::<_, HandlerError>(())
    };
    let source = Arc::new(FaultySource(jobs_with(&["2"]), Fault::IsSlow));
    assert_eq!(QueueConsumer::new(source, stop).start().unwrap().wait().await.stats.acked, 1);
}

#[tokio::test(start_paused = true)]
async fn the_first_renewal_reports_a_lease_without_extend() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let slow = async |_: u32, context: Context| {
        context.clock().sleep(Duration::from_secs(15)).await;
        context.stop_consumer();
        Ok::<_, HandlerError>(())
    };
    let source = Arc::new(FaultySource(jobs_with(&["2", "4"]), Fault::DeclaresLease));
    assert_eq!(QueueConsumer::new(source.clone(), slow).start().unwrap().wait().await.stats.acked, 1);
    assert_eq!(logs.count("`MessageSource::extend`"), 1, "{}", logs.text());

    let delivery = source.deliveries().try_next().await.unwrap().unwrap();
    assert_eq!(delivery.extend().await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn retries_that_never_raise_the_attempt_get_one_warning() {
    for fault in [Fault::KeepsAttempt, Fault::KeepsOnlyBody] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let _consumer =
            QueueConsumer::new(Arc::new(FaultySource(jobs_with(&["1"]), fault)), fail_odd).start().unwrap();
        SystemClock.sleep(Duration::from_secs(60)).await;
        assert_eq!(logs.count("`Message::with_attempt`"), 1, "{}", logs.text());
    }
}

#[test]
fn a_receipt_keeps_a_token_of_each_type() {
    let receipt = Receipt::new().with_token(7_u64).with_token("wrapper");
    assert_eq!(receipt.token::<&str>().unwrap(), &"wrapper");
    let error = receipt.token::<u32>().unwrap_err();
    assert!(error.kind() == ErrorKind::Stale && error.to_string().contains("`u32`"), "{error}");
    assert_eq!(receipt.into_token::<u64>().unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn the_conformance_suite_finds_and_explains_each_fault() {
    const POSTPONED: &str = "a_postponed_message_returns_after_its_delay_as_the_same_attempt";
    const DEAD: &str = "a_dead_letter_has_its_message_and_its_cause";
    for (fault, case, rule, finding) in [
        (Fault::DeletesPostponed, POSTPONED, "`Nack::RequeueAfter`", "receiving timed out"),
        (Fault::CountsPostponed, POSTPONED, "unchanged", "the attempt has changed"),
        (Fault::IgnoresDelays, POSTPONED, "`Nack::delay`", "early"),
        (Fault::IgnoresDelays, "a_delayed_retry_returns_after_its_delay", "`Nack::delay`", "early"),
        (Fault::KeepsAttempt, "a_retry_is_the_next_attempt", "`Message::with_attempt`", "wrong attempt"),
        (Fault::KeepsOnlyBody, "id_and_properties_arrive", "restore the id", "wrong message"),
        (
            Fault::DeletesRequeued,
            "a_requeued_message_returns_as_the_same_attempt",
            "`Nack::RequeueNow`",
            "timed out",
        ),
        (Fault::DeletesDeadLetters, DEAD, "must store", "0 dead letters"),
        (Fault::ForgetsCause, DEAD, "`DeadLetter::write_to`", "record"),
        (Fault::IgnoresAcks, "an_acked_message_never_returns", "`ack` must delete", "wrong message"),
        (Fault::HidesErrors, "a_delivery_that_arrived_again_is_stale", "`Stale`", "succeeded"),
        (Fault::DeletesAtReceive, "a_lost_connection_loses_no_message", "until it is settled", "timed out"),
        (Fault::DeclaresLease, "extending_a_lease_keeps_the_message", "`extend`", "`MessageSource::extend`"),
    ] {
        let run = FAULT.scope(fault, windlass::conformance::run::<FaultySource>(case));
        let Err(panic) = AssertUnwindSafe(run).catch_unwind().await else { panic!("{fault:?} has passed") };
        let text = panic.downcast::<String>().unwrap();
        let (explanation, found) = text.split_once("The finding:").unwrap();
        assert!(explanation.contains(rule) && found.contains(finding), "{fault:?}: {text}");
    }
}
