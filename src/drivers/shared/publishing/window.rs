//! Limits the number of unconfirmed publishes, and applies their timeout. For drivers that pipeline single messages.
//!
//! A publish first takes a [`Place`] in the window, which bounds the load on the broker. It then passes the [`Gate`], which
//! holds it back while there is no connection, and is sent. Both steps keep the order in which the publishes have started.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::lazy;
use futures::{pending, poll};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};

use super::gate::{Arrival, Gate, Route};
use super::outcome::{after_sending, not_answered, until};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The messages that are being published.
///
/// The timeout of a waiting message starts again with each confirmation. So a burst does not exceed it, and all
/// messages fail in time if the broker is silent.
pub(crate) struct Window {
    size: u32,
    places: Arc<Places>,
    gate: Gate,
    confirmed_at: Mutex<Instant>,
}

impl Window {
    pub(crate) fn new(size: u32) -> Self {
        Self {
            size,
            places: Places::new(size),
            gate: Gate::default(),
            confirmed_at: Mutex::new(SystemClock.now()),
        }
    }

    /// Returns true if no message has a place.
    #[cfg(any(feature = "amqp10", feature = "kafka", feature = "rabbitmq"))]
    pub(crate) fn is_empty(&self) -> bool {
        self.places.available() == self.size as usize
    }

    /// Returns true if the next message must wait.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_full(&self) -> bool {
        self.places.available() == 0
    }

    /// Returns true if nothing was confirmed for this time.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_silent(&self, time: Duration) -> bool {
        after(*self.confirmed_at.lock(), time) <= SystemClock.now()
    }

    /// Publishes a message that needs `weight` places.
    ///
    /// `prepare` connects, and must not send the message. It is [repeated](Gate::pass) during an outage. `send` sends the
    /// message once, and waits for the broker. Its errors `Disconnected`, `Timeout` and `Other` become `Unconfirmed`. All
    /// others must mean that nothing was stored.
    pub(crate) async fn publish<P, C: Future<Output = Result<P>>, F: Future<Output = Result<()>>>(
        &self,
        limit: Duration,
        weight: u32,
        route: Route<'_>,
        prepare: impl Fn() -> C,
        send: impl FnOnce(P, Arc<Place>) -> F,
    ) -> Result<()> {
        let weight = weight.clamp(1, self.size);
        let arrival = self.gate.arrive();
        let (place, end) = match self.places.try_take(weight) {
            Some(place) => (place, after(arrival.time, limit)),
            None => self.enter(arrival, limit, weight).await?,
        };
        let (prepared, turn) = self.gate.pass(arrival, end, route, prepare).await?;
        // A driver keeps its clone if the message still burdens the broker after the caller has given up.
        let place = Arc::new(place);
        let sent = turn.send(until(end, pin!(send(prepared, Arc::clone(&place))))).await;
        sent.ok_or_else(not_answered)?.map_err(after_sending)?;
        *self.confirmed_at.lock() = SystemClock.now();
        Ok(())
    }

    /// Waits for a place. Returns it with the end of the timeout.
    async fn enter(&self, arrival: Arrival, limit: Duration, weight: u32) -> Result<(Place, Instant)> {
        let started = arrival.time;
        let end = || after(started.max(*self.confirmed_at.lock()), limit);
        let mut entering = pin!(self.places.take(weight));
        loop {
            match until(end(), entering.as_mut()).await {
                _ if end() <= SystemClock.now() => return Err(self.gate.timed_out(arrival)),
                Some(place) => return Ok((place.map_err(|_| self.gate.timed_out(arrival))?, end())),
                None => {}
            }
        }
    }
}

struct Places {
    free: Semaphore,
    /// The number of messages in [`take`](Self::take), including those that have a place and have not resumed yet.
    waiters: AtomicUsize,
    /// Held while messages are woken. The semaphore wakes them outside of its own lock, so two threads could mix them up.
    waking: Mutex<()>,
}

impl Places {
    fn new(count: u32) -> Arc<Self> {
        Arc::new(Self {
            free: Semaphore::new(count as usize),
            waiters: AtomicUsize::new(0),
            waking: Mutex::new(()),
        })
    }

    #[cfg(any(feature = "amqp10", feature = "kafka", feature = "rabbitmq"))]
    fn available(&self) -> usize {
        self.free.available_permits()
    }

    /// Takes `weight` places, if they are free and no earlier message would be overtaken.
    fn try_take(self: &Arc<Self>, weight: u32) -> Option<Place> {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            return None;
        }
        self.free.try_acquire_many(weight).ok().map(|permit| self.occupy(permit))
    }

    /// Waits for `weight` places. Always yields, so that the messages that were woken earlier resume first.
    async fn take(self: &Arc<Self>, weight: u32) -> Result<Place, AcquireError> {
        let _waiter = Waiter::new(&self.waiters);
        let mut acquiring = pin!(self.free.acquire_many(weight));
        match poll!(acquiring.as_mut()) {
            Poll::Ready(permit) => {
                let place = self.occupy(permit?);
                self.yield_in_order().await;
                Ok(place)
            }
            Poll::Pending => {
                // The semaphore has the waker. A second poll could find places that another thread has just freed.
                pending!();
                Ok(self.occupy(acquiring.await?))
            }
        }
    }

    /// Wakes the caller at once, and yields. tokio's `yield_now` wakes it later, and in another order.
    async fn yield_in_order(&self) {
        lazy(|context| {
            let _waking = self.lock_waking();
            context.waker().wake_by_ref();
        })
        .await;
        pending!();
    }

    fn occupy(self: &Arc<Self>, permit: SemaphorePermit<'_>) -> Place {
        let weight = permit.num_permits();
        permit.forget();
        Place { places: Arc::clone(self), weight }
    }

    fn lock_waking(&self) -> MutexGuard<'_, ()> {
        self.waking.lock()
    }
}

/// The room that a message has in a [`Window`]. Dropping it lets the next messages in.
pub(crate) struct Place {
    places: Arc<Places>,
    weight: usize,
}

impl Drop for Place {
    fn drop(&mut self) {
        let _waking = self.places.lock_waking();
        self.places.free.add_permits(self.weight);
    }
}

/// Counts a message until it resumes, or its caller gives up.
struct Waiter<'a>(&'a AtomicUsize);

impl<'a> Waiter<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    use futures::future::join_all;
    use futures::stream::{self, FuturesOrdered};
    use futures::{FutureExt, StreamExt};
    use tokio::sync::Semaphore;
    use tokio::task::{unconstrained, yield_now};

    use super::{Clock, Route, SystemClock, Window};
    use crate::drivers::shared::publishing::gate::OnOutage;
    use crate::error::{Error, ErrorKind};

    const LIMIT: Duration = Duration::from_secs(5);
    const ROUTE: Route<'_> = Route { line: "", is_connected: &|| true, on_outage: OnOutage::Wait };

    /// Publishes three messages at once to a broker that takes this long for each.
    async fn burst(seconds: u64) -> Vec<Option<ErrorKind>> {
        let window = Window::new(1);
        let send = |(), _| SystemClock.sleep(Duration::from_secs(seconds)).map(Ok);
        let results =
            join_all([(); 3].map(|()| window.publish(LIMIT, 1, ROUTE, || ready(Ok(())), send))).await;
        results.into_iter().map(|result| result.err().map(|error| error.kind())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_fails_only_if_the_broker_is_silent() {
        assert_eq!(burst(4).await, [None; 3]);
        let expected = [ErrorKind::Unconfirmed, ErrorKind::Disconnected, ErrorKind::Disconnected];
        assert_eq!(burst(6).await, expected.map(Some));
    }

    /// Publishes numbers, and records the order in which they are sent.
    struct Recorder {
        window: Arc<Window>,
        sent: Mutex<Vec<u32>>,
    }

    impl Recorder {
        fn new(window: Arc<Window>) -> Self {
            Self { window, sent: Mutex::default() }
        }

        async fn publish(&self, number: u32, weight: u32, confirmation: impl Future) {
            let published = self.window.publish(
                LIMIT * 100,
                weight,
                ROUTE,
                || ready(Ok(())),
                |(), _| {
                    self.sent.lock().unwrap().push(number);
                    confirmation.map(|_| Ok(()))
                },
            );
            unconstrained(published).await.unwrap();
        }

        fn assert_in_order(&self, count: usize) {
            let sent = self.sent.lock().unwrap();
            assert_eq!(sent.len(), count);
            assert_eq!(sent.windows(3).find(|numbers| !numbers.is_sorted()), None);
        }
    }

    /// These are the numbers of a RabbitMQ queue that moves to the bulk connection.
    #[tokio::test]
    async fn a_new_message_does_not_overtake_those_that_have_just_got_their_places() {
        let recorder = Recorder::new(Arc::new(Window::new(1_600)));
        let confirmations = Semaphore::new(0);
        let mut publishes = FuturesOrdered::new();
        publishes.push_back(recorder.publish(289, 1_600, confirmations.acquire()));
        publishes.extend((290..1_888).map(|number| recorder.publish(number, 1, confirmations.acquire())));
        assert!(publishes.next().now_or_never().is_none());

        confirmations.add_permits(1);
        publishes.push_back(recorder.publish(1_888, 1, confirmations.acquire()));
        publishes.count().await;
        recorder.assert_in_order(1_600);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 3)]
    async fn tasks_that_share_a_window_each_keep_their_order() {
        let window = Arc::new(Window::new(64));
        let tasks = [(); 3].map(|()| {
            let recorder = Recorder::new(Arc::clone(&window));
            tokio::spawn(async move {
                let publishes = stream::iter(0..10_000).map(|number| {
                    let weight = if number % 50 == 0 { 40 } else { 1 };
                    recorder.publish(number, weight, yield_now())
                });
                publishes.buffered(32).count().await;
                recorder
            })
        });
        for task in tasks {
            task.await.unwrap().assert_in_order(10_000);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_publish_that_is_not_polled_holds_only_its_own_place() {
        let recorder = Recorder::new(Arc::new(Window::new(2)));
        let mut first = Box::pin(recorder.publish(1, 2, yield_now()));
        let mut neglected = Box::pin(recorder.publish(2, 1, ready(())));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(neglected.as_mut().now_or_never().is_none());
        first.await;
        recorder.publish(3, 1, ready(())).await;
        assert_eq!(*recorder.sent.lock().unwrap(), [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn more_publishes_than_places_wait_for_an_outage_in_their_order() {
        let (window, sent) = (&Window::new(8), &Mutex::new(Vec::new()));
        let back_at = SystemClock.now() + Duration::from_secs(3);
        let prepare = || {
            let is_back = back_at <= SystemClock.now();
            ready(if is_back { Ok(()) } else { Err(Error::new(ErrorKind::Disconnected, "connect")) })
        };
        let publishes = (0..100).map(|number| {
            unconstrained(window.publish(LIMIT, 1, ROUTE, prepare, move |(), _| {
                sent.lock().unwrap().push(number);
                SystemClock.sleep(Duration::from_secs(1)).map(Ok)
            }))
        });
        assert!(join_all(publishes).await.iter().all(Result::is_ok));
        assert_eq!(*sent.lock().unwrap(), Vec::from_iter(0..100));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_connection_leaves_the_outcome_unknown_only_after_sending() {
        let (window, lost) = (Window::new(1), || ready(Err(Error::new(ErrorKind::Disconnected, "test"))));
        let before = window.publish(LIMIT, 1, ROUTE, lost, |(), _| lost()).await.unwrap_err();
        let after = window.publish(LIMIT, 1, ROUTE, || ready(Ok(())), |(), _| lost()).await.unwrap_err();
        assert_eq!((before.kind(), after.kind()), (ErrorKind::Disconnected, ErrorKind::Unconfirmed));
    }
}
