//! Waiting, always with a limit. A test that passes never reaches it.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock, SystemClock, within};
use windlass::source::Delivery;
use windlass::{Broker, MessageSource};

/// The limit, long enough for a busy machine.
pub const LIMIT: Duration = Duration::from_secs(180);

/// Waits for `work`. Panics with `what` after [`LIMIT`].
pub async fn bounded<F: Future>(what: &str, work: F) -> F::Output {
    within(&SystemClock, LIMIT, work).await.unwrap_or_else(|| panic!("not within {LIMIT:?}: {what}"))
}

/// Receives a message. Panics after [`LIMIT`].
pub async fn receive(source: &Arc<dyn MessageSource>) -> Delivery {
    bounded("receive a message", source.receive()).await.unwrap()
}

/// Waits until `condition` returns true. Panics with `what` after [`LIMIT`].
pub async fn until<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    until_some(what, || condition().map(|is_true| is_true.then_some(()))).await;
}

/// Waits until `ask` returns a value. Panics with `what` after [`LIMIT`].
pub async fn until_some<T, F: Future<Output = Option<T>>>(what: &str, ask: impl FnMut() -> F) -> T {
    until_at_most(LIMIT, ask).await.unwrap_or_else(|| panic!("not within {LIMIT:?}: {what}"))
}

/// Waits until `ask` returns a value. Returns `None` after `limit`.
pub async fn until_at_most<T, F: Future<Output = Option<T>>>(
    limit: Duration,
    mut ask: impl FnMut() -> F,
) -> Option<T> {
    let start = SystemClock.now();
    let answer = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            // A question can cost a process or a connection, so a long wait asks less often.
            let pause = (SystemClock.now() - start) / 20;
            SystemClock.sleep(pause.clamp(Duration::from_millis(20), Duration::from_millis(250))).await;
        }
    };
    within(&SystemClock, limit, answer).await
}

/// Returns true if the broker counts no ready, delayed or in-flight message in the queue.
pub async fn is_empty(broker: &Broker, queue: &str) -> bool {
    let Ok(stats) = broker.stats(queue).await else { return false };
    stats.ready + stats.delayed.unwrap_or(0) + stats.in_flight.unwrap_or(0) == 0
}

/// Advances the clock of a test until `work` is done. Panics after an hour of its time.
pub async fn drive<R: Send + 'static>(
    clock: &ControlledClock,
    work: impl Future<Output = R> + Send + 'static,
) -> R {
    let (work, end) = (tokio::spawn(work), clock.now() + Duration::from_secs(3_600));
    while !work.is_finished() {
        assert!(clock.now() < end, "not done after an hour");
        clock.advance(Duration::from_millis(50)).await;
    }
    work.await.unwrap()
}
