use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::event::ConsumerEvent;
use crate::clock::until;
use crate::error::Result;

/// Records the events of consumers, for tests. Clones share the record.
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
/// clock.advance(Duration::from_secs(1)).await;
/// assert_eq!(
///     journal.to_string(),
///     "orders m-1 attempt 1: failed -> retry in 1s (handler_error: reset)\n\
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
    events: Mutex<Vec<ConsumerEvent>>,
    added: Notify,
}

impl Journal {
    /// Creates an empty journal.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the function for [`QueueConsumer::on_event`](super::QueueConsumer::on_event).
    pub fn recorder(&self) -> impl Fn(&ConsumerEvent) + Send + Sync + 'static {
        let shared = Arc::clone(&self.0);
        move |event| {
            shared.events.lock().unwrap_or_else(PoisonError::into_inner).push(event.clone());
            shared.added.notify_waiters();
        }
    }

    /// Returns all events, oldest first.
    pub fn events(&self) -> Vec<ConsumerEvent> {
        self.lock().clone()
    }

    /// Waits until `condition` returns true for the events. Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` after 10 s of real time.
    pub async fn until(&self, condition: impl Fn(&[ConsumerEvent]) -> bool) -> Result<()> {
        let explain = || format!("the condition is still false after 10 s; events so far:\n{self}");
        until(&self.0.added, || condition(&self.lock()), explain).await
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ConsumerEvent>> {
        self.0.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock().iter().try_for_each(|event| writeln!(f, "{event}"))
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.lock().iter().map(ToString::to_string)).finish()
    }
}

/// Prints one line, without timestamps.
impl fmt::Display for ConsumerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (id, attempt) = (self.message.id(), self.message.attempt());
        let mut line = format!("{} {id} attempt {attempt}: {} -> ", self.queue, self.outcome.name());
        write!(line, "{}", self.settlement)?;
        if let Some(error) = &self.settle_error {
            write!(line, ", not settled: {}", error.kind())?;
        }
        // Ids and errors come from other programs, and could contain line breaks or control a terminal.
        line.chars().try_for_each(|character| match character.is_control() {
            true => write!(f, "{}", character.escape_default()),
            false => f.write_char(character),
        })
    }
}
