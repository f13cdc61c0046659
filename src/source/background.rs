//! A keeper with its own lock and its own task, for the owners of deliveries that have neither.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::Poll;

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::keeper::{DeliveryId, Keeper};
use super::{MessageSource, Receipt};
use crate::clock::tracked;

/// Renews leases until it is dropped. Only its task holds two locks at once: `loan`, and then `keeper`.
pub(crate) struct BackgroundKeeper {
    source: Arc<dyn MessageSource>,
    keeper: Arc<Mutex<Keeper>>,
    /// The task's way to the keeper. It stays locked for as long as the task holds the keeper, and with it the source.
    loan: Arc<Mutex<Weak<Mutex<Keeper>>>>,
    sweeper: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl BackgroundKeeper {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Self {
        let keeper = Arc::new(Mutex::new(Keeper::new(Arc::clone(&source))));
        let loan = Arc::new(Mutex::new(Arc::downgrade(&keeper)));
        Self { source, keeper, loan, sweeper: Mutex::default() }
    }

    /// Keeps a delivery. Outside of a runtime, nothing renews its lease.
    pub(crate) fn add(&self, receipt: Receipt) -> DeliveryId {
        if self.source.capabilities().lease.is_some() {
            self.start_sweeper();
        }
        self.lock().add(receipt, self.source.clock().now())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Keeper> {
        self.keeper.lock()
    }

    /// Starts the task, unless it runs. It ends with its runtime, which a stream can outlive.
    fn start_sweeper(&self) {
        let mut sweeper = self.sweeper.lock();
        if sweeper.as_ref().is_none_or(AbortOnDropHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            let loan = Arc::clone(&self.loan);
            let sweep = poll_fn(move |context| {
                let loan = loan.lock();
                let Some(keeper) = loan.upgrade() else { return Poll::Ready(()) };
                // The owner learns of a loss when it settles the message.
                while keeper.lock().poll_losses(context).is_ready() {}
                Poll::Pending
            });
            *sweeper = Some(AbortOnDropHandle::new(runtime.spawn(tracked(&*self.source.clock(), sweep))));
        }
    }
}

impl Drop for BackgroundKeeper {
    /// Waits for a running sweep, so that the program drops the source, and not the task. Only then does the end of
    /// `main` wait until the source has returned its messages.
    fn drop(&mut self) {
        *self.loan.lock() = Weak::new();
    }
}
