//! Implements [`Driver`] for one queue over AMQP 1.0, on a [`Link`] that reconnects when it is needed.
//!
//! A delivery is settled with an *outcome*. `Modified` tells a quorum queue to delay or dead-letter the message, and
//! carries the changed headers as annotations. Where the broker cannot do that, the source publishes a *copy*, and
//! accepts the original only after the copy's confirmation, so that a crash duplicates the message and never loses it.
//!
//! | action | shared queue | exclusive queue (`Usage::Own`: that of `claim` or `subscribe`) |
//! |---|---|---|
//! | remove | `Accepted` | `Accepted` |
//! | requeue | `Released` | `Released` |
//! | retry | `Modified`, with a delivery time | a copy, which waits in a wait queue (`wait_queues.rs`) |
//! | dead-letter | `Modified` if the broker *moves* it (`prepare_moves`), or else a copy | a copy |
//!
//! If a retry fails with `Refused`, the engine keeps the message unsettled, and lets it wait in the process. After most
//! other errors, it requeues the message, which repeats the same attempt without a delay. So the kind of an error
//! matters.
//!
//! `link.rs` has the credit and the deliveries, and `subscription.rs` opens the link. The *restorer* (`restore.rs`)
//! declares queues and bindings again after a lost connection. During a memory or disk *alarm*, the broker delivers
//! messages, but accepts neither copies nor management requests.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fe2o3_amqp::types::definitions::Fields;
use fe2o3_amqp::types::messaging::{Accepted, DeliveryState, Modified, Released};
use fe2o3_amqp::types::primitives::{Symbol, Value};
use futures::future::join_all;
use tokio::sync::{Mutex, OnceCell};

use super::checks::check_target;
use super::connection::{LOG, from_queue};
use super::errors::in_alarm;
use super::exclusive::{self, Exclusive};
use super::link::{Link, Slot, Token};
use super::management::Management;
use super::publisher::Publisher;
use super::subscription::{Receiver, Subscription, Usage};
use super::wait_queues::TargetQueue;
use super::{names, retry_marker};
use crate::broker::backend::View;
use crate::broker::topology::standard::standard_queue;
use crate::broker::topology::subscriber_stem;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, within};
use crate::codec::queue::missing;
use crate::drivers::rabbitmq::delay::{DelayPath, DelayPathBuilder, Group};
use crate::drivers::rabbitmq::facts::keyed;
use crate::drivers::rabbitmq::facts::priorities::Levels;
use crate::drivers::rabbitmq::restore::lock::LastSeen;
use crate::drivers::rabbitmq::rules::declaration::Declaration;
use crate::drivers::rabbitmq::rules::late_returns::{DELIVERY_TIME, out_of_order};
use crate::drivers::rabbitmq::rules::{
    self, ANNOTATION, ATTEMPT, REQUEUED_OUT_OF_ORDER, STEP_TIMEOUT, UNSETTLED, counted_for, owner_header,
    take_requeued, unanswered,
};
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::drivers::shared::facts::BrokerKind;
use crate::drivers::shared::publishing::gate::OnOutage;
use crate::engine::{
    Action, Check, Credit, Driver, EditMarker, Fetch, Findings, RetryStore, SortedQueue, SourceFacts,
};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::{HeaderValue, Message};
use crate::source::{Capabilities, DeadLetter, Destination, KeyFacts, Prefetch, RetryLimits};

pub(super) struct Amqp10Driver {
    subscription: Arc<Subscription>,
    publisher: Arc<Publisher>,
    receiver: Reconnecting<Receiver>,
    /// Held while the credit changes, because only one task can wait for the reply.
    changing: Mutex<()>,
    /// The last time at which the dead-letter queue was known to exist, so that not every letter has to check that.
    dead_letters_seen: LastSeen,
    /// The name of the queue that records the attempts of retries in this process (`retry_marker.rs`). `None` for an
    /// exclusive queue, which no other process continues, for a scan, and if the name would be too long.
    retry_marker: Option<String>,
}

impl Amqp10Driver {
    pub(super) fn new(subscription: Arc<Subscription>, publisher: Arc<Publisher>) -> Self {
        let shared = Arc::clone(&subscription);
        let receiver =
            Reconnecting::new(&subscription.server.dialer, move || Receiver::open(Arc::clone(&shared)));
        let retry_marker =
            rules::retry_marker::name(&subscription.queue).filter(|_| subscription.purpose == Usage::Consume);
        Self {
            subscription,
            publisher,
            receiver,
            changing: Mutex::default(),
            dead_letters_seen: LastSeen::default(),
            retry_marker,
        }
    }

    /// Creates an exclusive queue at once, so that the caller gets the error.
    pub(super) async fn create_and_consume(&self) -> Result<()> {
        // The errors of a connect count as transient, but a missing permission or a name that is in use will last.
        self.receiver.get().await.map(drop).map_err(|error| {
            let lasts = error.is_for_missing_permission()
                || matches!(
                    error.kind(),
                    ErrorKind::AlreadyClaimed | ErrorKind::Invalid | ErrorKind::Unsupported
                );
            if lasts { error.with_transient(false) } else { error }
        })
    }

    /// Returns the queue for the dead letters that the source publishes itself.
    fn dead_letter_queue(&self) -> String {
        let Subscription { queue, options, purpose, .. } = &*self.subscription;
        match purpose {
            Usage::Own(Exclusive::Subscriber) => options.dead_letters_of(&subscriber_stem(queue)),
            _ => options.dead_letters_of(queue),
        }
    }

    /// Returns true if the queue has the arguments of `create_keyed_queue`, so that the order of each key must be kept.
    fn is_keyed(&self) -> bool {
        self.subscription.checks.read(|queue| keyed::obstacle(&queue.arguments).is_none()) == Some(true)
    }

    /// Returns `Some` if the queue sorts by priority, and the engine may ask it for further messages to find urgent ones.
    /// That requeues and reorders messages, which a single active consumer or a queue that delays requeues does not
    /// allow.
    fn sorted_queue(&self) -> Option<SortedQueue> {
        let scale = self.subscription.checks.read(|queue| {
            let is_free = !queue.has_single_consumer() && !queue.delays_requeues();
            Levels::of(&queue.arguments, None).scale().filter(|_| is_free)
        })??;
        let pushed = self.receiver.current()?.slot.lock().as_ref()?.sortable_arrivals()?;
        Some(SortedQueue { scale, pushed })
    }

    fn connected(&self, operation: &'static str) -> Result<Arc<Receiver>> {
        self.receiver.current().ok_or_else(|| Error::new(ErrorKind::Disconnected, operation))
    }

    async fn connect(&self) -> Result<Arc<Receiver>> {
        // Each error counts as transient, because a missing queue or a refused login can be repaired while the source
        // runs.
        let receiver = self.receiver.get().await.map_err(|error| error.with_transient(true))?;
        receiver.slot.set_released(false);
        Ok(receiver)
    }

    async fn replace_over_limit(&self, receiver: &Receiver) -> Result<()> {
        replace_over_limit_letters(&self.subscription.queue, &receiver.slot, &self.publisher).await
    }

    /// Closes the link, and deletes an exclusive queue.
    async fn end(&self, link: Link, receiver: &Receiver) -> Result<()> {
        let (session, Subscription { server, purpose, queue, .. }) =
            (link.close().await?, &*self.subscription);
        if *purpose == Usage::Own(Exclusive::Claim)
            && let Err(error) = Box::pin(DelayPathBuilder::release_claim(
                queue,
                TargetQueue { server, queue, owner: None }.commands(),
            ))
            .await
        {
            tracing::debug!(
                target: LOG, queue, error = %Escaped(Chain(&error)),
                "the exchange for delayed messages stays for the next owner"
            );
        }
        if let (Usage::Own(_), Some(queue)) = (purpose, receiver.description.get())
            && let Err(error) = exclusive::delete(server, "close", session, &queue.name).await
        {
            let error = Chain(&error);
            tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(&error), "the queue ends with its connection instead");
        }
        Ok(())
    }
}

/// The settlement of a batch. Its dead letters share their requests to the broker.
struct Settlement<'a> {
    driver: &'a Amqp10Driver,
    receiver: &'a Receiver,
    /// The result of `prepare_moves`, which the first dead letter of the batch runs for all.
    is_moved: OnceCell<Result<bool>>,
}

impl Settlement<'_> {
    async fn settle(&self, token: &Token, action: &Action) -> Result<()> {
        let outcome: DeliveryState = match action {
            _ if token.has_lost_its_link() => return Err(Error::new(ErrorKind::Stale, "settle")),
            Action::Remove => Accepted {}.into(),
            Action::Requeue => Released {}.into(),
            Action::Extend => return Ok(()),
            Action::Retry { message, delay } => match self.driver.subscription.purpose {
                // This future is large.
                Usage::Own(exclusive) => {
                    Box::pin(self.retry_as_copy(exclusive, token, message, *delay)).await?
                }
                _ => {
                    self.check_delays()?;
                    let Subscription { queue, checks, .. } = &*self.driver.subscription;
                    checks.warn_if_retry_expires(queue, message);
                    retry_outcome(token, queue, message, *delay).into()
                }
            },
            // This future is large.
            Action::DeadLetter(message) => Box::pin(self.dead_letter(token, message)).await?,
        };
        self.receiver.slot.with(|link| link.settle(token, outcome))??;
        self.receiver.slot.flush_soon();
        Ok(())
    }

    /// Refuses a retry, so that it waits in the process, unless the queue is known to delay it. A classic queue would
    /// deliver the message again at once, as the same attempt.
    fn check_delays(&self) -> Result<()> {
        let is_quorum = self.receiver.description.get().map(|found| found.declaration.is_quorum());
        let text = match is_quorum.or_else(|| self.driver.subscription.checks.read(Declaration::is_quorum)) {
            Some(true) => return Ok(()),
            Some(false) => "only quorum queues can delay messages over AMQP 1.0; use a quorum queue, or \
                connect with `amqp://`"
                .to_owned(),
            None => String::from(
                "cannot schedule a delayed retry during a memory or disk alarm; free up memory or disk space on \
                 the broker",
            ),
        };
        Err(Error::new(ErrorKind::Refused, "retry").with_message(text).with_transient(false))
    }

    /// Stores the next attempt of a message from an exclusive queue. After `Refused`, the retry waits in the process.
    async fn retry_as_copy(
        &self,
        exclusive: Exclusive,
        token: &Token,
        message: &Message,
        delay: Duration,
    ) -> Result<DeliveryState> {
        let Amqp10Driver { subscription, publisher, .. } = self.driver;
        let refused =
            |error: Error| Error::new(ErrorKind::Refused, "retry").with_transient(false).with_source(error);
        if token.returned.is_none() {
            return Err(refused(unreadable("retry")));
        }
        self.check_copy("retry", token)?;
        let name = &subscription.queue;
        let queue = self.receiver.description.get().map_or(name, |description| &description.name);
        let copy = &counted_for(&message.clone().with_unsettled_deliveries(0), queue);
        let stored = if delay.is_zero() && !DelayPath::is_needed(queue, copy) {
            publisher.publish_for(name, &names::queue(queue), copy, OnOutage::Fail).await
        } else {
            // A subscriber's wait queues must expire, because its queue never returns under the same name. For that
            // reason, they also need no connection number to tell them apart.
            let group = if exclusive == Exclusive::Subscriber { Group::Temporary(0) } else { Group::Usual };
            let target = TargetQueue {
                server: &subscription.server,
                queue,
                owner: Some(Arc::clone(&self.receiver.slot)),
            };
            target
                .send(
                    &subscription.delay_paths,
                    publisher,
                    name,
                    &DelayPath::new(queue, delay, group),
                    copy,
                    OnOutage::Fail,
                )
                .await
        };
        match stored {
            // A requeue would repeat this attempt for ever.
            Err(error) if error.kind() == ErrorKind::Invalid => Err(refused(error)),
            stored => stored.map(|()| Accepted {}.into()),
        }
    }

    /// Returns an error if a copy must not be published now.
    fn check_copy(&self, operation: &'static str, token: &Token) -> Result<()> {
        // The broker may have taken the message back, and delivers it again.
        if !self.receiver.slot.with(|link| link.read_arrived().map(|()| link.holds(token)))? {
            return Err(Error::new(ErrorKind::Stale, "settle"));
        }
        // The copy would wait for its timeout, and hold up the messages that could end the alarm.
        if self.receiver.slot.with(|link| Ok(link.is_blocked()))? {
            return Err(in_alarm(operation));
        }
        Ok(())
    }

    /// Returns the outcome for a dead letter. Publishes a copy first, unless the broker moves it.
    async fn dead_letter(&self, token: &Token, message: &Message) -> Result<DeliveryState> {
        if self.is_moved.get_or_init(|| self.prepare_moves()).await.clone()? {
            return Ok(dead_letter_outcome(token, message).into());
        }
        if token.returned.is_none() {
            return Err(unreadable("dead-letter"));
        }
        self.check_copy("dead-letter", token)?;
        self.publish_copy(&message.clone().with_attempt(1).with_unsettled_deliveries(0)).await?;
        Ok(Accepted {}.into())
    }

    /// Returns true if the broker moves the dead letters of this batch, and makes sure that their destination exists.
    ///
    /// The broker does not confirm a move, and drops a letter without a destination unless the queue dead-letters at
    /// least once. The arguments do not prove that it does: a policy with `overflow` ends that, and no client can read
    /// policies. So each batch checks.
    async fn prepare_moves(&self) -> Result<bool> {
        let Subscription { server, queue, options, .. } = &*self.driver.subscription;
        let mut node = Management::new(server, "dead-letter");
        let description = match self.receiver.description.get() {
            Some(known) => known,
            None => {
                let found = node.describe(queue).await?;
                self.receiver.description.get_or_init(|| found)
            }
        };
        let Some(target) = description.moves_dead_letters_to(options) else { return Ok(false) };
        // The check needs a new connection, which can fail while the link still works. So report a refusal, and not a
        // lost connection. The engine then lets the letter wait, and offers it again without running its handler.
        let unchecked = |advice: &str, error: Error| {
            let text = format!("cannot check that the destination of the dead letter exists; {advice}");
            Error::new(ErrorKind::Refused, "dead-letter").with_message(text).with_source(error)
        };
        if let Err(error) = node.connect().await {
            return Err(unchecked("if the broker limits connections, allow one more connection", error));
        }
        match check_target(&mut node, target, options).await {
            Err(error) if error.kind() == ErrorKind::NotFound && self.may_create_queue() => {
                self.driver.dead_letters_seen.forget_before(SystemClock.now()).await;
            }
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(unchecked("the letter stays in its queue until the broker answers", error));
            }
            checked => checked?,
        }
        if self.may_create_queue() {
            self.ensure_dead_letter_queue(&mut node).await?;
        }
        Ok(true)
    }

    /// Returns true if dead letters go to the default `<queue>.dlq`. A queue that an option chooses is never created
    /// here.
    fn may_create_queue(&self) -> bool {
        let options = &self.driver.subscription.options;
        options.dead_letter_queue.is_none() && !options.native_dead_letters
    }

    /// Waits for another replica that creates the dead-letter queue, or else creates a missing one.
    async fn ensure_dead_letter_queue(&self, node: &mut Management<'_>) -> Result<()> {
        let queue = standard_queue(&self.driver.dead_letter_queue());
        self.driver.dead_letters_seen.check_if_due(Box::pin(node.ensure_exists(&queue))).await
    }

    async fn publish_copy(&self, copy: &Message) -> Result<()> {
        let name = self.driver.dead_letter_queue();
        let store = async || {
            if self.may_create_queue() {
                let mut node = Management::new(&self.driver.subscription.server, "dead-letter");
                self.ensure_dead_letter_queue(&mut node).await?;
            }
            self.driver.publisher.publish_copy(&name, copy).await
        };
        let is_missing = |error: &Error| error.kind() == ErrorKind::Unroutable;
        let start = SystemClock.now();
        let mut published = store().await;
        if self.may_create_queue() && published.as_ref().is_err_and(is_missing) {
            self.driver.dead_letters_seen.forget_before(start).await;
            published = store().await;
        }
        published.map_err(|error| if is_missing(&error) { missing("dead-letter", &name) } else { error })
    }
}

fn unreadable(operation: &'static str) -> Error {
    let text = "the message cannot be read over AMQP 1.0; consume it with `amqp://`";
    Error::new(ErrorKind::Unsupported, operation).with_message(text)
}

impl Driver for Amqp10Driver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.subscription.queue
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        let Subscription { queue, options, checks, .. } = &*self.subscription;
        if !options.native_dead_letters || options.dead_letter_queue.is_some() {
            return Destination::Queue(self.dead_letter_queue());
        }
        let target = checks.read(|found| found.dead_letter_target(queue).map(Destination::from));
        target.flatten().unwrap_or(Destination::Unknown)
    }

    fn facts(&self) -> SourceFacts {
        let Subscription { server, checks, purpose, .. } = &*self.subscription;
        // A copy goes to the end of its queue.
        let retries_with_copies = matches!(purpose, Usage::Own(_));
        let capabilities = Capabilities::new()
            .with_retries_overtake(!retries_with_copies)
            .with_wait_queues(retries_with_copies);
        let usual = SourceFacts::new("rabbitmq", capabilities);
        let usual =
            SourceFacts { is_subscriber: matches!(purpose, Usage::Own(Exclusive::Subscriber)), ..usual };
        // Each pause or stop would delay all prefetched messages.
        let delays_requeues = checks.read(Declaration::delays_requeues) == Some(true);
        SourceFacts {
            prefetch_time: if delays_requeues { Duration::ZERO } else { usual.prefetch_time },
            keys: KeyFacts { is_left_to_consumer: self.is_keyed(), ..KeyFacts::default() },
            retry_limits: RetryLimits { retention: checks.queue_ttl(), ..BrokerKind::AMQP10.retry_limits },
            retry_store: if self.retry_marker.is_some() { RetryStore::Marker } else { RetryStore::None },
            needs_checks: purpose.has_bindings(),
            lost_connections: server.dialer.lost_connections(),
            is_outage_logged: server.dialer.has_just_warned(),
            sorted: self.sorted_queue(),
            ..usual
        }
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        let Subscription { server, queue, options, checks, purpose, restorer, .. } = &*self.subscription;
        // Without a link, the queue may be missing or have another owner.
        let has_link = self.receiver.current().is_some();
        let restored = if has_link { restorer.check_bindings(queue) } else { Ok(()) };
        let mut findings = match purpose {
            Usage::Consume => checks.check(request, server, View { queue, options }).await?,
            _ => Findings::default(),
        };
        // Asks for another check soon if bindings may still have to be restored. An exclusive queue loses them with its
        // link.
        findings.is_provisional |= !has_link && (*purpose != Usage::Consume || restorer.is_restoring(queue));
        restored.map(|()| findings)
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let receiver = self.connected("receive")?;
        self.replace_over_limit(&receiver).await?;
        // A `delayed-retry-type` policy has delayed requeued messages, so that later ones have overtaken them (see
        // `rules/late_returns.rs`). On a keyed queue, going on would break the order.
        let has_late_returns = receiver.slot.with(|link| {
            link.read_arrived()?;
            Ok(link.late_returns.is_found())
        })?;
        if has_late_returns && self.is_keyed() {
            return Err(out_of_order(&self.subscription.server.options.virtual_host, self.queue_name()));
        }
        match receiver.slot.with(|link| Ok((link.fetch(max, bytes), link.is_silent())))? {
            (messages, true) if messages.is_empty() => Err(unanswered("receive", self.queue_name())),
            // The retry of an exclusive queue is a copy, which does not expire.
            (messages, _) if matches!(self.subscription.purpose, Usage::Own(_)) => Ok(messages),
            (messages, _) => {
                let (queue_ttl, now) = (self.subscription.checks.queue_ttl(), SystemClock.wall());
                let add_retention = |(message, token)| (with_queue_ttl(message, queue_ttl, now), token);
                Ok(messages.into_iter().map(add_retention).collect())
            }
        }
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let Some(receiver) = &self.receiver.current() else {
            return Ok(vec![Err(Error::new(ErrorKind::Stale, "settle")); batch.len()]);
        };
        if batch.iter().all(|(_, action)| matches!(action, Action::Remove)) {
            let results = receiver.slot.with(|link| {
                link.read_arrived()?;
                Ok(batch.iter().map(|(token, _)| link.ack(token)).collect())
            });
            receiver.slot.flush_soon();
            return results;
        }
        let settlement = Settlement { driver: self, receiver, is_moved: OnceCell::new() };
        Ok(join_all(batch.iter().map(|(token, action)| settlement.settle(token, action))).await)
    }

    async fn read_retry_marker(&self) -> Result<Vec<Bytes>> {
        let Some(marker) = &self.retry_marker else { return Ok(Vec::new()) };
        retry_marker::read(&self.subscription.server, marker).await
    }

    async fn edit_retry_marker(&self, edit: EditMarker<'_>) -> Result<()> {
        let Some(marker) = &self.retry_marker else { return Ok(()) };
        retry_marker::edit(&self.subscription.server, &self.publisher, marker, edit).await
    }

    async fn wait(&self) {
        if let Some(receiver) = self.receiver.current() {
            // After an error, the next fetch connects again.
            let _ = receiver.slot.wait_until(Link::has_arrivals).await;
        }
    }

    fn is_lost(&self, token: &Token) -> bool {
        let holds =
            |receiver: Arc<Receiver>| receiver.slot.lock().as_ref().is_some_and(|link| link.holds(token));
        !self.receiver.current().is_some_and(holds)
    }

    fn has_timed_out(&self) -> bool {
        let has_timed_out =
            |receiver: Arc<Receiver>| receiver.slot.lock().as_ref().is_some_and(|link| link.has_timed_out);
        self.receiver.current().is_some_and(has_timed_out)
    }

    async fn prefetch(&self, Credit { count, limits, further }: Credit) -> Result<()> {
        let _guard = self.changing.lock().await;
        *self.subscription.limits.lock() = limits;
        let receiver = if count == 0 { self.receiver.current() } else { Some(self.connect().await?) };
        let Some(Receiver { slot, .. }) = receiver.as_deref() else { return Ok(()) };
        // `Some` if the broker has sent, or may send, more than is wanted. It has the number of arrived messages to keep.
        let surplus = match further {
            Some(further) => slot.with(|link| link.probe(further))?,
            None => slot.with(|link| link.set_window(count, limits))?,
        };
        slot.flush()?;
        if surplus.is_some() {
            // Messages may still be in transit. Requeuing before the broker has confirmed the lower credit would miss
            // those, and could get the requeued ones back at once.
            from_queue("receive", self.queue_name(), slot.wait_until(|link| link.confirmed)).await?;
        }
        // With a count of 0, the source is being released, and `Driver::flush` follows. Only an unordered source that
        // goes on requeues its surplus here. An ordered one keeps it, because later messages could overtake a requeued
        // one.
        if count == 0 && limits.ordered {
            return keep_order(&self.subscription, slot, limits).await;
        }
        let Some(keep) = surplus.filter(|_| count > 0 && !limits.ordered) else {
            return Ok(()); // `flush` requeues the surplus, after the older messages
        };
        slot.with(|link| link.queue_release(keep))?;
        slot.flush()
    }

    async fn flush(&self) -> Result<()> {
        let _guard = self.changing.lock().await;
        let receiver = self.receiver.current();
        let Some(receiver @ Receiver { slot, description, .. }) = receiver.as_deref() else { return Ok(()) };
        // A link with credit is still consuming, and keeps its messages.
        if slot.lock().as_ref().is_none_or(|link| link.credit > 0) {
            return Ok(());
        }
        self.replace_over_limit(receiver).await?;
        slot.set_released(false); // keeps the link open for the reply
        slot.with(|link| link.queue_release(0))?;
        slot.flush()?;
        slot.with(Link::queue_echo)?;
        slot.flush()?;
        let confirmed =
            from_queue("release", self.queue_name(), slot.wait_until(|link| link.confirmed)).await;
        // A single active consumer must leave for the next one. Others stay, because an unused queue can expire.
        slot.set_released(description.get().is_none_or(|found| found.declaration.has_single_consumer()));
        confirmed
    }

    async fn close(&self) -> Result<()> {
        let receiver = self.receiver.close();
        if let Some(receiver) = &receiver {
            // This fails only if the link has ended, and its messages have returned.
            let _ = self.replace_over_limit(receiver).await;
        }
        drop(self.subscription.registration.lock().take());
        if self.subscription.purpose == Usage::Own(Exclusive::Claim) {
            self.subscription.restorer.release(self.queue_name());
        }
        let link = receiver.as_ref().and_then(|receiver| receiver.slot.lock().take());
        let closed = match link.zip(receiver) {
            Some((link, receiver)) => self.end(link, &receiver).await,
            None => Ok(()),
        };
        self.subscription.closing.close();
        self.subscription.closing.wait().await;
        closed
    }
}

/// Returns the outcome that delivers the message again after a delay, with its new attempt.
fn retry_outcome(token: &Token, queue: &str, message: &Message, delay: Duration) -> Modified {
    let returned = i64::from(token.returned.unwrap_or(0));
    // The message stays in its queue, where the broker's count goes on. `-returned` offsets it, so that the next attempt
    // starts without crashes.
    let (name, owner) = owner_header(message.attempt().into(), -returned, queue);
    let counts = [(ATTEMPT, message.attempt().into()), (UNSETTLED, (-returned).into()), (name, owner.into())];
    let mut annotations = annotations(message, counts);
    if !delay.is_zero() {
        let time = SystemClock.wall() + delay.min(LONGEST_WAIT);
        let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let time = Value::Long(i64::try_from(time).unwrap_or(i64::MAX));
        annotations.insert(Symbol::from(DELIVERY_TIME), time);
    }
    modified(false, annotations)
}

/// Returns the outcome that moves the message to the dead-letter queue, with the cause.
fn dead_letter_outcome(token: &Token, message: &Message) -> Modified {
    // An empty annotation removes its header. That clears the attempt and the record of an earlier dead-lettering, and
    // the new record in `message` then overrides it. The kind of a message does not change, so an earlier record of it
    // stays.
    let outdated = DeadLetter::HEADERS.into_iter().filter(|name| *name != DeadLetter::KIND).chain([ATTEMPT]);
    let outdated = outdated.map(|name| (name, HeaderValue::from("")));
    // The dead-letter queue continues the broker's count. `-returned` offsets it, so that the letter starts without
    // crashes.
    let returned = i64::from(token.returned.unwrap_or(0));
    modified(true, annotations(message, outdated.chain([(UNSETTLED, (-returned).into())])))
}

fn modified(undeliverable_here: bool, annotations: Fields) -> Modified {
    Modified {
        delivery_failed: Some(false),
        undeliverable_here: Some(undeliverable_here),
        message_annotations: Some(annotations),
    }
}

/// Returns annotations that change the headers of a message in its queue. They set `headers`, and all headers of
/// `message` that start with `windlass-`.
fn annotations<'a>(
    message: &'a Message,
    headers: impl IntoIterator<Item = (&'a str, HeaderValue)>,
) -> Fields {
    // The message stays without an id, so it needs no origin of one.
    let is_mark = |name: &str| name.starts_with("windlass-") && name != Message::ID_ORIGIN;
    let marks = message.headers().iter().filter(|(name, _)| is_mark(name));
    let marks = marks.map(|(name, value)| (name, value.clone()));
    let annotations = headers.into_iter().chain(marks).filter_map(|(name, value)| {
        // The broker converts only these types to AMQP 0-9-1.
        let value = match value {
            HeaderValue::Text(text) => Value::String(text),
            HeaderValue::Bool(value) => Value::Bool(value),
            HeaderValue::Timestamp(seconds) => Value::Long(i64::try_from(seconds).ok()?),
            value => Value::Long(value.as_i64()?),
        };
        Some((Symbol(format!("{ANNOTATION}{name}")), value))
    });
    annotations.collect()
}

/// Prepares an ordered source for requeuing its messages.
///
/// A quorum queue delivers requeued messages first, in the order of their return. If this source has taken only some of
/// those that an earlier one requeued, its own would end up behind the rest. So it takes the rest, too, and `flush` then
/// requeues them all in order.
async fn keep_order(
    Subscription { queue, checks, .. }: &Subscription,
    slot: &Slot,
    limits: Prefetch,
) -> Result<()> {
    // A classic queue requeues each message to its original position.
    let is_quorum = checks.read(Declaration::is_quorum) == Some(true);
    if !is_quorum || !slot.lock().as_mut().is_some_and(Link::take_is_among_requeued) {
        return Ok(());
    }
    // The further messages are only taken to be requeued. Without `ordered`, the link drops their contents above its
    // limit in bytes, and keeps only their delivery numbers.
    slot.with(|link| link.set_window(0, limits.with_ordered(false)))?;
    // If the queue delays requeues, taking a further message would delay that one, too.
    let delays_requeues = checks.read(Declaration::delays_requeues) == Some(true);
    if delays_requeues || !take_requeued(|most| take_step(queue, slot, most)).await? {
        tracing::warn!(target: LOG, queue, "{REQUEUED_OUT_OF_ORDER}");
    }
    Ok(())
}

/// Takes up to `most` messages. Returns true if further requeued ones may follow.
async fn take_step(queue: &str, slot: &Slot, most: usize) -> Result<bool> {
    slot.with(|link| link.queue_credit(most))?;
    slot.flush()?;
    within(&SystemClock, STEP_TIMEOUT, slot.wait_until(|link| link.credit == 0)).await.transpose()?;
    slot.with(|link| link.queue_credit(0))?;
    slot.flush()?;
    from_queue("release", queue, slot.wait_until(|link| link.confirmed)).await?;
    slot.with(|link| Ok(link.take_is_among_requeued()))
}

/// Sets the time at which the TTL of its queue ends for a message that has just arrived. A retry stays in its queue, so
/// that TTL keeps running.
///
/// The broker does not tell when it has enqueued a message, so the TTL counts from the publisher's timestamp. If the
/// message should have expired by that, the timestamp is from an earlier time, as after a redrive, and the end is
/// unknown.
fn with_queue_ttl(message: Message, queue_ttl: Option<Duration>, now: SystemTime) -> Message {
    let message = message.with_retention(queue_ttl);
    if message.deleted_at().is_some_and(|time| time < now) { message.with_retention(None) } else { message }
}

/// Replaces the [over-limit](super::link::is_over_limit) letters that have arrived with copies. Passes one on if its
/// copy fails.
///
/// The link holds such letters back, so that no release and no caller can requeue one. The source gets their copies
/// instead.
async fn replace_over_limit_letters(queue: &str, slot: &Slot, publisher: &Publisher) -> Result<()> {
    let over_limit = slot.with(Link::take_over_limit)?;
    if over_limit.is_empty() {
        return Ok(());
    }
    let copies =
        Vec::from_iter(over_limit.iter().map(|(letter, _)| letter.clone().with_unsettled_deliveries(0)));
    let published = join_all(copies.iter().map(|copy| publisher.publish_copy(queue, copy))).await;
    if let Some(error) = published.iter().find_map(|result| result.as_ref().err()) {
        tracing::warn!(
            target: LOG, queue, error = %Escaped(Chain(error)),
            "failed to reset the delivery count of dead letters, so the broker drops them if this queue has the \
             delivery limit that they have exceeded; fix the error, or raise that limit"
        );
    }
    slot.with(|link| {
        for ((letter, token), result) in over_limit.into_iter().zip(published) {
            link.end_over_limit(letter, token, result.is_ok());
        }
        Ok(())
    })?;
    slot.flush()
}

#[test]
fn a_message_expires_after_the_ttl_if_its_timestamp_can_be_that_of_its_arrival() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let deleted_at = |sent: Option<u64>, ttl: Option<u64>| {
        with_queue_ttl(Message::new("").with_ready_at(sent.map(at)), ttl.map(Duration::from_secs), at(1_000))
            .deleted_at()
    };
    assert_eq!(deleted_at(Some(990), Some(30)), Some(at(1_020)));
    assert_eq!(deleted_at(Some(990), None), None);
    assert_eq!(deleted_at(None, Some(60)), None);
    assert_eq!(deleted_at(Some(900), Some(60)), None);
}
