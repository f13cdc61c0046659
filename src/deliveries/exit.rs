//! Lets a loop get past the message at which it ends.
//!
//! A loop that leaves with `?` or a panic drops its delivery. A requeue would make that message the first one again after
//! each restart. But `break` looks the same, so only a message that has returned before is postponed.
//!
//! The delivery is dropped before the stream, when it is still open whether the loop goes on. So the settlement of such a
//! message waits until the stream is polled or dropped, or until its source closes.

use std::mem::replace;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use crate::backoff::Backoff;
use crate::clock::tracked;
use crate::message::Message;
use crate::source::{Cause, Health, MessageSource, Nack, Receipt, innermost, settle};

/// The longest wait for the loop to go on or to end.
const DECISION_LIMIT: Duration = Duration::from_secs(1);

/// Where a postponed message comes first, its delay must outlast a restart. Kubernetes waits for up to 5 minutes.
const DELAYS: Backoff =
    Backoff::new(Duration::from_secs(30)).with_max(Duration::from_secs(600)).with_jitter(0.0);

/// Follows one loop. Its lock is released before a settlement starts.
pub(super) struct Exit {
    source: Arc<dyn MessageSource>,
    state: Mutex<State>,
    /// Set when the state becomes `Dropped`, so that other polls need no lock.
    has_dropped: AtomicBool,
    /// The task of the loop, while it waits for a message.
    waiting: AtomicWaker,
}

enum State {
    Running,
    /// Has the first delivery that was dropped since the last poll. In a concurrent loop, the others end because of it.
    Dropped(Dropped),
    /// The stream is gone, and its last deliveries may still be dropped.
    Ending,
    Ended,
}

struct Dropped {
    message: Message,
    /// `None` once the message is requeued.
    receipt: Option<Receipt>,
    _timer: Option<AbortOnDropHandle<()>>,
}

impl Exit {
    pub(super) fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        Arc::new(Self {
            source,
            state: Mutex::new(State::Running),
            has_dropped: AtomicBool::new(false),
            waiting: AtomicWaker::new(),
        })
    }

    /// Settles a message that this loop has dropped for the first time: now, or when it is known whether the loop goes on.
    pub(super) fn note_drop(self: &Arc<Self>, message: &Message, receipt: Receipt) {
        if self.source.health() == Health::Closed {
            return self.requeue(Some(receipt));
        }
        let may_postpone = self.may_postpone(message);
        let mut receipt = Some(receipt);
        let mut state = self.lock();
        let has_ended = matches!(*state, State::Ending);
        if has_ended || matches!(*state, State::Running) {
            *state = State::Dropped(Dropped {
                message: message.clone(),
                receipt: receipt.take_if(|_| may_postpone),
                _timer: may_postpone.then(|| self.start_timer()).flatten(),
            });
            self.has_dropped.store(true, SeqCst);
        }
        drop(state);
        self.requeue(receipt);
        if has_ended { self.note_end() } else { self.waiting.wake() }
    }

    /// Notes that the loop goes on.
    pub(super) fn note_poll(&self) {
        if !self.has_dropped.load(SeqCst) {
            return;
        }
        let mut state = self.lock();
        self.has_dropped.store(false, SeqCst);
        let before = replace(&mut *state, State::Running);
        drop(state);
        if let State::Dropped(dropped) = before {
            self.requeue(dropped.receipt);
        }
    }

    /// Notes that the loop waits for a message. Another task may drop a delivery meanwhile.
    pub(super) fn note_wait(&self, waker: &Waker) {
        self.waiting.register(waker);
        self.note_poll();
    }

    /// Notes that the loop has ended.
    pub(super) fn note_end(&self) {
        let mut state = self.lock();
        match replace(&mut *state, State::Ended) {
            State::Running | State::Ending => *state = State::Ending,
            State::Ended => {}
            State::Dropped(Dropped { message, receipt, .. }) => {
                drop(state);
                match receipt {
                    Some(receipt) => {
                        drop(settle(&*self.source, Some(receipt), &self.postponement(&message).into()))
                    }
                    None => self.warn_if_in_the_way(&message),
                }
            }
        }
    }

    /// Ends a loop that closes its source while it still holds this message, as before `return Err(..)`.
    ///
    /// The `receipt` has no tokens, so it goes past all wrappers.
    pub(super) fn end_at(&self, message: &Message, receipt: Receipt) {
        if matches!(replace(&mut *self.lock(), State::Ended), State::Ended) {
            return;
        }
        let nack = if self.may_postpone(message) {
            self.postponement(message)
        } else {
            self.warn_if_in_the_way(message);
            Nack::requeue_now(Message::DROPPED)
        };
        drop(settle(innermost(&*self.source), Some(receipt), &nack.into()));
    }

    fn may_postpone(&self, message: &Message) -> bool {
        self.returns(message) > Some(0) && !self.has_order()
    }

    /// Returns the nack that postpones a message, and warns.
    fn postponement(&self, message: &Message) -> Nack {
        let grows = self.source.capabilities().retries_overtake;
        let delay = DELAYS.delay(self.returns(message).filter(|_| grows).unwrap_or(1), 0);
        tracing::warn!(
            target: LOG, queue = self.source.queue_name(), id = message.id(), ?delay,
            "a message is being postponed: on its previous delivery, your loop exited without an ack or nack; \
             pass processing errors to `StreamDelivery::settle` instead of leaving the loop"
        );
        let cause = Cause::new(Message::DROPPED)
            .with_detail("a loop over the delivery stream ended without settling this message");
        Nack::requeue_after(delay, cause)
    }

    /// Warns about a requeued message, unless this is known to be its first return.
    fn warn_if_in_the_way(&self, message: &Message) {
        if self.returns(message) != Some(0) {
            tracing::warn!(
                target: LOG, queue = self.source.queue_name(), id = message.id(),
                "a message was requeued and may block the queue, because your loop over the delivery stream \
                 ended without settling it; pass processing errors to `StreamDelivery::settle` instead of \
                 leaving the loop"
            );
        }
    }

    fn requeue(&self, receipt: Option<Receipt>) {
        drop(settle(&*self.source, receipt, &Nack::requeue_now(Message::DROPPED).into()));
    }

    fn start_timer(self: &Arc<Self>) -> Option<AbortOnDropHandle<()>> {
        let clock = self.source.clock();
        // Weak, so that the program drops the source, and not this task.
        let exit = Arc::downgrade(self);
        let timer = tracked(&*self.source.clock(), async move {
            clock.sleep(DECISION_LIMIT).await;
            Weak::upgrade(&exit).inspect(|exit| exit.stop_waiting());
        });
        Some(AbortOnDropHandle::new(Handle::try_current().ok()?.spawn(timer)))
    }

    fn stop_waiting(&self) {
        let receipt = match &mut *self.lock() {
            State::Dropped(dropped) => dropped.receipt.take(),
            _ => None,
        };
        self.requeue(receipt);
    }

    /// Returns how often the message has returned to its queue, at least. `None` if the broker does not show that.
    fn returns(&self, message: &Message) -> Option<u32> {
        if self.source.capabilities().exact_attempts {
            message.returns()
        } else {
            Some(message.attempt() - 1)
        }
    }

    /// Returns true if later messages must not overtake. In an SQS FIFO queue, a postponed message holds its group back.
    fn has_order(&self) -> bool {
        self.source.capabilities().partitioned
            || innermost(&*self.source).internals().is_some_and(|engine| engine.state.has_order())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
