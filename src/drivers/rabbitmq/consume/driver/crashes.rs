//! Counts crashes in a classic queue, so that a poison message, which kills each process that handles it, is
//! dead-lettered in the end.
//!
//! A classic queue counts no deliveries, and has only the flag `redelivered`. So the count is a header
//! (`unsettled_deliveries`), and to raise it, the source publishes a *copy* and acks the original. The copy joins the
//! end of the queue. A *suspect* is a redelivered message against which a crash is counted.
//!
//! A crash is not the only cause of that flag, and the others must neither count nor reorder the queue:
//!
//! | cause | how it is told from a crash |
//! |---|---|
//! | a requeue by this source | `requeue_and_expect` keeps `is_returned_by_other` from being set |
//! | a channel that this source has lost | only the first channel of a source counts anything |
//! | a deploy, or a requeue by another process | a first count needs the evidence of a [`CrashMarker`] |
//!
//! Raising an existing count needs no evidence, so a low count can be too high. From 10 on (`Message::SUSPICIOUS`), a
//! message is handled alone, and its requeue is a copy, too, so that only a crash or a lost channel sets its flag.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::join_all;
use lapin::Consumer;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use tokio::sync::Mutex;

use super::{Access, RabbitDriver};
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::CRASH_MARKER;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::consume::consumer_mode::ConsumerMode;
use crate::drivers::rabbitmq::consume::subscription::Token;
use crate::drivers::rabbitmq::inspect::profile::Kind;
use crate::drivers::rabbitmq::message::{short, table, text};
use crate::drivers::rabbitmq::rules::counted_for;
use crate::drivers::rabbitmq::rules::risks::Hazard;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::Risk;

/// The time for which a source keeps the marker after its last redelivered message. Further ones may follow.
const LINGER: Duration = Duration::from_secs(5);

/// The number of redelivered messages without a count that one source suspects if the marker shows a crash. Each
/// becomes a copy at the end of the queue, so a poison message behind them is nearer to the front after the next crash.
const SUSPECTS_AFTER_CRASH: usize = 100;
/// The same if the marker cannot be used. It is low, because it also applies after each deploy. The manual states it.
const SUSPECTS_WITHOUT_MARKER: usize = 8;

/// The time after which the broker deletes an abandoned marker. It outlasts the pause before a restart. It cannot
/// change, because the broker refuses to declare a queue again with other arguments.
const EXPIRY_MILLIS: i64 = 3_600_000;

/// The time in which another source consumes a marker that it has just created, or deletes one that it has left.
const HEAD_START: Duration = Duration::from_millis(200);

/// The timeout for taking or leaving the marker. Messages wait meanwhile.
const MARKER_TIMEOUT: Duration = Duration::from_secs(3);

const OPERATION: &str = "check for a crash";

#[derive(Default)]
pub(super) struct CrashCounter {
    /// True once a consumer or a stream reads the source. Tools leave messages as they are.
    pub(super) is_wanted: AtomicBool,
    /// Held across calls of the broker, and taken before the driver's `changing` lock.
    state: Mutex<CrashState>,
}

#[derive(Default)]
struct CrashState {
    /// The generation of the first channel that has delivered a message.
    first_channel: Option<u64>,
    /// How many more messages without a count may become suspects. With `marked`, it has these states:
    ///
    /// | `suspects_left` | `marked` | state |
    /// |---|---|---|
    /// | `None` | `None` | the marker was not needed yet, or was left. The next such message takes it |
    /// | `Some` | `Some` | the source consumes the marker. The number starts at 0 unless that was abandoned |
    /// | `Some` | `None` | taking it has failed, and is not tried again |
    suspects_left: Option<usize>,
    marked: Option<Marked>,
    /// True once a redelivered message has arrived.
    has_seen_return: bool,
}

/// The marker, and the redelivered messages for which a source keeps it.
struct Marked {
    marker: CrashMarker,
    tokens: Vec<Token>,
    needed_at: Instant,
}

impl RabbitDriver {
    /// Returns the fetched messages without those that a copy has replaced.
    pub(super) async fn count_crashes(
        &self,
        fetched: Vec<(Message, Token)>,
    ) -> Result<Vec<(Message, Token)>> {
        if !self.counts_crashes() {
            return Ok(fetched);
        }
        let mut state = self.crashes.state.lock().await;
        self.leave_unused_marker(&mut state).await;
        let channel = fetched.first().map(|(_, token)| token.generation);
        state.first_channel = state.first_channel.or(channel);
        // On a later channel, the redeliveries may be this source's own, from the channel that it has lost.
        if channel != state.first_channel || !fetched.iter().any(|(_, token)| token.is_returned_by_other) {
            return Ok(fetched);
        }
        // This future is large.
        Box::pin(self.replace_suspects(fetched, &mut state)).await
    }

    /// Returns true for a classic queue that handlers read. An exclusive queue does not survive a crash, and the
    /// messages of a dead-letter queue stay as they are.
    pub(super) fn counts_crashes(&self) -> bool {
        let setup = self.setup();
        setup.profile.kind == Kind::Classic
            && self.crashes.is_wanted.load(Relaxed)
            && matches!(self.access, Access::Shared)
            && setup.dead_letters.queue != self.queue
    }

    async fn replace_suspects(
        &self,
        fetched: Vec<(Message, Token)>,
        state: &mut CrashState,
    ) -> Result<Vec<(Message, Token)>> {
        let has_uncounted = fetched
            .iter()
            .any(|(message, token)| token.is_returned_by_other && message.unsettled_deliveries() == 0);
        if has_uncounted && state.suspects_left.is_none() {
            self.take_marker(state).await;
        }
        let (mode, is_ordered) = self.on_open(|open| (open.planner.mode(), open.planner.keeps_order()))?;
        let count = fetched.len();
        let mut steps = Vec::with_capacity(count);
        for (mut message, token) in fetched {
            let is_suspect = token.is_returned_by_other && state.suspects(&message, &token, mode);
            steps.push(async move {
                // A copy would join the end of the queue, so an ordered source only flags its suspect.
                if is_suspect && !is_ordered && self.replace_suspect(&message, &token).await {
                    return None;
                }
                message.crash_facts_mut().is_uncounted = is_suspect;
                Some((message, token))
            });
        }
        let kept = Vec::from_iter(join_all(steps).await.into_iter().flatten());
        if kept.len() < count {
            self.await_acks().await?;
        }
        Ok(kept)
    }

    /// Returns false if the message stays as it is.
    async fn replace_suspect(&self, message: &Message, token: &Token) -> bool {
        let crashes = message.unsettled_deliveries().saturating_add(1);
        let copy =
            counted_for(&message.clone().with_unsettled_deliveries(crashes), &self.queue).with_id_origin();
        let replaced = self.return_copy(token, &copy, Duration::ZERO).await;
        let id = message.id();
        match &replaced {
            Ok(()) => tracing::info!(
                target: LOG, queue = self.queue, id, crashes,
                "a redelivered message may have been in flight during a crash; republished it at the back \
                 of the queue, because a classic queue cannot count its crashes otherwise"
            ),
            // The consumer warns about the message.
            Err(error) => tracing::debug!(
                target: LOG, queue = self.queue, id, error = %Escaped(Chain(error)), "could not count a crash"
            ),
        }
        replaced.is_ok()
    }

    /// Waits until the broker has the acks of the originals. Otherwise, the next crash would double them.
    async fn await_acks(&self) -> Result<()> {
        let _guard = self.changing.lock().await;
        let answered = self.on_open(|open| open.round_trip("receive"))?.await;
        // Closing the channel returns the other messages of this fetch.
        answered.inspect_err(|_| self.lock().close())
    }

    async fn take_marker(&self, state: &mut CrashState) {
        match CrashMarker::take(&self.client, &self.queue).await {
            Ok(marker) => {
                state.suspects_left = Some(if marker.was_abandoned { SUSPECTS_AFTER_CRASH } else { 0 });
                state.marked = Some(Marked { marker, tokens: Vec::new(), needed_at: SystemClock.now() });
            }
            Err(error) => {
                state.suspects_left = Some(SUSPECTS_WITHOUT_MARKER);
                self.warn_about_marker(&error);
            }
        }
    }

    fn warn_about_marker(&self, error: &Error) {
        let marker = CrashMarker::name(&self.queue);
        let harm = format!(
            "up to {SUSPECTS_WITHOUT_MARKER} redelivered messages may be delayed or reordered, because windlass \
             failed to set up {marker:?}, the queue that it uses for crash detection"
        );
        if lacks_permission(error) {
            let fix = "grant the user the configure and read permissions on `*.wait.redelivered`".into();
            let hazard = Hazard { risk: Risk::NoCrashMarker, harm, fix };
            self.client.risks().report(&self.queue, [hazard], &self.options.accepted_risks);
        } else {
            tracing::warn!(target: LOG, queue = self.queue, error = %Escaped(Chain(error)), "{}", Escaped(&harm));
        }
    }

    /// Leaves the marker once its redelivered messages are settled, and no further one has arrived for `LINGER`.
    async fn leave_unused_marker(&self, state: &mut CrashState) {
        let Some(marked) = &mut state.marked else { return };
        let now = SystemClock.now();
        if !marked.tokens.is_empty() {
            marked.needed_at = now;
            marked.tokens.retain(|token| self.with(token, |_| ()).is_ok());
        } else if after(marked.needed_at, LINGER) <= now {
            Box::pin(state.leave_marker()).await;
        }
    }

    /// Shows the next process that this one has not crashed.
    pub(super) async fn end_crash_counting(&self) {
        if let Some(mut state) = within(&SystemClock, MARKER_TIMEOUT, self.crashes.state.lock()).await {
            state.leave_marker().await;
        }
    }
}

impl CrashState {
    async fn leave_marker(&mut self) {
        if let Some(Marked { marker, .. }) = self.marked.take() {
            self.suspects_left = None;
            marker.leave().await;
        }
    }

    /// Notes a redelivered message. Returns true if a crash counts against it.
    fn suspects(&mut self, message: &Message, token: &Token, mode: ConsumerMode) -> bool {
        let is_first = !std::mem::replace(&mut self.has_seen_return, true);
        if let Some(marked) = &mut self.marked {
            marked.tokens.push(Token { kept: None, ..token.clone() });
        }
        match (message.unsettled_deliveries(), &mut self.suspects_left) {
            // A first crash needs the evidence of the marker, which sets this budget. A message with a count needs none.
            (0, Some(left @ 1..)) => {
                *left -= 1;
                true
            }
            (0, _) => false,
            (..Message::SUSPICIOUS, _) => true,
            // Such a message runs alone, so in the mode `Free`, the crashed process held no other. In other modes, a
            // consumer stays subscribed, and holds later messages meanwhile. Only the first redelivered one has run.
            _ => mode == ConsumerMode::Free || is_first,
        }
    }
}

/// A consumer of the empty queue `<queue>.wait.redelivered`, the *marker*, which shows whether a process has crashed
/// while it held redelivered messages.
///
/// Each source with such messages consumes the marker, and the last one deletes it. So only a crash or a lost
/// connection leaves it without a consumer, or *abandoned*. A poison message therefore counts from its second crash on.
struct CrashMarker {
    name: ShortString,
    channel: Channel,
    consumer: Consumer,
    /// True if the marker was there without a consumer.
    was_abandoned: bool,
}

impl CrashMarker {
    pub(in crate::drivers::rabbitmq) fn name(queue: &str) -> String {
        format!("{queue}{CRASH_MARKER}")
    }

    async fn take(client: &Client, queue: &str) -> Result<Self> {
        let name = short("the queue name", &Self::name(queue))?;
        with_timeout(async {
            let was_abandoned = is_abandoned(client, name.as_str()).await?;
            let (channel, consumer) = match consume_marker(client, &name).await {
                // Its last consumer has deleted it just now.
                Err(error) if error.kind() == ErrorKind::NotFound => consume_marker(client, &name).await?,
                consumed => consumed?,
            };
            Ok(Self { name, channel, consumer, was_abandoned })
        })
        .await
    }

    async fn leave(self) {
        let Self { name, channel, consumer, .. } = &self;
        let left = with_timeout(async {
            channel.call(OPERATION, channel.basic_cancel(consumer.tag(), Default::default())).await?;
            let options =
                QueueDeleteOptions { if_unused: true, if_empty: true, ..QueueDeleteOptions::default() };
            channel.call(OPERATION, channel.queue_delete(name.clone(), options)).await
        });
        if let Err(error) = left.await {
            let queue = name.as_str();
            tracing::debug!(target: LOG, queue, error = %Escaped(Chain(&error)), "the marker stays for other sources, or expires");
        }
    }
}

impl Drop for CrashMarker {
    fn drop(&mut self) {
        // As for a subscription: lapin must not cancel the consumer after the channel has closed.
        let _ = self.channel.close(200, "".into()).now_or_never();
    }
}

async fn is_abandoned(client: &Client, marker: &str) -> Result<bool> {
    if !lacks_consumer(client, marker).await? {
        return Ok(false);
    }
    SystemClock.sleep(HEAD_START).await;
    lacks_consumer(client, marker).await
}

async fn lacks_consumer(client: &Client, marker: &str) -> Result<bool> {
    match client.look_up(OPERATION, marker).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        found => Ok(found?.consumer_count() == 0),
    }
}

/// Creates the marker if it is missing, and becomes its consumer.
async fn consume_marker(client: &Client, name: &ShortString) -> Result<(Channel, Consumer)> {
    let channel = client.consuming().channel().await?;
    let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let arguments =
        table([("x-queue-type", text("classic")), ("x-expires", AMQPValue::LongLongInt(EXPIRY_MILLIS))]);
    channel.call(OPERATION, channel.queue_declare(name.clone(), options, arguments)).await?;
    let consume_marker =
        channel.basic_consume(name.clone(), "".into(), BasicConsumeOptions::default(), FieldTable::default());
    let consumer = channel.call(OPERATION, consume_marker).await?;
    Ok((channel, consumer))
}

async fn with_timeout<T>(commands: impl Future<Output = Result<T>>) -> Result<T> {
    within(&SystemClock, MARKER_TIMEOUT, commands)
        .await
        .unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, OPERATION)))
}
