//! Follows the calls of handlers, and puts a gate behind each of their waits.
//!
//! The gate closes when the wait has ended. So at a crash, a request to a real database has had its effect, and the next one
//! was not sent. A crash at the beginning of the wait would leave that to chance.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::task::AtomicWaker;
use tokio::task;
use tokio_util::sync::CancellationToken;

use super::gates::{Stop, Ticket, is_opening, stop_if_crashed};
use crate::testing::crash_test::plan::{Fault, Site};
use super::{Hold, InstanceId, State, World};
use crate::clock::{Clock, SystemClock, after};
use crate::consumer::probe::{ANY_KEY, Probe, ProbedConsumer};
use crate::handler;
use crate::message::Message;



/// The real time after which a call that waits for I/O is taken to wait for a lock of another call.
const IO_PATIENCE: Duration = Duration::from_millis(25);

/// The same for the start function, which opens connections.
const START_PATIENCE: Duration = Duration::from_millis(500);

/// The code that makes a call.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::testing::crash_test) enum Caller {
    Consumer,
    /// A loop in a task, or in the start function. Its call lasts from `receive` to the settlement of this token.
    Loop {
        task: Option<task::Id>,
        token: u64,
    },
    /// The start function, until it returns or a source fetches.
    Start,
}

/// Work that the service has begun, and that the scheduler waits for.
pub(in crate::testing::crash_test) struct Call {
    pub(in crate::testing::crash_test) instance: InstanceId,
    pub(in crate::testing::crash_test) caller: Caller,
    /// The first message, and the number of this call among those for it.
    subject: Option<(usize, usize)>,
    waits: usize,
    /// `None` outside of a consumer.
    pub(in crate::testing::crash_test) cancellation: Option<CancellationToken>,
    /// The deadlines of its sleeps on the clock of the broker.
    pub(in crate::testing::crash_test) sleeps: Vec<Instant>,
    /// The real time of its last step.
    last_step: Instant,
}

impl Call {
    pub(in crate::testing::crash_test) fn next_site(&mut self) -> Option<Site> {
        self.waits += 1;
        self.subject.map(|(message, call)| Site::Call { message, call, wait: self.waits })
    }

    /// Returns the site of the wait that has begun. Unless it is at a gate, it is counted only at its end.
    pub(in crate::testing::crash_test) fn current_site(&self, is_at_gate: bool) -> Option<Site> {
        self.subject.map(|(message, call)| Site::Call {
            message,
            call,
            wait: self.waits + usize::from(!is_at_gate),
        })
    }

    /// Returns true if the call has waited for so long that other calls should continue without it.
    pub(in crate::testing::crash_test) fn is_overdue(&self, now: Instant) -> bool {
        now > after(self.last_step, if self.caller == Caller::Start { START_PATIENCE } else { IO_PATIENCE })
    }
}

impl State {
    /// Returns the call to which the running code belongs. In a loop that holds several messages, that is the newest.
    pub(in crate::testing::crash_test) fn current_call(&self) -> Option<u64> {
        let (instance, current) = (self.current.instance, task::try_id());
        let is_current = |call: &Call| match call.caller {
            Caller::Consumer => false,
            Caller::Loop { task, .. } => task == current,
            Caller::Start => current.is_none(),
        };
        let mut calls = self.calls.iter().rev().filter(|(_, call)| call.instance == instance);
        self.current.call.or_else(|| calls.find(|(_, call)| is_current(call)).map(|(id, _)| *id))
    }

    pub(in crate::testing::crash_test) fn find_call(&self, instance: InstanceId, is_caller: impl Fn(Caller) -> bool) -> Option<u64> {
        self.calls
            .iter()
            .find(|(_, call)| call.instance == instance && is_caller(call.caller))
            .map(|(id, _)| *id)
    }

    /// Returns the calls that wait neither at a gate nor for the clock.
    pub(in crate::testing::crash_test) fn waiting_calls(&self) -> impl Iterator<Item = &Call> {
        let is_at_gate = |id: u64| self.gates.iter().any(|gate| gate.call == Some(id));
        self.calls
            .iter()
            .filter(move |(id, call)| call.sleeps.is_empty() && !is_at_gate(**id))
            .map(|(_, call)| call)
    }

    pub(in crate::testing::crash_test) fn note_step(&mut self, call: Option<u64>) {
        self.steps += 1;
        if let Some(call) = call.and_then(|call| self.calls.get_mut(&call)) {
            call.last_step = SystemClock.now();
        }
    }

    pub(in crate::testing::crash_test) fn describe_call(&self, message: usize, call: usize) -> String {
        let name = self.trace.name(message);
        if call == 1 { format!("the call for {name}") } else { format!("call {call} for {name}") }
    }

    pub(in crate::testing::crash_test) fn describe(&self, call: &Call) -> String {
        call.subject
            .map_or("the start function".to_owned(), |(message, call)| self.describe_call(message, call))
    }
}

impl World {
    /// Adds a call, and starts the calls of a second instance that the plan has for its messages.
    pub(in crate::testing::crash_test) fn begin_call(
        &self,
        state: &mut State,
        instance: InstanceId,
        caller: Caller,
        messages: &[usize],
    ) -> u64 {
        let id = state.new_id();
        if state.has_crashed(instance) {
            return id;
        }
        messages.iter().for_each(|message| state.trace.messages[*message].calls += 1);
        let subject = messages.first().map(|first| (*first, state.trace.messages[*first].calls));
        state.calls.insert(
            id,
            Call {
                instance,
                caller,
                subject,
                waits: 0,
                cancellation: None,
                sleeps: Vec::new(),
                last_step: SystemClock.now(),
            },
        );
        state.steps += 1;
        for &message in messages {
            if let Some(token) = state.find_token(instance, message) {
                state.holds.retain(|hold| hold.lasts || hold.token != token);
            }
            if !instance.is_second
                && state.take_fault(Fault::Concurrent(message))
                && let Some(token) = self.deliver_again(state, id, message, false)
            {
                let name = state.trace.name(message);
                state
                    .trace
                    .faults
                    .push(format!("Two instances of the service handle {name} at the same time."));
                state.holds.push(Hold { call: id, token, lasts: false });
            }
            if let Some(other) = self.meet(state, id, |other| Fault::Together(message, other), false) {
                let name = state.trace.name(message);
                state.trace.faults.push(format!(
                    "Two instances of the service handle {name} and {other} at the same time."
                ));
            }
        }
        id
    }

    /// Removes a call that has its result. The service can crash here, before the settlement.
    pub(in crate::testing::crash_test) fn complete_call(&self, state: &mut State, id: u64) {
        let Some((message, call)) = self.remove_call(state, id).and_then(|call| call.subject) else { return };
        let site = Site::Call { message, call, wait: Site::END };
        state.trace.sites.push(site);
        if state.take_fault(Fault::Crash(site)) {
            state.crash(&format!(
                "between the end of {} and its settlement",
                state.describe_call(message, call)
            ));
        }
    }

    pub(in crate::testing::crash_test) fn remove_call(&self, state: &mut State, id: u64) -> Option<Call> {
        state.holds.retain(|hold| hold.call != id);
        state.steps += 1;
        self.moved.notify_waiters();
        state.calls.remove(&id)
    }

    /// Notes that the start function has done its part.
    pub(in crate::testing::crash_test) fn complete_start(&self, state: &mut State, instance: InstanceId) {
        if let Some(start) = state.find_call(instance, |caller| caller == Caller::Start) {
            self.remove_call(state, start);
        }
    }
}

/// The probe for the consumers of a run.
pub(in crate::testing::crash_test) struct Calls(pub(in crate::testing::crash_test) Arc<World>);

impl Probe for Calls {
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
        let watched = Watched::new(&world, Some(id), call);
        Box::pin(async move {
            let mut watched = watched;
            (&mut watched).await;
            world.complete_call(&mut world.lock(), id);
            stop_if_crashed(&world, instance).await;
        })
    }
}

/// A call of a consumer, or the start function, with a gate behind each wait.
pub(in crate::testing::crash_test) struct Watched<F> {
    world: Arc<World>,
    /// `None` for the start function, whose waits count only while it holds a message.
    call: Option<u64>,
    future: F,
    alarm: Arc<Alarm>,
    ticket: Option<Ticket>,
}

/// The waker of a watched future. It notes why the future was woken.
#[derive(Default)]
struct Alarm {
    task: AtomicWaker,
    has_wait_ended: AtomicBool,
    has_gate_opened: AtomicBool,
}

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        let flag = if is_opening() { &self.has_gate_opened } else { &self.has_wait_ended };
        flag.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl<F: Future + Unpin> Watched<F> {
    pub(in crate::testing::crash_test) fn new(world: &Arc<World>, call: Option<u64>, future: F) -> Self {
        let ticket =
            call.map(|_| world.running(|current| current.call = call, || Ticket::new(world, Stop::Start)));
        let alarm =
            Arc::new(Alarm { has_gate_opened: AtomicBool::new(ticket.is_none()), ..Alarm::default() });
        Self { world: Arc::clone(world), call, future, alarm, ticket }
    }

    /// Returns `Ready` if the future has a reason to run, and no gate is in its way.
    fn poll_turn(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.ticket.is_none() && !self.alarm.has_gate_opened.load(Ordering::SeqCst) {
            if !self.alarm.has_wait_ended.load(Ordering::SeqCst) {
                return Poll::Pending;
            }
            let is_in_call = self.world.lock().current_call().is_some();
            self.ticket = is_in_call.then(|| Ticket::new(&self.world, Stop::Wait));
        }
        if let Some(ticket) = &self.ticket {
            ready!(ticket.poll(context));
        }
        self.ticket = None;
        self.alarm.has_gate_opened.store(false, Ordering::SeqCst);
        self.alarm.has_wait_ended.store(false, Ordering::SeqCst);
        let mut state = self.world.lock();
        let call = state.current_call();
        state.note_step(call);
        if state.has_crashed(state.current.instance) { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl<F: Future + Unpin> Future for Watched<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.alarm.task.register(context.waker());
        let (world, call, waker) = (Arc::clone(&self.world), self.call, Waker::from(Arc::clone(&self.alarm)));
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

impl<F> Drop for Watched<F> {
    fn drop(&mut self) {
        // The call has panicked or timed out, unless it is gone already.
        if let Some(call) = self.call {
            self.world.remove_call(&mut self.world.lock(), call);
        }
    }
}
