//! A loop that settles each delivery from a `Result`.

use futures::TryStreamExt;
use windlass::HandlerError;
use windlass::consumer::RetryPolicy;
use windlass::source::DeadLetter;

use crate::bench::{bench, secs};

#[tokio::test]
async fn each_result_has_the_effect_that_it_has_in_a_consumer() {
    let bench = bench(4);
    let mut deliveries = bench.queue.source().deliveries();
    let _task = tokio::spawn(async move {
        while let Some(delivery) = deliveries.try_next().await.unwrap() {
            let result = match delivery.message().id() {
                "m-0" => Err(anyhow::anyhow!("down")),
                "m-1" => Err(anyhow::Error::from(HandlerError::terminal("declined")).context("charge")),
                "m-2" => Err(HandlerError::BackpressureReject.into()),
                _ => Ok(()),
            };
            delivery.settle(result, &RetryPolicy::delays([secs(2), secs(3)])).await.unwrap();
        }
    });
    let causes = || {
        Vec::from_iter(
            bench
                .queue
                .dead_letters()
                .iter()
                .map(|letter| DeadLetter::of(letter).unwrap().cause.code().to_owned()),
        )
    };
    bench.clock.advance(secs(4)).await;
    assert_eq!((bench.queue.acked(), causes()), (1, vec!["terminal".to_owned()]));
    bench.clock.advance(secs(1)).await;
    assert_eq!(causes(), ["terminal", "retry_exhausted:3"]);
    assert_eq!(bench.queue.stats().delayed, Some(1));
}
