//! The stream of deliveries: leases and payloads.

use futures::{FutureExt, StreamExt, TryStreamExt};

use crate::bench::{bench, secs};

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
    source.close().await.unwrap();
    bench.clock.until_idle().await;
    assert_eq!((bench.queue.stats().ready, bench.clock.sleepers()), (1, 0));
}

#[cfg(feature = "json")]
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
