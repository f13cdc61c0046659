//! Follows the calls of handlers, and puts a gate behind each of their waits. A gate stops the call until the scheduler
//! opens it.
//!
//! The gate closes when the wait has ended. So at a crash, a request to a real database has had its effect, and the next
//! one was not sent. A crash at the beginning of the wait would leave that to chance.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use futures::future::BoxFuture;
use futures::task::AtomicWaker;

use super::gates::{GateKind, GateWaiter, is_opening, stop_if_crashed};
use super::{Caller, World};
use crate::consumer::probe::{ANY_KEY, Probe, ProbedConsumer};
use crate::handler;
use crate::message::Message;

/// The probe for the consumers of a run.
pub(super) struct CallProbe(pub(super) Arc<World>);

impl Probe for CallProbe {
    fn note_consumer(&self, queue: &str, is_ordered: bool, consumer: ProbedConsumer) {
        let mut state = self.0.lock();
        let instance = state.current.instance;
        state.restart.add(instance, consumer);
        state.trace.with_consumer.insert(queue.to_owned());
        if is_ordered {
            state.trace.ordered.insert(queue.to_owned());
        }
    }

    fn note_key(&self, queue: &str, message: &Message, key: u64) {
        let trace = &mut self.0.lock().trace;
        let number = trace.number(queue, message);
        trace.messages[number].key = Some(key);
        if key == ANY_KEY {
            trace.serial.insert(queue.to_owned());
        }
    }

    fn call<'a>(
        &self,
        queue: &str,
        contexts: &[handler::Context],
        call: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()> {
        let (world, mut state) = (Arc::clone(&self.0), self.0.lock());
        let messages: Vec<_> =
            contexts.iter().map(|context| state.trace.number(queue, context.message())).collect();
        let instance = state.current.instance;
        let id = world.begin_call(&mut state, instance, Caller::Consumer, &messages);
        if let Some(call) = state.calls.get_mut(&id) {
            call.cancellation = contexts.first().map(|first| first.token().clone());
        }
        drop(state);
        let gated = Gated::new(&world, Some(id), call);
        Box::pin(async move {
            let mut gated = gated;
            (&mut gated).await;
            world.complete_call(&mut world.lock(), id);
            stop_if_crashed(&world, instance).await;
        })
    }
}

/// A call of a consumer, or the start function, with a gate behind each wait.
pub(super) struct Gated<F> {
    world: Arc<World>,
    /// `None` for the start function, whose waits count only while it holds a message.
    call: Option<u64>,
    future: F,
    wake_reason: Arc<WakeReason>,
    /// The gate at which the future waits, if any.
    waiter: Option<GateWaiter>,
}

impl<F: Future + Unpin> Gated<F> {
    pub(super) fn new(world: &Arc<World>, call: Option<u64>, future: F) -> Self {
        let waiter = call.map(|_| {
            world.running(|current| current.call = call, || GateWaiter::new(world, GateKind::Start))
        });
        let wake_reason = Arc::new(WakeReason {
            has_gate_opened: AtomicBool::new(waiter.is_none()),
            ..WakeReason::default()
        });
        Self { world: Arc::clone(world), call, future, wake_reason, waiter }
    }

    /// Returns `Ready` if the future has a reason to run, and no gate stops it.
    ///
    /// The reason for the wake-up decides. If a gate inside the future has opened, such as that of a `point`, the future
    /// runs at once, because that wait has had its gate. If any other wait has ended, a new gate closes first.
    fn poll_turn(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.waiter.is_none() && !self.wake_reason.has_gate_opened.load(Ordering::SeqCst) {
            if !self.wake_reason.has_wait_ended.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
            let is_in_call = self.world.lock().current_call().is_some();
            self.waiter = is_in_call.then(|| GateWaiter::new(&self.world, GateKind::Wait));
        }
        if let Some(waiter) = &self.waiter {
            ready!(waiter.poll(context));
        }
        self.waiter = None;
        self.wake_reason.has_gate_opened.store(false, Ordering::SeqCst);
        self.wake_reason.has_wait_ended.store(false, Ordering::SeqCst);
        let mut state = self.world.lock();
        let call = state.current_call();
        state.note_step(call);
        if state.has_crashed(state.current.instance) { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl<F: Future + Unpin> Future for Gated<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.wake_reason.task.register(context.waker());
        let (world, call, waker) =
            (Arc::clone(&self.world), self.call, Waker::from(Arc::clone(&self.wake_reason)));
        world.running(
            |current| current.call = call,
            || {
                ready!(self.poll_turn(context));
                let polled = Pin::new(&mut self.future).poll(&mut Context::from_waker(&waker));
                if let Some(call) = call.filter(|_| polled.is_pending()) {
                    world.note_wait(call);
                }
                polled
            },
        )
    }
}

impl<F> Drop for Gated<F> {
    fn drop(&mut self) {
        // The call has panicked or timed out, unless it is gone already.
        if let Some(call) = self.call {
            self.world.remove_call(&mut self.world.lock(), call);
        }
    }
}

/// The waker of a gated future. It notes why the future was woken.
#[derive(Default)]
struct WakeReason {
    task: AtomicWaker,
    has_wait_ended: AtomicBool,
    has_gate_opened: AtomicBool,
}

impl Wake for WakeReason {
    fn wake(self: Arc<Self>) {
        let flag = if is_opening() { &self.has_gate_opened } else { &self.has_wait_ended };
        flag.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}
