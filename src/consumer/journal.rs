//! A record of the events of consumers and handlers, which users compare in their tests.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::event::ConsumerEvent;
use crate::clock::until;
use crate::error::Result;
use crate::handler::CallEvent;

/// Records the events of consumers and of handlers, for tests. Clones share the record.
///
/// `Display` prints one line per event, without timestamps, so that a test can compare a whole run with a string.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use std::time::Duration;
/// use windlass::clock::ControlledClock;
/// use windlass::consumer::Journal;
/// use windlass::memory::MemoryBroker;
/// use windlass::{Context, HandlerError, Message, QueueConsumer};
///
/// async fn fail_once(_: u32, context: Context) -> Result<(), HandlerError> {
///     if context.attempt() == 1 { Err(HandlerError::failed("reset")) } else { Ok(()) }
/// }
///
/// let clock = ControlledClock::new();
/// let orders = MemoryBroker::with_clock(clock.clone()).queue("orders");
/// orders.publish(Message::new("7").with_id("m-1"));
///
/// let journal = Journal::new();
/// let consumer = QueueConsumer::new(orders.source(), fail_once).on_event(journal.recorder());
/// let consumer = consumer.start()?;
/// clock.advance(Duration::from_secs(1)).await; // the jitter is the same in each run
/// assert_eq!(
///     journal.to_string(),
///     "orders m-1 attempt 1: failed -> retry in 976ms (handler_error: reset)\n\
///      orders m-1 attempt 2: done -> ack\n"
/// );
/// # consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
#[derive(Clone, Default)]
pub struct Journal(Arc<Shared>);

#[derive(Default)]
struct Shared {
    entries: Mutex<Entries>,
    added: Notify,
}

#[derive(Default)]
struct Entries {
    events: Vec<ConsumerEvent>,
    /// The events of handlers, each with the number of `events` before it.
    calls: Vec<(usize, CallEvent)>,
}

enum Line<'a> {
    Delivery(&'a ConsumerEvent),
    Call(&'a CallEvent),
}

impl Entries {
    /// Returns all events, oldest first. Leaves out a call that the event of a delivery contains.
    fn lines(&self) -> impl Iterator<Item = Line<'_>> {
        let delivered: HashSet<_> =
            self.events.iter().flat_map(|event| &event.call).map(CallEvent::identity).collect();
        let calls = self.calls.iter().filter(|(_, call)| !delivered.contains(&call.identity()));
        let mut lines: Vec<_> = calls.map(|(place, call)| (*place, Line::Call(call))).collect();
        lines.extend(self.events.iter().map(Line::Delivery).enumerate());
        lines.sort_by_key(|(place, _)| *place);
        lines.into_iter().map(|(_, line)| line)
    }
}

impl Journal {
    /// Creates an empty journal.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the function for [`QueueConsumer::on_event`](super::QueueConsumer::on_event).
    pub fn recorder(&self) -> impl Fn(&ConsumerEvent) + Send + Sync + 'static {
        let journal = self.clone();
        move |event| {
            journal.lock().events.push(event.clone());
            journal.0.added.notify_waiters();
        }
    }

    /// Returns the function for [`WithPolicies::on_event`](crate::handler::WithPolicies::on_event).
    pub fn call_recorder(&self) -> impl Fn(&CallEvent) + Send + Sync + 'static + use<> {
        let journal = self.clone();
        move |call| {
            let Entries { events, calls } = &mut *journal.lock();
            calls.push((events.len(), call.clone()));
        }
    }

    /// Returns the events of consumers, oldest first.
    pub fn events(&self) -> Vec<ConsumerEvent> {
        self.lock().events.clone()
    }

    /// Returns the calls of handlers, oldest first. A call counts once, even if both recorders have seen it.
    pub fn calls(&self) -> Vec<CallEvent> {
        let entries = self.lock();
        let calls = entries.lines().filter_map(|line| match line {
            Line::Delivery(event) => event.call.clone(),
            Line::Call(call) => Some(call.clone()),
        });
        calls.collect()
    }

    /// Waits until `condition` returns true for the [`events`](Self::events). Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` after 10 s of real time.
    pub async fn until(&self, condition: impl Fn(&[ConsumerEvent]) -> bool) -> Result<()> {
        let explain = || format!("the condition is still false after 10 s; events so far:\n{self}");
        until(&self.0.added, || condition(&self.lock().events), explain).await
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.entries.lock()
    }
}

impl fmt::Display for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock().lines().try_for_each(|line| match line {
            Line::Delivery(event) => writeln!(f, "{event}"),
            Line::Call(call) => writeln!(f, "{call}"),
        })
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.to_string().lines()).finish()
    }
}
