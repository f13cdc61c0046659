//! Shows the calls and the keys of consumers to a crash test.
//!
//! A consumer looks for a probe only when it starts, so other consumers pay nothing for it.

use std::cell::OnceCell;
use std::sync::Arc;

use futures::future::BoxFuture;

use super::callee::{Callee, Failures, Results};
use super::in_flight::{Batch, Place};
use crate::handler::Context;
use crate::message::Message;

thread_local! {
    static PROBE: OnceCell<Arc<dyn Probe>> = const { OnceCell::new() };
}

/// The key of a message that must keep its place among all others.
pub(crate) const ANY_KEY: u64 = Place::ANY_KEY;

/// Observes the consumers that start on one thread.
pub(crate) trait Probe: Send + Sync {
    /// Notes that a consumer has started.
    fn note_consumer(&self, queue: &str, is_ordered: bool);

    /// Notes the hash of the key of a message, in a consumer that keeps the order of each key.
    fn note_key(&self, queue: &str, message: &Message, key: u64);

    /// Runs a call of the handler.
    fn call<'a>(&self, queue: &str, messages: Vec<Message>, call: BoxFuture<'a, ()>) -> BoxFuture<'a, ()>;
}

/// Sets the probe for the rest of the life of this thread.
pub(crate) fn install(probe: Arc<dyn Probe>) {
    PROBE.with(|installed| _ = installed.get_or_init(|| probe));
}

/// Returns the probe of this thread.
pub(super) fn current() -> Option<Arc<dyn Probe>> {
    PROBE.try_with(|probe| probe.get().cloned()).ok().flatten()
}

/// A handler whose calls a probe runs.
pub(super) struct Probed {
    pub(super) queue: String,
    pub(super) handler: Box<dyn Callee>,
    pub(super) probe: Arc<dyn Probe>,
}

impl Callee for Probed {
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Results> {
        Box::pin(async move {
            let messages = contexts.iter().map(|context| context.message().clone()).collect();
            let mut results = Results::None;
            let call = Box::pin(async { results = self.handler.call(contexts, failures).await });
            self.probe.call(&self.queue, messages, call).await;
            results
        })
    }
}
