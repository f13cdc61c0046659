//! Messages that wait for their keys, and a second consumer that could handle them.

use bytes::Bytes;
use windlass::codec::Raw;
use windlass::{ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use crate::bench::{Bench, bench, secs};

/// Starts a consumer with 2 turns for each of 3 tenants, whose handler takes 1 s.
fn start(bench: &Bench, max_prefetch: usize) -> ConsumerHandle {
    let handler = async |_: Bytes, context: Context| {
        context.clock().sleep(secs(1)).await;
        Ok::<_, HandlerError>(())
    };
    let tenant = |message: &Message| Some((message.id()[2..].parse::<u32>().ok()? % 3).to_string());
    let consumer = QueueConsumer::with_codec(bench.queue.source(), Raw, handler)
        .max_concurrent(16)
        .max_per_key(2, tenant);
    consumer.max_prefetch(max_prefetch).on_event(bench.journal.recorder()).start().unwrap()
}

#[tokio::test]
async fn a_second_consumer_gets_the_messages_beyond_the_prefetch_of_the_first() {
    let bench = bench(1_500);
    let first = start(&bench, 100);
    bench.clock.advance(secs(10)).await;
    let second = start(&bench, 100);
    // Each can handle 6 a second.
    bench.clock.advance(secs(130)).await;
    assert_eq!((bench.queue.acked(), bench.journal.calls().len()), (1_500, 1_500));
    assert!(second.stats().acked >= 600 && first.stats().requeued == 0, "{:?}", second.stats());
}

#[tokio::test]
async fn waiting_messages_finish_in_their_consumer_or_in_the_one_that_outlives_it() {
    for stops in [false, true] {
        let bench = bench(300);
        let first = start(&bench, 2_000);
        bench.clock.advance(secs(10)).await;
        let second = start(&bench, 2_000);
        if stops {
            tokio::join!(first.stop(), bench.clock.advance(secs(1)));
        }
        bench.clock.advance(secs(45)).await;
        assert_eq!((bench.queue.acked(), bench.journal.calls().len()), (300, 300));
        assert_eq!(second.stats().acked > 0, stops);
        assert!(bench.journal.events().iter().all(|event| event.message.attempt() == 1));
    }
}
