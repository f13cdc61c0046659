//! Registers the handler calls of a consumer with the [`ControlledClock`] of a test, so that the clock can name a call or
//! a shutdown that waits for it. Consumers on other clocks pay nothing for it.

use std::future::pending;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;

use super::control::Control;
use super::erased_handler::{ErasedHandler, Failures, Results};
use super::in_flight::Batch;
use super::running::RunningCall;
use super::status::Status;
use crate::clock::ControlledClock;
use crate::handler::{Context, HandlerError};
use crate::message::Message;

/// Wraps the handler, if the consumer has a controlled clock.
pub(super) fn attach(control: &Arc<Control>, handler: Box<dyn ErasedHandler>) -> Box<dyn ErasedHandler> {
    let Some(clock) = control.clock.controlled() else { return handler };
    Box::new(ClockedHandler { clock: clock.clone(), control: Arc::downgrade(control), handler })
}

/// Lets a controlled clock explain a shutdown that waits for it. Never returns.
///
/// The future is boxed like a [precompiled](crate::precompiled) one, and keeps that of `stop` `Sync`.
#[inline(never)]
pub(super) fn watch_shutdown(control: &Control) -> Pin<Box<dyn Future<Output = ()> + Send + Sync + '_>> {
    Box::pin(async {
        let Some(clock) = control.clock.controlled() else { return pending().await };
        control.until(|view| view.status == Status::Stopping).await;
        clock
            .watch_shutdown(|| control.calls().first().map_or("its source".to_owned(), RunningCall::name))
            .await;
    })
}

/// A handler whose calls run through the controlled clock.
struct ClockedHandler {
    clock: ControlledClock,
    control: Weak<Control>,
    handler: Box<dyn ErasedHandler>,
}

impl ErasedHandler for ClockedHandler {
    fn call<'a>(
        &'a self,
        contexts: &'a mut Batch<Context>,
        failures: &'a mut Failures,
    ) -> BoxFuture<'a, Result<Results, HandlerError>> {
        let control = Weak::clone(&self.control);
        let message = contexts[0].message().clone();
        let call = self.handler.call(contexts, failures);
        Box::pin(self.clock.calls().run(Box::new(move || describe(&control, &message)), call))
    }
}

/// Asks the consumer, because only that knows the handler of a route.
fn describe(control: &Weak<Control>, message: &Message) -> String {
    let calls = control.upgrade().map(|control| control.calls()).unwrap_or_default();
    let call = calls.iter().find(|call| call.message.id() == message.id());
    call.map_or_else(|| format!("the call for the message {:?}", message.id()), RunningCall::name)
}
