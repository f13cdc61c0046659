//! The stream of deliveries: leases, payloads, and messages that the loop does not finish.

use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio::sync::watch;
use windlass::clock::Clock;
use windlass::source::{DeadLetter, Nack};

use crate::bench::{Bench, bench, secs};
use crate::support::{Logs, log_to};

#[tokio::test]
async fn a_loop_that_collects_messages_keeps_their_leases() {
    let bench = bench(40);
    bench.queue.set_lease(secs(30));
    let collecting = tokio::spawn(bench.queue.source().deliveries().take(100).try_collect::<Vec<_>>());
    bench.clock.advance(secs(600)).await;
    assert!(!collecting.is_finished(), "messages arrived twice");

    bench.publish(40, 60);
    for (number, delivery) in collecting.await.unwrap().unwrap().into_iter().enumerate() {
        assert_eq!(delivery.message().id(), format!("m-{number}"));
        delivery.ack().await.unwrap();
    }
    assert_eq!(bench.queue.acked(), 100);
}

#[tokio::test]
async fn a_dropped_delivery_is_requeued_and_not_renewed() {
    let bench = bench(1);
    bench.queue.set_lease(secs(30));
    let source = bench.queue.source();
    drop(source.clone().deliveries().next().now_or_never().unwrap());
    // Closing would return the message, too.
    bench.clock.until_idle().await;
    let history = bench.queue.history().to_string();
    assert!(history.starts_with("m-0 attempt 1: requeue ("), "{history}");
    source.close().await.unwrap();
    bench.clock.until_idle().await;
    assert_eq!((bench.queue.stats().ready, bench.clock.sleepers()), (1, 0));
}

#[tokio::test]
async fn invalid_payloads_are_dead_lettered_and_the_stream_goes_on() {
    const NUMBERS: windlass::Queue<u32> = windlass::Queue::new("work");
    let bench = bench(0);
    for mut numbers in [bench.queue.source().payloads(), bench.queue.source().payloads_with_codec(NUMBERS)] {
        ["seven", "7", "-1", "8"].into_iter().for_each(|body| bench.queue.publish(body));
        for expected in [7, 8] {
            let (number, delivery) = numbers.try_next().await.unwrap().unwrap();
            assert_eq!(number, expected);
            delivery.ack().await.unwrap();
        }
        drop(numbers);
        bench.clock.until_idle().await;
    }
    let letters = bench.queue.dead_letters();
    let causes = letters.iter().map(|letter| windlass::source::DeadLetter::of(letter).unwrap().cause);
    assert_eq!(causes.filter(|cause| cause.code() == "validation:input").count(), 4);
    assert_eq!(bench.queue.acked(), 4);
}

/// Runs a loop for 4 minutes that drops each delivery, or sends this nack. Returns the second of each delivery.
async fn times_of_deliveries(bench: &Bench, nack: Option<Nack>) -> Vec<u64> {
    let (times, seen) = watch::channel(Vec::new());
    let (clock, start) = (bench.clock.clone(), bench.clock.now());
    let mut deliveries = bench.queue.source().deliveries().take(100);
    let task = tokio::spawn(async move {
        while let Some(delivery) = deliveries.try_next().await.unwrap() {
            times.send_modify(|times| times.push((clock.now() - start).as_secs()));
            if let Some(nack) = &nack {
                delivery.nack(nack.clone()).await.unwrap();
            }
        }
    });
    bench.clock.advance(secs(240)).await;
    task.abort();
    seen.borrow().clone()
}

#[tokio::test]
async fn a_message_that_is_dropped_again_and_again_waits_longer_each_time() {
    let (bench, logs) = (bench(1), Logs::default());
    let _guard = log_to(logs.clone());
    assert_eq!(times_of_deliveries(&bench, None).await, [0, 0, 30, 90, 210]);
    assert_eq!(logs.count("WARN message=a message is being postponed"), 4, "{}", logs.text());
}

#[tokio::test]
async fn endless_nacks_without_a_delay_get_a_warning_and_slow_down() {
    let at_once =
        [Nack::requeue_now("down"), Nack::retry_after(secs(0), "down"), Nack::requeue_after(secs(0), "down")];
    for (nack, is_requeued) in
        at_once.map(|nack| (nack, true)).into_iter().chain([(Nack::retry("down"), false)])
    {
        let (bench, logs) = (bench(1), Logs::default());
        let _guard = log_to(logs.clone());
        let times = times_of_deliveries(&bench, Some(nack)).await;
        assert!(times[10] == 0 && times.partition_point(|second| *second < 10) < 30, "{times:?}");
        let warnings = logs.count("WARN");
        assert!((1..=5).contains(&warnings), "{}", logs.text());
        assert_eq!(logs.count("the delivery stream is stalled"), usize::from(is_requeued), "{}", logs.text());
    }
}

#[tokio::test]
async fn a_message_that_kills_the_loop_is_dead_lettered_and_takes_no_other_with_it() {
    let bench = bench(6);
    for _ in 0..30 {
        let (queue, deliveries) = (bench.queue.clone(), bench.queue.source().deliveries());
        // Each delivery takes a second, and `m-0` ends the process meanwhile.
        let clock = bench.clock.clone();
        let process = tokio::spawn(async move {
            let work = async |delivery: windlass::deliveries::StreamDelivery| {
                if delivery.message().id() == "m-0" {
                    clock.sleep(secs(1) / 2).await;
                    queue.cut_connections();
                    return delivery
                        .ack()
                        .await
                        .and(Err(windlass::Error::new(windlass::ErrorKind::Other, "crash")));
                }
                clock.sleep(secs(1)).await;
                delivery.ack().await
            };
            deliveries.try_for_each_concurrent(6, work).await
        });
        bench.clock.advance(secs(10)).await;
        process.abort();
    }
    let letters = bench.queue.dead_letters();
    assert_eq!(
        (bench.queue.acked(), Vec::from_iter(letters.iter().map(|letter| letter.id()))),
        (5, vec!["m-0"])
    );
    assert_eq!(DeadLetter::of(&letters[0]).unwrap().cause.code(), "too_many_deliveries");
}

#[test]
fn a_runtime_that_ends_before_its_source_is_closed_logs_the_fix() {
    let (bench, logs) = (bench(1), Logs::default());
    let _guard = log_to(logs.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let _unsettled = runtime.block_on(async { bench.queue.source().receive().await.unwrap() });
    drop(runtime);
    assert_eq!(logs.count("await `close`"), 1, "{}", logs.text());
}
