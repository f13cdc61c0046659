//! The hook through which a crash test observes the handler calls and the keys of consumers.
//!
//! A consumer looks for a probe only when it starts, so other consumers pay nothing for it.

use std::any::Any;
use std::cell::OnceCell;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;

use super::control::Control;
use super::erased_handler::{ErasedHandler, Failures, Results};
use super::in_flight::{Batch, Place};
use super::scheduler::Mode;
use crate::handler::{Context, HandlerError};
use crate::message::Message;

thread_local! {
    /// The crash test that runs on this thread. `crash_test::point` has no argument through which it could find that test, and
    /// the service under test starts its consumers itself, on any source and clock.
    static PROBE: OnceCell<Arc<dyn Probe>> = const { OnceCell::new() };
}

/// The key of a message that must keep its place among all others.
pub(crate) const ANY_KEY: u64 = Place::ANY_KEY;

/// Observes the consumers that start on one thread.
pub(crate) trait Probe: Any + Send + Sync {
    /// Notes that a consumer has started.
    fn note_consumer(&self, queue: &str, is_ordered: bool, consumer: ProbedConsumer);

    /// Notes the hash of the key of a message, in a consumer that keeps the order of each key.
    fn note_key(&self, queue: &str, message: &Message, key: u64);

    /// Runs a call of the handler.
    fn call<'a>(&self, queue: &str, contexts: &[Context], call: BoxFuture<'a, ()>) -> BoxFuture<'a, ()>;
}

/// Lets a probe stop a consumer, and does not keep it alive.
#[derive(Clone)]
pub(crate) struct ProbedConsumer(pub(super) Weak<Control>);

impl ProbedConsumer {
    /// Begins a shutdown, and cancels the running calls as if they had outlasted the drain.
    pub(crate) fn cancel(&self) {
        if let Some(control) = self.0.upgrade() {
            control.set_mode(Mode::Stopping);
            control.shutdown.cancel();
        }
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.0.upgrade().is_none_or(|control| control.read(|state| state.report.is_some()))
    }
}

/// Sets the probe for the rest of the life of this thread.
pub(crate) fn install(probe: Arc<dyn Probe>) {
    PROBE.with(|installed| _ = installed.get_or_init(|| probe));
}

/// Returns the probe of this thread.
pub(crate) fn current() -> Option<Arc<dyn Probe>> {
    PROBE.try_with(|probe| probe.get().cloned()).ok().flatten()
}

/// A handler whose calls a probe runs.
pub(super) struct Probed {
    pub(super) queue: String,
    pub(super) handler: Box<dyn ErasedHandler>,
    pub(super) probe: Arc<dyn Probe>,
}

impl ErasedHandler for Probed {
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Result<Results, HandlerError>> {
        Box::pin(async move {
            let copies = contexts.to_vec();
            let mut results = Ok(Results::None);
            let call = Box::pin(async { results = self.handler.call(contexts, failures).await });
            self.probe.call(&self.queue, &copies, call).await;
            results
        })
    }
}
