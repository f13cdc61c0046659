//! A keeper with its own lock and its own task, for the owners of deliveries that have neither.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::keeper::{DeliveryId, Keeper};
use super::{MessageSource, Receipt};
use crate::clock::tracked;

/// Renews leases until it is dropped. Its two locks are never held at once.
pub(crate) struct BackgroundKeeper {
    source: Arc<dyn MessageSource>,
    keeper: Arc<Mutex<Keeper>>,
    sweeper: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl BackgroundKeeper {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Self {
        Self {
            keeper: Arc::new(Mutex::new(Keeper::new(Arc::clone(&source)))),
            source,
            sweeper: Mutex::default(),
        }
    }

    /// Keeps a delivery. Outside of a runtime, nothing renews its lease.
    pub(crate) fn add(&self, receipt: Receipt) -> DeliveryId {
        if self.source.capabilities().lease.is_some() {
            self.start_sweeper();
        }
        self.lock().add(receipt, self.source.clock().now())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Keeper> {
        lock(&self.keeper)
    }

    /// Starts the task, unless it runs. It ends with its runtime, which a stream can outlive.
    fn start_sweeper(&self) {
        let mut sweeper = lock(&self.sweeper);
        if sweeper.as_ref().is_none_or(AbortOnDropHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            // Weak, so that the source is dropped as soon as the program has dropped it.
            let keeper = Arc::downgrade(&self.keeper);
            let sweep = poll_fn(move |context| {
                let Some(keeper) = keeper.upgrade() else { return Poll::Ready(()) };
                // The owner learns of a loss when it settles the message.
                while lock(&keeper).poll_losses(context).is_ready() {}
                Poll::Pending
            });
            *sweeper = Some(AbortOnDropHandle::new(runtime.spawn(tracked(&*self.source.clock(), sweep))));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
