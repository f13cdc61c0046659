//! Hands out the places of a window, so that the messages of a task resume in the order of their arrival.
//!
//! A fair semaphore is not enough, because a message that was given its place is sent only at its next poll. A fair lock
//! around it would be too much: one publish that nobody polls would block all others. So no message waits for another one
//! here. They are only woken in order, and `publish_all` polls them in the order in which they were woken.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use futures::future::lazy;
use futures::{pending, poll};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};

pub(super) struct Places {
    free: Semaphore,
    /// The number of messages in [`take`](Self::take), including those that have a place and have not resumed yet.
    waiters: AtomicUsize,
    /// Held while messages are woken. The semaphore wakes them outside of its own lock, so two threads could mix them up.
    waking: Mutex<()>,
}

impl Places {
    pub(super) fn new(count: u32) -> Arc<Self> {
        Arc::new(Self {
            free: Semaphore::new(count as usize),
            waiters: AtomicUsize::new(0),
            waking: Mutex::new(()),
        })
    }

    #[cfg(any(feature = "amqp10", feature = "kafka", feature = "rabbitmq"))]
    pub(super) fn available(&self) -> usize {
        self.free.available_permits()
    }

    /// Takes `weight` places, if they are free and no earlier message would be overtaken.
    pub(super) fn try_take(self: &Arc<Self>, weight: u32) -> Option<Place> {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            return None;
        }
        self.free.try_acquire_many(weight).ok().map(|permit| self.occupy(permit))
    }

    /// Waits for `weight` places. Always yields, so that the messages that were woken earlier resume first.
    pub(super) async fn take(self: &Arc<Self>, weight: u32) -> Result<Place, AcquireError> {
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

/// The room that a message has in a [`Window`](super::Window). Dropping it lets the next messages in.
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
