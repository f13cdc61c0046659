//! Opens a connection when it is needed, and again after it was lost.

use std::mem::replace;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::dialer::Dialer;
use crate::error::{Error, ErrorKind, Result};

/// An open connection of a client library. Dropping it must close it.
pub(crate) trait Link: Send + Sync + 'static {
    /// Returns false if the next call needs a new connection. Must not block.
    fn is_usable(&self) -> bool;
}

/// The result of an attempt to connect, once it has one.
type Outcome<L> = watch::Receiver<Option<Result<Arc<L>>>>;

/// A connection that is replaced when it is no longer usable.
///
/// All callers share one attempt. It runs in a task, so it ends even if each caller gives up earlier.
pub(crate) struct Reconnecting<L> {
    dialer: Arc<Dialer>,
    connect: Box<dyn Fn() -> BoxFuture<'static, Result<L>> + Send + Sync>,
    state: Mutex<State<L>>,
}

/// `Attempted` covers an attempt that is running, has failed, or has produced a link; `outcome` tells which. The next
/// `get` replaces it unless it is running or its link is usable. `release` returns to `Unused`, and `Closed` is final.
enum State<L> {
    Unused,
    Attempted { outcome: Outcome<L>, _task: AbortOnDropHandle<()> },
    Closed,
}

impl<L: Link> State<L> {
    fn usable(&self) -> Option<Arc<L>> {
        let Self::Attempted { outcome, .. } = self else { return None };
        outcome.borrow().as_ref()?.as_ref().ok().filter(|link| link.is_usable()).cloned()
    }
}

impl<L: Link> Reconnecting<L> {
    /// Creates a connection that is not open yet. `connect` must have a timeout.
    pub(crate) fn new<F: Future<Output = Result<L>> + Send + 'static>(
        dialer: &Arc<Dialer>,
        connect: impl Fn() -> F + Send + Sync + 'static,
    ) -> Self {
        let state = Mutex::new(State::Unused);
        Self { dialer: Arc::clone(dialer), connect: Box::new(move || Box::pin(connect())), state }
    }

    fn lock(&self) -> MutexGuard<'_, State<L>> {
        self.state.lock()
    }

    /// Returns the connection if it is usable.
    pub(crate) fn current(&self) -> Option<Arc<L>> {
        self.lock().usable()
    }

    /// Returns the connection. Connects first if necessary. Cancel safe.
    pub(crate) async fn get(&self) -> Result<Arc<L>> {
        match self.current() {
            Some(link) => Ok(link),
            // Boxed, because each publish would otherwise have room for it.
            None => Box::pin(self.await_attempt()).await,
        }
    }

    async fn await_attempt(&self) -> Result<Arc<L>> {
        let mut outcome = self.attempt()?;
        let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        match ended {
            Some(result) => result.map_err(|error| self.dialer.reconsider(error)),
            None if matches!(*self.lock(), State::Closed) => Err(Error::new(ErrorKind::Closed, "connect")),
            None => Err(Error::new(ErrorKind::Other, "connect")
                .with_message("the background task that connects to the broker panicked or was cancelled")),
        }
    }

    /// Joins the current attempt, or starts another one.
    fn attempt(&self) -> Result<Outcome<L>> {
        let mut state = self.lock();
        // `has_changed` fails once the sender is gone, so a task that has panicked or was cancelled does not count.
        let is_running = |outcome: &Outcome<L>| outcome.has_changed().is_ok() && outcome.borrow().is_none();
        match &*state {
            State::Closed => Err(Error::new(ErrorKind::Closed, "connect")),
            State::Attempted { outcome, .. } if is_running(outcome) || state.usable().is_some() => {
                Ok(outcome.clone())
            }
            _ => {
                let ((result, outcome), connecting) = (watch::channel(None), (self.connect)());
                let task = tokio::spawn(async move {
                    result.send_replace(Some(connecting.await.map(Arc::new)));
                });
                let attempt =
                    State::Attempted { outcome: outcome.clone(), _task: AbortOnDropHandle::new(task) };
                // Dropping the old link can call a function of the user, so the lock is released first.
                let _old = replace(&mut *state, attempt);
                drop(state);
                Ok(outcome)
            }
        }
    }

    /// Gives up the connection if it is usable, and returns it. The next call connects again.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn release(&self) -> Option<Arc<L>> {
        let mut state = self.lock();
        let link = state.usable()?;
        *state = State::Unused;
        Some(link)
    }

    /// Stops connecting permanently. Returns the connection if it is usable, for an orderly end.
    #[cfg_attr(not(any(feature = "_socket", feature = "postgres")), allow(dead_code))]
    pub(crate) fn close(&self) -> Option<Arc<L>> {
        let last = replace(&mut *self.lock(), State::Closed);
        last.usable()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use futures::FutureExt;

    use super::{Dialer, Error, ErrorKind, Link, Reconnecting};

    impl Link for AtomicBool {
        fn is_usable(&self) -> bool {
            self.load(Ordering::Relaxed)
        }
    }

    #[tokio::test]
    async fn callers_share_an_attempt_and_a_login_that_worked_before_is_tried_again() {
        let (dialer, attempts) = (Dialer::new(&Default::default(), |_, _| {}), AtomicUsize::new(0));
        let connection = Reconnecting::new(&dialer, move || {
            std::future::ready(match attempts.fetch_add(1, Ordering::Relaxed) % 2 {
                0 => Err(Error::new(ErrorKind::Unauthorized, "connect")),
                _ => Ok(AtomicBool::new(true)),
            })
        });
        assert!(!dialer.start(|| connection.get()).await.unwrap_err().is_transient());
        assert!(connection.get().now_or_never().is_none());
        let (first, second) = tokio::try_join!(dialer.start(|| connection.get()), connection.get()).unwrap();
        assert!(Arc::ptr_eq(&first, &second));

        first.store(false, Ordering::Relaxed);
        assert!(connection.get().await.unwrap_err().is_transient());
        assert!(connection.get().await.is_ok() && connection.close().is_some());
        assert_eq!(connection.get().await.unwrap_err().kind(), ErrorKind::Closed);
    }
}
