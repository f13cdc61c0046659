//! Settles deliveries: sends acks, naks and in-progress acks, and copies dead letters.
//!
//! A batch takes three steps. [`Settler::verify`] fails the deliveries that the server has forgotten, because their
//! acks could delete other messages. [`Settler::first_step`] turns each action into a command or a copy.
//! [`Settler::send_commands`] sends the commands, and waits for their confirmations.
//!
//! A dead letter is stored before its original is acked. So a crash in between duplicates it, and never loses it.

use std::future::pending;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::{Delivered, Hazards, Receiver, Token};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::codec::queue::missing;
use crate::drivers::nats::api::Api;
use crate::drivers::nats::connection::Session;
use crate::drivers::nats::names::{self, Names};
use crate::drivers::nats::pull::Puller;
use crate::drivers::nats::{message, multipart};
use crate::engine::{Action, log};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Cause, DeadLetter};

/// The time for which commands are repeated, and the timeout for a copy.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(6);

/// The shortest and the longest wait for confirmations, before the consumer is read.
const MIN_CONFIRM_WAIT: Duration = Duration::from_millis(250);
const MAX_CONFIRM_WAIT: Duration = Duration::from_secs(1);

/// The time for which a delivery or a reply shows that the consumer has not been replaced.
const CONSUMER_INFO_TTL: Duration = Duration::from_secs(1);

const ACK: &str = "+ACK";
/// The in-progress ack, which restarts `ack_wait`.
const RENEWAL: &str = "+WPI";

/// The cause of a dead letter whose requeue would have dropped it.
const LAST_DELIVERY: &str = "max_deliver";

/// The payload to send to a delivery's ack subject, with the index of its action in the batch.
struct Command<'a> {
    index: usize,
    token: &'a Delivered,
    text: Bytes,
}

impl Command<'_> {
    /// Returns false for a nak. A second one could requeue the next delivery, which another handler has.
    fn is_idempotent(&self) -> bool {
        self.text == ACK || self.text == RENEWAL
    }
}

/// The first step of an action: a command for its ack subject, or a copy.
enum Step<'a> {
    Send(Bytes),
    /// Stores a dead letter, and then acks. `None` replaces the requeue of a message that has reached `max_deliver`, which
    /// the server would drop. Its dead letter is built from the delivery.
    Copy(Option<&'a Message>),
}

/// Returns true if the action makes the server deliver the message again.
pub(super) fn is_nak(action: &Action) -> bool {
    match action {
        Action::Retry { message, .. } => DeadLetter::pending(message).is_none(),
        _ => matches!(action, Action::Requeue),
    }
}

fn stale() -> Error {
    Error::new(ErrorKind::Stale, "settle")
}

/// Accepts the confirmation of a renewal, if it has come within the lease. The server also confirms a late one, when it
/// may have delivered the message again.
fn accept_renewal(token: &Delivered, sent_at: Instant) -> Result<()> {
    let mut leased_at = token.leased_at.lock();
    if after(*leased_at, token.durable().lease()) <= SystemClock.now() {
        return Err(stale());
    }
    *leased_at = sent_at;
    Ok(())
}

/// Carries out one batch of actions.
pub(super) struct Settler<'a> {
    pub(super) session: &'a Arc<Session>,
    pub(super) receiver: &'a Receiver,
    /// True if the consumer is read before a nak, because it may have got a `max_deliver`.
    pub(super) checks_naks: bool,
}

impl Settler<'_> {
    fn api(&self) -> Api<'_> {
        Api { session: self.session, operation: "settle" }
    }

    /// Returns a result for each action. The server gets the commands in the order of the batch, unless all are acks, which
    /// are sorted by sequence. The acks of dead letters follow their copies.
    pub(super) async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let mut results: Vec<_> = batch.iter().map(|_| Ok(())).collect();
        for puller in self.receiver.pullers() {
            self.verify(puller, batch, &mut results).await?;
        }
        let (hazards, mut commands, mut copies) =
            (self.receiver.hazards.lock().clone(), Vec::new(), Vec::new());
        for (index, (token, action)) in batch.iter().enumerate() {
            match results[index].clone().and_then(|()| self.first_step(token, action, &hazards)) {
                Ok(Step::Send(text)) => commands.push(Command { index, token, text }),
                Ok(Step::Copy(letter)) => copies.push(Box::pin(self.dead_letter(index, token, letter))),
                Err(error) => results[index] = Err(error),
            }
        }
        let dead_letter = async {
            let (mut acks, mut failed) = (Vec::new(), Vec::new());
            for (index, copied) in join_all(copies).await {
                match copied {
                    Ok(()) => acks.push(Command { index, token: &batch[index].0, text: ACK.into() }),
                    Err(error) => failed.push((index, Err(error))),
                }
            }
            [failed, self.send_commands(acks).await].concat()
        };
        let (sent, copied) = join(self.send_commands(commands), dead_letter).await;
        sent.into_iter().chain(copied).for_each(|(index, result)| results[index] = result);
        // A delivery outlives its connection, so the engine can repeat the batch on a new one.
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        if let Some(error) = errors.find(|error| error.kind() == ErrorKind::Disconnected) {
            return Err(error.clone());
        }
        self.log_late_dead_letters(batch, &results);
        Ok(results)
    }

    /// Logs dead letters that were stored, but whose first ack failed. The engine takes them for refused ones, and
    /// asks for a retry, which only repeats the ack.
    fn log_late_dead_letters(&self, batch: &[(Token, Action)], results: &[Result<()>]) {
        for ((_, action), result) in batch.iter().zip(results) {
            if let (Action::Retry { message, .. }, Ok(())) = (action, result)
                && let Some(letter) = DeadLetter::pending(message)
            {
                self.log_dead_letter(&letter);
            }
        }
    }

    fn log_dead_letter(&self, letter: &Message) {
        let names = &self.receiver.names;
        log::moved(&names.queue, &names.dead_letter_destination(), letter);
    }

    /// Reads a consumer if a change of it could make an action harmful, and fails the deliveries that it has forgotten.
    ///
    /// A server that has crashed forgets its latest deliveries. At an ack for one of them, older versions skip all
    /// messages before it. So the deliveries of an earlier connection wait until the position is known.
    async fn verify(
        &self,
        puller: &Arc<Puller>,
        batch: &[(Token, Action)],
        results: &mut [Result<()>],
    ) -> Result<()> {
        let (durable, now) = (&puller.durable, SystemClock.now());
        let is_ours = |token: &Token| Arc::ptr_eq(&token.batch.puller, puller) && !token.is_forgotten();
        let is_earlier = |token: &Token| !ptr::eq(token.batch.session.as_ptr(), Arc::as_ptr(self.session));
        let is_old = |time: Instant| after(time, CONSUMER_INFO_TTL) <= now;
        let (mut ours, is_outdated) =
            (batch.iter().filter(|(token, _)| is_ours(token)), is_old(durable.read_at()));
        // All deliveries are from this connection, so a failed read does not stop them. The consumer is read before a nak,
        // which a new `max_deliver` would turn into a loss, and if neither a recent read nor a recent delivery shows that it
        // is still the same one.
        if !ours.clone().any(|(token, _)| is_earlier(token)) {
            if ours.any(|(token, action)| {
                self.checks_naks && is_nak(action) || is_outdated && is_old(token.batch.arrived_at)
            }) {
                durable.refresh(self.session, "settle").await;
            }
            return Ok(());
        }
        let last = match durable.read_with_timeout(self.session, "settle").await {
            Ok(found) => found.map_or(0, |found| found.delivered.stream_seq),
            Err(error) => {
                return Err(Error::new(ErrorKind::Disconnected, "settle")
                    .with_message("failed to check whether the delivery is still valid")
                    .with_source(error));
            }
        };
        for ((token, _), result) in batch.iter().zip(results) {
            if is_ours(token) && is_earlier(token) && last < token.sequence() {
                *result = Err(stale());
            }
        }
        Ok(())
    }

    /// Decides how to carry out an action, or returns the reason why it must not be sent.
    ///
    /// A copy is followed by an ack, so both `hazards` stop it. Naks and renewals delete nothing, so neither stops them.
    fn first_step<'a>(&self, token: &Delivered, action: &'a Action, hazards: &Hazards) -> Result<Step<'a>> {
        // A `max_deliver` of 0 or less means no limit.
        let is_last_delivery = || {
            (1..=i64::from(token.metadata.deliveries)).contains(&token.durable().known().config.max_deliver)
        };
        // The engine then keeps the message, and retries it in this process.
        let keep = |text| Err(self.api().error(ErrorKind::Refused, text).with_transient(false));
        let step = match action {
            _ if token.is_forgotten() => return Err(stale()),
            _ if token.is_copied.load(Ordering::Relaxed) => Step::Send(ACK.into()),
            Action::Remove => Step::Send(ACK.into()),
            Action::Extend => Step::Send(RENEWAL.into()),
            Action::DeadLetter(letter) => Step::Copy(Some(letter)),
            // A nak cannot carry the cause, so the handler would get the message again.
            Action::Retry { message, .. } if DeadLetter::pending(message).is_some() => {
                return keep(
                    "dead-lettering failed, so the message will wait in memory until windlass tries again",
                );
            }
            Action::Retry { .. } if is_last_delivery() => {
                return keep(
                    "this is the message's last allowed delivery, so the server would drop it instead of \
                     retrying it; set the consumer's `max_deliver` to -1",
                );
            }
            Action::Requeue if is_last_delivery() => Step::Copy(None),
            Action::Retry { delay, .. } if !delay.is_zero() => {
                let nanoseconds = LONGEST_WAIT.min(*delay).as_nanos();
                Step::Send(format!("-NAK {{\"delay\":{nanoseconds}}}").into())
            }
            Action::Retry { .. } | Action::Requeue => Step::Send("-NAK".into()),
        };
        let hazard = match &step {
            Step::Copy(_) => hazards.acks.as_ref().or(hazards.dead_letters.as_ref()),
            Step::Send(text) => hazards.acks.as_ref().filter(|_| *text == ACK),
        };
        hazard.map_or(Ok(step), |hazard| Err(hazard.clone()))
    }

    /// Stores a dead letter, and marks the delivery as copied. Returns `index` with the result. The caller sends the
    /// ack.
    async fn dead_letter(
        &self,
        index: usize,
        token: &Delivered,
        letter: Option<&Message>,
    ) -> (usize, Result<()>) {
        let copy = async {
            match letter {
                Some(letter) => self.copy(letter).await,
                None => {
                    let letter = self.last_delivery(token).await?;
                    if !self.receiver.names.discards {
                        self.copy(&letter).await?;
                    }
                    self.log_dead_letter(&letter);
                    Ok(())
                }
            }
        };
        let copied = self.session.await_reply(SETTLE_TIMEOUT, copy).await;
        let copied = copied.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "settle")));
        (index, copied.inspect(|()| token.is_copied.store(true, Ordering::Relaxed)))
    }

    /// Returns the dead letter for a message that the server would not deliver again.
    async fn last_delivery(&self, token: &Delivered) -> Result<Message> {
        let (message, _) =
            self.receiver.read(self.api(), token.durable(), &token.frame, token.metadata).await?;
        let names = &self.receiver.names;
        if names.is_dead_letter_queue() {
            return Ok(message);
        }
        let cause = Cause::new(LAST_DELIVERY).with_detail(
            "the message was dead-lettered instead of requeued, because it reached the consumer's \
             `max_deliver` and the server would have dropped it; set `max_deliver` to -1",
        );
        let (attempts, queue) = (token.metadata.deliveries, names.queue.clone());
        Ok(DeadLetter { cause, attempts, queue, at: SystemClock.wall() }.write_to(&message))
    }

    async fn copy(&self, letter: &Message) -> Result<()> {
        let names @ Names { group, dead_letters, .. } = &self.receiver.names;
        let group = if names.is_dead_letter_queue() { message::group(letter) } else { Some(group.as_str()) };
        let (api, stream) = (self.api(), names::stream(dead_letters));
        self.receiver.prepare_dead_letters(api).await?;
        let stored = api.retry_during_election(|| multipart::store_copy(api, &stream, letter, group)).await;
        stored.map_err(|error| match error.kind() {
            ErrorKind::NotFound if !self.session.has_peers() => missing("dead-letter", dead_letters),
            _ => error.with_context("dead_letter_queue", dead_letters),
        })
    }

    /// Sends commands, and deletes the parts of the acked messages. Returns each result with the index of its action.
    async fn send_commands(&self, mut commands: Vec<Command<'_>>) -> Vec<(usize, Result<()>)> {
        // A work queue drops its oldest message at little cost. For any other, it may rewrite the whole file.
        if commands.iter().all(|command| command.text == ACK) {
            commands.sort_unstable_by_key(|command| command.token.sequence());
        }
        let sent_at = SystemClock.now();
        let results = match self.ack_together(&commands).await {
            true => vec![Some(Ok(())); commands.len()],
            false => self.confirm(&commands).await,
        };
        let acked = commands.iter().zip(&results).filter_map(|(Command { token, text, .. }, result)| {
            let is_due = !token.parts.is_empty() && *text == ACK && matches!(result, Some(Ok(())));
            is_due.then(|| Box::pin(multipart::delete(self.api(), &token.durable().stream, &token.parts)))
        });
        join_all(Vec::from_iter(acked)).await;
        let unconfirmed = || {
            Err(self.api().error(
                ErrorKind::Timeout,
                "the JetStream consumer has no leader, or did not respond, so the message may be redelivered",
            ))
        };
        commands
            .iter()
            .zip(results)
            .map(|(command, result)| match result.unwrap_or_else(unconfirmed) {
                Ok(()) if command.text == RENEWAL => (command.index, accept_renewal(command.token, sent_at)),
                result => (command.index, result),
            })
            .collect()
    }

    /// Tries to send the sorted acks of one consumer with a single reply. Returns true if the server has confirmed them.
    ///
    /// A consumer handles its acks in order, and ignores only those beyond its position. So the reply for the highest
    /// sequence, which is sent last, stands for all. That does not hold among peers, where a new leader can begin
    /// between two acks.
    async fn ack_together(&self, commands: &[Command<'_>]) -> bool {
        let [others @ .., Command { token: last, .. }] = commands else { return false };
        let are_alike = commands
            .iter()
            .all(|command| command.text == ACK && ptr::eq(command.token.durable(), last.durable()));
        if others.is_empty() || !are_alike || self.session.has_peers() {
            return false;
        }
        self.session.send_without_replies(others.iter().map(|other| &other.token.frame.reply), ACK);
        let reply = self.session.send("settle", last.frame.reply.clone(), b"", ACK);
        // After any other outcome, the caller repeats each ack, and so learns its result.
        matches!(within(&SystemClock, MAX_CONFIRM_WAIT, reply.get()).await, Some(Ok(_)))
    }

    /// Sends commands until each has a result, or [`SETTLE_TIMEOUT`] expires. An unconfirmed one has `None`.
    ///
    /// A command reaches no server during an election. And the server silently ignores an ack beyond the position of
    /// its consumer, as after a reset. Only reading the consumer distinguishes these cases from a slow reply.
    async fn confirm(&self, commands: &[Command<'_>]) -> Vec<Option<Result<()>>> {
        let (mut results, mut replies) = (vec![None; commands.len()], FuturesUnordered::new());
        // `is_due` marks the commands to send in the next round, unless they have a result by then. Acks and renewals stay
        // due. A nak becomes due again only if it has reached no receiver (`NotFound`).
        let (mut is_due, mut wait) = (vec![true; commands.len()], MIN_CONFIRM_WAIT);
        let end = after(SystemClock.now(), SETTLE_TIMEOUT);
        while results.iter().any(Option::is_none) && SystemClock.now() < end {
            for (position, command) in commands.iter().enumerate() {
                if is_due[position] && results[position].is_none() {
                    let reply = self.session.send(
                        "settle",
                        command.token.frame.reply.clone(),
                        b"",
                        command.text.clone(),
                    );
                    replies.push(reply.get().map(move |reply| (position, reply.map(drop))));
                    is_due[position] = command.is_idempotent();
                }
            }
            let mut open = results.iter().filter(|result| result.is_none()).count();
            let collect = async {
                while open > 0 {
                    let Some((position, result)) = replies.next().await else { return pending().await };
                    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
                        is_due[position] = true;
                    } else if results[position].is_none() {
                        (results[position], open) = (Some(result), open - 1);
                    }
                }
            };
            let check_consumer = async {
                SystemClock.sleep(wait).await;
                Box::pin(self.find_forgotten(commands)).await
            };
            let forgotten = tokio::select! {
                biased;
                () = collect => break,
                forgotten = check_consumer => forgotten,
            };
            for position in forgotten {
                results[position].get_or_insert_with(|| Err(stale()));
            }
            wait = MAX_CONFIRM_WAIT.min(wait * 2);
        }
        results
    }

    /// Returns the positions in `commands` of those whose deliveries the server does not know.
    async fn find_forgotten(&self, commands: &[Command<'_>]) -> Vec<usize> {
        let mut forgotten = Vec::new();
        for puller in self.receiver.pullers() {
            let is_ours = |position: &usize| Arc::ptr_eq(&commands[*position].token.batch.puller, puller);
            let ours: Vec<_> = (0..commands.len()).filter(is_ours).collect();
            // After an error, the commands are repeated, and fail by themselves if it lasts.
            if !ours.is_empty()
                && let Ok(found) = puller.durable.read_with_timeout(self.session, "settle").await
            {
                let last = found.map_or(0, |found| match (found.num_ack_pending, found.num_pending) {
                    // After a reset, the server can still report its earlier position as delivered.
                    (0, 1..) => found.ack_floor.stream_seq,
                    _ => found.delivered.stream_seq,
                });
                let is_unknown = |token: &Delivered| last < token.sequence() || token.is_forgotten();
                forgotten.extend(ours.into_iter().filter(|position| is_unknown(commands[*position].token)));
            }
        }
        forgotten
    }
}
