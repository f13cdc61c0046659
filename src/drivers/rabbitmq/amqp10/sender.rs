//! Sends messages on one connection, and passes each outcome to its caller.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fe2o3_amqp::frames::amqp::FrameBody;
use fe2o3_amqp::types::messaging::DeliveryState;
use fe2o3_amqp::types::performatives::{Disposition, Flow};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{Server, in_time, report_end};
use super::errors::{ALARM, ended, is_forbidden, lost};
use super::wire::{Session, sending};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::connecting::dialer::Watch;
use crate::drivers::shared::connecting::reconnect;
use crate::drivers::shared::publishing::size::check_size;
use crate::drivers::shared::publishing::window::Place;
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::ConnectionEvent;
use crate::network::url::Address;

/// The limit for messages that wait for one connection, or for their outcome.
pub(super) const MAX_UNCONFIRMED: u32 = 512;

/// The shortest silence for which a host is left. Below the default time limit, so that one failed publish is enough.
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// A message on its way to the broker.
pub(super) struct Outgoing {
    pub(super) address: String,
    /// The bytes that are not sent yet.
    pub(super) payload: Bytes,
    pub(super) outcome: oneshot::Sender<Result<DeliveryState>>,
    pub(super) _place: Arc<Place>,
}

impl Outgoing {
    fn end(self, outcome: Result<DeliveryState>) {
        let _ = self.outcome.send(outcome); // the caller may have stopped waiting
    }
}

/// A link on which each message names its address. A task writes the frames, so no caller can interrupt a message.
pub(super) struct Sender {
    messages: mpsc::Sender<Outgoing>,
    max_size: usize,
    is_blocked: watch::Receiver<bool>,
    /// Keeps the order of the callers that wait for the end of an alarm.
    turn: Mutex<()>,
    _task: AbortOnDropHandle<()>,
}

impl reconnect::Link for Sender {
    fn is_usable(&self) -> bool {
        !self.messages.is_closed()
    }
}

impl Sender {
    pub(super) async fn open(server: Arc<Server>) -> Result<Self> {
        let (mut session, host) = server.open().await?;
        let attached = in_time("publish", session.attach(sending(0, None))).await?;
        let (messages, waiting) = mpsc::channel(MAX_UNCONFIRMED as usize);
        let (blocked, is_blocked) = watch::channel(false);
        let transfers = Transfers {
            session,
            watch: server.dialer.connected("publish", &host),
            server,
            host,
            blocked,
            waiting,
            partial: None,
            unconfirmed: VecDeque::new(),
            silent_since: SystemClock.now(),
            next_delivery: 0,
            credit_end: 0,
            is_permitted: false,
        };
        transfers.report_alarm();
        let task = tokio::spawn(transfers.run());
        let max_size = attached.max_message_size.filter(|size| *size > 0);
        let max_size = max_size.and_then(|size| size.try_into().ok()).unwrap_or(usize::MAX);
        Ok(Self {
            messages,
            max_size,
            is_blocked,
            turn: Mutex::default(),
            _task: AbortOnDropHandle::new(task),
        })
    }

    /// Returns true during an alarm of the broker.
    pub(super) fn is_blocked(&self) -> bool {
        *self.is_blocked.borrow()
    }

    /// Returns the permit to send a message of this size.
    pub(super) async fn reserve(&self, size: usize) -> Result<mpsc::OwnedPermit<Outgoing>> {
        check_size(
            "publish",
            size,
            self.max_size,
            "send a smaller message, or raise the broker's `max_message_size`",
        )?;
        let ended = || Error::new(ErrorKind::Disconnected, "publish");
        // A message that waits here is certainly not stored when its time is over.
        if self.is_blocked() {
            let _turn = self.turn.lock().await;
            self.is_blocked.clone().wait_for(|is_blocked| !is_blocked).await.map_err(|_| ended())?;
        }
        self.messages.clone().reserve_owned().await.map_err(|_| ended())
    }
}

/// The state of the task. A message moves from `waiting` over `partial` to `unconfirmed`.
struct Transfers {
    session: Session,
    watch: Watch,
    server: Arc<Server>,
    host: Address,
    /// True during an alarm of the broker.
    blocked: watch::Sender<bool>,
    waiting: mpsc::Receiver<Outgoing>,
    partial: Option<Outgoing>,
    unconfirmed: VecDeque<(u32, Outgoing)>,
    /// The time of the last outcome, or at which the broker began to owe one.
    silent_since: Instant,
    next_delivery: u32,
    /// The number of the first delivery for which there is no credit.
    credit_end: u32,
    /// True after the first outcome. Until then, one message is sent alone. The broker ends the session at a forbidden
    /// message, and does not say which one it was.
    is_permitted: bool,
}

impl Transfers {
    async fn run(mut self) {
        let Err(error) = self.exchange_frames().await;
        self.waiting.close();
        report_end(&self.watch, &error);
        let is_known = is_forbidden(&error) && self.unconfirmed.len() == 1;
        let forbidden = self.unconfirmed.front().filter(|_| is_known).map(|(_, sent)| sent.address.clone());
        for (_, sent) in self.unconfirmed {
            sent.end(Err(if is_known { error.clone() } else { lost(error.clone()) }));
        }
        let fail = |unsent: Outgoing| {
            let is_transient = forbidden.as_ref() != Some(&unsent.address);
            unsent.end(Err(error.clone().with_transient(is_transient)));
        };
        self.partial.into_iter().for_each(fail);
        while let Some(unsent) = self.waiting.recv().await {
            fail(unsent);
        }
    }

    async fn exchange_frames(&mut self) -> Result<Infallible> {
        loop {
            match within(&SystemClock, self.session.heartbeat, poll_fn(|context| self.poll(context))).await {
                Some(ended) => return ended,
                None => self.session.queue(FrameBody::Empty)?,
            }
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Infallible>> {
        while let Poll::Ready(frame) = self.session.poll_next(context) {
            self.handle(frame?)?;
        }
        self.report_alarm();
        while self.session.accepts_transfers()
            && let Some(mut message) = self.partial.take().or_else(|| self.next_message(context))
        {
            self.session.queue_transfer(0, self.next_delivery, false, &mut message.payload)?;
            if message.payload.is_empty() {
                if self.unconfirmed.is_empty() {
                    self.silent_since = SystemClock.now();
                }
                self.unconfirmed.push_back((self.next_delivery, message));
                self.next_delivery = self.next_delivery.wrapping_add(1);
            } else {
                self.partial = Some(message);
            }
        }
        if self.should_leave(context) {
            self.server.pass_over(&self.host);
            return Poll::Ready(Err(lost(
                "the node is not confirming published messages, and may be cut off from its cluster",
            )));
        }
        std::task::ready!(self.session.poll_flush(context))?;
        Poll::Pending
    }

    /// Returns true if a caller has given up on a silent host, and there is another one. Before that, a message on a new
    /// connection could overtake an earlier one without an error.
    fn should_leave(&mut self, context: &mut Context<'_>) -> bool {
        self.server.options.hosts.len() > 1
            && !self.session.is_blocked()
            && self
                .unconfirmed
                .front_mut()
                .is_some_and(|(_, sent)| sent.outcome.poll_closed(context).is_ready())
            && after(self.silent_since, SILENCE_LIMIT) <= SystemClock.now()
    }

    /// Reports the beginning or the end of an alarm.
    fn report_alarm(&self) {
        let is_blocked = self.session.is_blocked();
        if *self.blocked.borrow() != is_blocked {
            self.blocked.send_replace(is_blocked);
            self.watch.report(if is_blocked {
                ConnectionEvent::blocked(ALARM)
            } else {
                ConnectionEvent::Unblocked
            });
        }
    }

    /// Returns the next message whose caller still waits, if one may be sent.
    fn next_message(&mut self, context: &mut Context<'_>) -> Option<Outgoing> {
        let has_credit = self.credit_end.wrapping_sub(self.next_delivery).cast_signed() > 0;
        let may_send = has_credit && (self.is_permitted || self.unconfirmed.is_empty());
        while may_send && let Poll::Ready(Some(message)) = self.waiting.poll_recv(context) {
            if !message.outcome.is_closed() {
                return Some(message);
            }
        }
        None
    }

    fn handle(&mut self, frame: FrameBody) -> Result<()> {
        match frame {
            FrameBody::Flow(Flow { delivery_count, link_credit: Some(credit), .. }) => {
                self.credit_end = delivery_count.unwrap_or(0).wrapping_add(credit);
            }
            FrameBody::Disposition(Disposition { first, last, state: Some(state), .. }) => {
                (self.is_permitted, self.silent_since) = (true, SystemClock.now());
                // The numbers wrap around.
                let count_before = |end: u32| {
                    self.unconfirmed.partition_point(|(number, _)| number.wrapping_sub(end).cast_signed() < 0)
                };
                let (start, end) = (count_before(first), count_before(last.unwrap_or(first).wrapping_add(1)));
                self.unconfirmed
                    .drain(start..end.max(start))
                    .for_each(|(_, sent)| sent.end(Ok(state.clone())));
            }
            FrameBody::Detach(detach) => return Err(ended(detach.error.as_ref())),
            _ => {}
        }
        Ok(())
    }
}
