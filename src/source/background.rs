//! A background task whose future is dropped by its owner, and not by the runtime.
//!
//! An aborted task drops its future later, on any thread. But the end of `main` waits for a source to return its messages
//! only if the program itself drops that source.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::{DeliveryId, Keeper, MessageSource, Receipt};
use crate::clock::{Clock, tracked};

/// A restartable task. Dropping this value drops the task's future on the same thread, and with it any source that it
/// holds.
#[derive(Default)]
pub(crate) struct Background {
    /// Locked while the task polls it.
    work: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
    task: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Background {
    /// Starts the work, unless it runs. It ends with its runtime, which a stream can outlive. Its first step runs here.
    ///
    /// Outside of a runtime, nothing starts. The work must not own this value.
    pub(crate) fn keep_running(&self, clock: &dyn Clock, work: impl FnOnce() -> BoxFuture<'static, ()>) {
        let mut task = self.task.lock();
        if task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let mut work = work();
        let has_ended = (&mut work).now_or_never().is_some();
        *self.work.lock() = (!has_ended).then_some(work);
        let work = Arc::clone(&self.work);
        let polling = poll_fn(move |context| {
            work.lock().as_mut().map_or(Poll::Ready(()), |work| work.poll_unpin(context))
        });
        *task = Some(AbortOnDropHandle::new(runtime.spawn(tracked(clock, polling))));
    }

    /// Waits for a step of the work that is running, and drops the rest.
    pub(crate) fn stop(&self) {
        let work = self.work.lock().take();
        drop(work);
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A keeper that renews its leases by itself, for an owner of deliveries that has no scheduler.
pub(crate) struct BackgroundKeeper {
    clock: Arc<dyn Clock>,
    keeper: Arc<Mutex<Keeper>>,
    sweeps: Background,
}

impl BackgroundKeeper {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Self {
        let clock = source.clock();
        Self { clock, keeper: Arc::new(Mutex::new(Keeper::new(source))), sweeps: Background::default() }
    }

    /// Keeps a delivery. Its owner learns of a loss when it takes the receipt back.
    pub(crate) fn add(&self, receipt: Receipt) -> DeliveryId {
        self.sweeps.keep_running(&*self.clock, || sweep(Arc::clone(&self.keeper)).boxed());
        self.lock().add(receipt, self.clock.now())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Keeper> {
        self.keeper.lock()
    }
}

async fn sweep(keeper: Arc<Mutex<Keeper>>) {
    loop {
        poll_fn(|context| keeper.lock().poll_losses(context)).await;
    }
}
