//! The state of a stream, from its first poll until its last delivery is gone.

use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};

use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::consumer::control::Control;
use crate::consumer::in_flight::InFlight;
use crate::consumer::keys::KeyOf;
use crate::consumer::scheduler::Mode;
use crate::consumer::settings::Settings;
use crate::error::Caught;
use crate::message::Message;
use crate::source::{
    Background, Drops, MessageSource, Nack, Reader, Settlement, SourceState, expiry, innermost, key_facts,
    last_step, settle, tell_engine,
};

const LOG: &str = "windlass::deliveries";

/// The state that a stream shares with its deliveries.
pub(crate) struct Feed {
    pub(super) control: Arc<Control>,
    pub(super) key_of: Option<KeyOf>,
    pub(super) background: Background,
    /// Has a task for each settlement that the loop does not wait for. The scheduler limits their number.
    pub(super) unconfirmed: TaskTracker,
    /// The runtime of those tasks.
    pub(super) runtime: OnceLock<Handle>,
    pub(super) drops: Drops,
    /// True if the loop has dropped a delivery since it got the last one.
    pub(super) has_dropped: AtomicBool,
    /// The number of settlements in a row that have returned a circling message at once.
    pub(super) circling: AtomicU32,
    pub(super) has_checked_policy: AtomicBool,
}

/// A message that has left the scheduler. If it is dropped, it stays in flight until the feed is.
pub(crate) struct Started(pub(super) Box<InFlight>);

impl Started {
    pub(crate) fn message(&self) -> &Message {
        &self.0.message
    }

    /// Returns true if the loop must not get the message, which already has its verdict.
    pub(crate) fn is_refused(&self) -> bool {
        !self.0.call.is_made
    }

    pub(crate) fn settlement(&self) -> &Settlement {
        &self.0.verdict.settlement
    }
}

impl Feed {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        let (control, key_of) = Settings::for_loop(source).connect();
        Arc::new(Self {
            drops: Drops::new(&control.queue, Arc::clone(&control.clock)),
            control,
            key_of,
            background: Background::default(),
            unconfirmed: TaskTracker::new(),
            runtime: OnceLock::new(),
            has_dropped: AtomicBool::new(false),
            circling: AtomicU32::new(0),
            has_checked_policy: AtomicBool::new(false),
        })
    }

    pub(crate) fn source(&self) -> &dyn MessageSource {
        &*self.control.source
    }

    /// Notes that the stream is gone, and waits for its unconfirmed settlements. Its deliveries can still be settled.
    pub(crate) fn end(&self) {
        self.control.set_mode(Mode::Stopping);
        self.unconfirmed.close();
        let Some(runtime) = self.runtime.get().filter(|_| !self.unconfirmed.is_empty()) else { return };
        let last = LastSettlements {
            queue: Arc::clone(&self.control.queue),
            unconfirmed: self.unconfirmed.clone(),
            are_answered: false,
        };
        SourceState::of(self.source()).last_steps.run_and_wait(runtime, last_step::LONGEST_WAIT, last.wait());
    }

    pub(crate) fn has_expired(&self, started: &Started) -> bool {
        expiry::has_expired(started.message(), &self.control.queue, &*self.control.clock)
    }

    pub(crate) fn extend(&self, started: &Started) -> Caught {
        self.control.read(|state| state.keeper.extend(started.0.id))
    }
}

impl Drop for Feed {
    /// Returns the messages that wait for their key, or that are set aside.
    fn drop(&mut self) {
        self.background.stop();
        tell_engine(self.source(), Reader { is_loop: false, ..self.control.rules.reader });
        let receipts = self.control.update(|state, _| state.keeper.remove_all());
        if key_facts(self.source()).is_left_to_consumer && !receipts.is_empty() {
            // Only a release keeps their order. An engine starts it at once, and finishes it in a task of its own.
            drop(innermost(self.source()).release_with(receipts));
        } else {
            let requeue = Nack::requeue_now("released").into();
            receipts.into_iter().for_each(|receipt| drop(settle(self.source(), Some(receipt), &requeue)));
        }
    }
}

/// The settlements of a stream that has ended. Warns if the runtime shuts down before the broker has answered them.
struct LastSettlements {
    queue: Arc<str>,
    unconfirmed: TaskTracker,
    are_answered: bool,
}

impl LastSettlements {
    async fn wait(mut self) {
        self.unconfirmed.wait().await;
        self.are_answered = true;
    }
}

impl Drop for LastSettlements {
    fn drop(&mut self) {
        if !self.are_answered {
            tracing::warn!(
                target: LOG, queue = &*self.queue,
                "the program has ended before the broker confirmed the last settlements of a stream, so their \
                 messages may be redelivered and handled again"
            );
        }
    }
}
