//! Messages that wait for their keys, and a second consumer that could handle them.

use std::sync::Arc;

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::engine::Engine;
use windlass::{ConsumerHandle, Context, HandlerError, Message, MessageSource, QueueConsumer};

use crate::bench::{Bench, bench, secs};
use crate::overtaking::Overtaking;
use crate::support::sized;

/// Starts a consumer with `turns` for each of 3 tenants, whose handler takes 1 s.
fn start(bench: &Bench, source: Arc<dyn MessageSource>, turns: usize) -> ConsumerHandle {
    let handler = async |_: Bytes, context: Context| {
        context.clock().sleep(secs(1)).await;
        Ok::<_, HandlerError>(())
    };
    let tenant = |message: &Message| Some((message.id()[2..].parse::<u32>().ok()? % 3).to_string());
    let consumer =
        QueueConsumer::with_codec(source, Raw, handler).max_concurrent(16).max_per_key(turns, tenant);
    consumer.on_event(bench.journal.recorder()).start().unwrap()
}

#[tokio::test]
async fn a_second_consumer_gets_its_share_within_30_s() {
    for &head_start in sized(&[14, 16][..], &[1, 14, 16, 40]) {
        let bench = bench(1_500);
        let first = start(&bench, bench.queue.source(), 2);
        bench.clock.advance(secs(head_start)).await;
        let second = start(&bench, bench.queue.source(), 2);
        bench.clock.advance(secs(30)).await;
        let before = [&first, &second].map(|consumer| consumer.stats().acked);
        bench.clock.advance(secs(30)).await;
        assert!(before[1] >= 30, "{before:?}");
        // Each can handle 6 a second.
        let since = [first.stats().acked - before[0], second.stats().acked - before[1]];
        assert!(since.iter().all(|acked| *acked >= 150), "{since:?}");
        bench.clock.advance(secs(100)).await;
        assert_eq!((bench.queue.acked(), bench.journal.calls().len()), (1_500, 1_500));
    }
}

#[tokio::test]
async fn a_consumer_that_is_alone_keeps_its_rate_and_the_attempts() {
    let bench = bench(600);
    let counting = Overtaking::new(bench.queue.driver(), bench.clock.clone(), true);
    let consumer = start(&bench, Arc::new(Engine::new(counting, Arc::new(bench.clock.clone()))), 2);
    bench.clock.advance(secs(100)).await;
    assert_eq!(bench.queue.acked(), 600);
    assert!((1..=7).contains(&consumer.stats().requeued), "{:?}", consumer.stats());
    assert!(bench.journal.events().iter().all(|event| event.message.attempt() == 1));
}

#[tokio::test]
async fn messages_that_must_keep_their_order_are_not_offered() {
    let bench = bench(300);
    let consumer = start(&bench, bench.queue.source(), 1);
    bench.clock.advance(secs(100)).await;
    assert_eq!((bench.queue.acked(), consumer.stats().requeued), (300, 0));
}
