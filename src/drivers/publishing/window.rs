//! Limits the number of unconfirmed messages and the time for publishing.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::outcome::{after_sending, not_answered, not_sent, until};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// A place in a [`Window`]. Dropping it lets the next message in.
pub(crate) type Place = OwnedSemaphorePermit;

/// The messages that are being published.
///
/// The time limit of a waiting message starts again with each confirmation. So a burst does not exceed it, and all
/// messages fail in time if the broker is silent.
pub(crate) struct Window {
    size: u32,
    places: Arc<Semaphore>,
    confirmed_at: Mutex<Instant>,
}

impl Window {
    pub(crate) fn new(size: u32) -> Self {
        Self {
            size,
            places: Arc::new(Semaphore::new(size as usize)),
            confirmed_at: Mutex::new(SystemClock.now()),
        }
    }

    /// Returns true if no message has a place.
    #[cfg(any(feature = "kafka", feature = "rabbitmq"))]
    pub(crate) fn is_empty(&self) -> bool {
        self.places.available_permits() == self.size as usize
    }

    /// Returns true if the next message must wait.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_full(&self) -> bool {
        self.places.available_permits() == 0
    }

    /// Returns true if nothing was confirmed for this time.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn is_silent(&self, time: Duration) -> bool {
        after(*self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner), time) <= SystemClock.now()
    }

    /// Publishes a message that needs `weight` places.
    ///
    /// `prepare` connects, and must not send the message. `send` sends it and waits for the broker. Its errors
    /// `Disconnected`, `Timeout` and `Other` become `Unconfirmed`. All others must mean that nothing was stored.
    pub(crate) async fn publish<P, F: Future<Output = Result<()>>>(
        &self,
        limit: Duration,
        weight: u32,
        prepare: impl Future<Output = Result<P>>,
        send: impl FnOnce(P, Arc<Place>) -> F,
    ) -> Result<()> {
        let weight = weight.clamp(1, self.size);
        // This overtakes no message, because a place that becomes free goes to those that wait.
        let (place, end) = match Arc::clone(&self.places).try_acquire_many_owned(weight) {
            Ok(place) => (place, after(SystemClock.now(), limit)),
            Err(_) => self.enter(limit, weight).await?,
        };
        let prepared = until(end, pin!(prepare)).await.ok_or_else(not_sent)??;
        // A driver keeps its clone if the message still burdens the broker after the caller has given up.
        let place = Arc::new(place);
        let sent = until(end, pin!(send(prepared, Arc::clone(&place)))).await;
        sent.ok_or_else(not_answered)?.map_err(after_sending)?;
        *self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner) = SystemClock.now();
        Ok(())
    }

    /// Waits for a place. Returns it with the end of the time limit.
    async fn enter(&self, limit: Duration, weight: u32) -> Result<(Place, Instant)> {
        let started = SystemClock.now();
        let end =
            || after(started.max(*self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner)), limit);
        let mut entering = pin!(Arc::clone(&self.places).acquire_many_owned(weight));
        loop {
            match until(end(), entering.as_mut()).await {
                _ if end() <= SystemClock.now() => return Err(not_sent()),
                Some(place) => return Ok((place.map_err(|_| not_sent())?, end())),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::Duration;

    use futures::FutureExt;
    use futures::future::join_all;

    use super::{Clock, SystemClock, Window};
    use crate::error::{Error, ErrorKind};

    const LIMIT: Duration = Duration::from_secs(5);

    /// Publishes three messages at once to a broker that takes this long for each.
    async fn burst(seconds: u64) -> Vec<Option<ErrorKind>> {
        let window = Window::new(1);
        let send = |(), _| SystemClock.sleep(Duration::from_secs(seconds)).map(Ok);
        let results = join_all([(); 3].map(|()| window.publish(LIMIT, 1, ready(Ok(())), send))).await;
        results.into_iter().map(|result| result.err().map(|error| error.kind())).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_fails_only_if_the_broker_is_silent() {
        assert_eq!(burst(4).await, [None; 3]);
        let expected = [ErrorKind::Unconfirmed, ErrorKind::Disconnected, ErrorKind::Disconnected];
        assert_eq!(burst(6).await, expected.map(Some));
    }

    #[tokio::test]
    async fn a_lost_connection_leaves_the_outcome_unknown_only_after_sending() {
        let (window, lost) = (Window::new(1), || ready(Err(Error::new(ErrorKind::Disconnected, "test"))));
        let before = window.publish(LIMIT, 1, lost(), |(), _| lost()).await.unwrap_err();
        let after = window.publish(LIMIT, 1, ready(Ok(())), |(), _| lost()).await.unwrap_err();
        assert_eq!((before.kind(), after.kind()), (ErrorKind::Disconnected, ErrorKind::Unconfirmed));
    }
}
