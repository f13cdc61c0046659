//! Publishes dead letters: to a queue, or through the dead-letter exchange of their queue.
//!
//! The broker deletes a rejected message if its exchange leads nowhere, and AMQP shows neither policies nor bindings.
//! So a dead letter (a *letter*) is published with a confirm, and the original is acked afterwards. The source tries in
//! turn:
//!
//! 1. The queue's dead-letter exchange, if the *plan* has a route for the letter. The `DeadLetterPlan` combines the
//!    source's options with the queue's arguments and the program's topology, which is in the *record* of the restorer.
//! 2. The plan's queue: the one that the program has named (`is_chosen`), or else `<queue>.dlq`.
//! 3. A [rejection](RabbitDriver::reject_letter), only with `native_dead_letters` (`is_native`), and only if the user
//!    may not publish the letter.
//!
//! If all fail, the original stays unsettled, and the engine tries again later.

use std::time::Duration;

use super::RabbitDriver;
use crate::broker::topology::standard::DEAD_LETTER_KEY;
use crate::codec::queue::{dead_letter_queue, missing};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::count::count_until;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::consume::subscription::Token;
use crate::drivers::rabbitmq::facts::dead_letters::DeadLetterPlan;
use crate::drivers::rabbitmq::inspect::checks::inspect;
use crate::drivers::rabbitmq::inspect::profile::Profile;
use crate::drivers::rabbitmq::publish::publisher::Target;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{DeadLetter, SourceOptions};

/// The header of a dead letter that the broker has routed back to its queue. Unlike `x-death`, it outlasts retries.
const RETURNED: &str = "windlass-dead-letter-returned";

/// The time in which the first rejected message must reach the dead-letter queue.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    /// Decides where the dead letters of `queue` go. Their default queue is named after `stem`.
    pub(super) fn plan_dead_letters(
        &self,
        queue: &str,
        stem: &str,
        options: &SourceOptions,
        profile: Option<&Profile>,
    ) -> DeadLetterPlan {
        let found =
            profile.and_then(|profile| profile.declaration.as_ref()).filter(|_| options.native_dead_letters);
        self.restorer().with_record(|record| {
            let declared = record.queue(queue).map(|spec| &spec.arguments);
            let arguments = found.map(|found| &found.arguments).or(declared);
            DeadLetterPlan::new(queue, dead_letter_queue(stem), options, arguments)
        })
    }

    /// Returns an error if the options of a source rely on a destination that does not exist.
    pub(super) async fn check_dead_letters(
        &self,
        operation: &'static str,
        plan: &DeadLetterPlan,
    ) -> Result<()> {
        if let Some(queue) = plan.required_queue() {
            return if self.may_exist(operation, queue).await? {
                Ok(())
            } else {
                Err(missing(operation, queue))
            };
        }
        if !plan.lacks_native_destination() {
            return Ok(());
        }
        match self.look_up(operation, &plan.queue).await {
            Err(error) if is_out_of_reach(&error) => Err(unknown_destination(operation)),
            found => found.map(drop),
        }
    }

    /// Returns the queue in which tools look for the dead letters of `queue`.
    pub(in crate::drivers::rabbitmq) async fn find_dead_letters(
        &self,
        queue: &str,
        options: &SourceOptions,
    ) -> Result<String> {
        const FIND: &str = "find queue";
        let asks_broker = options.native_dead_letters && options.dead_letter_queue.is_none();
        let profile = if asks_broker { Some(inspect(self, FIND, queue).await?) } else { None };
        let plan = self.plan_dead_letters(queue, queue, options, profile.as_ref());
        let found = self.restorer().with_record(|record| plan.queue_for_tools(record));
        if asks_broker && !self.may_exist(FIND, &found).await? {
            return Err(unknown_destination(FIND));
        }
        Ok(found)
    }
}

fn unknown_destination(operation: &'static str) -> Error {
    let text = "`native_dead_letters` is set, but windlass sees no dead-letter exchange on the queue; remove \
        that option, or name the dead-letter queue with `dead_letter_queue`";
    Error::new(ErrorKind::Invalid, operation).with_message(text)
}

/// Returns true if the destination is missing or forbidden, so that trying it again at once would not help.
fn is_out_of_reach(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unroutable) || lacks_permission(error)
}

impl RabbitDriver {
    /// Marks the dead letters that have come back by themselves, through bindings or policies that no topology shows.
    /// If such a message fails again, it skips the exchange, or it would circle for ever.
    ///
    /// A letter is published at attempt 1 and without `x-death`. So one of this queue has come back by itself if it
    /// arrives from the dead-letter exchange, or with the `x-death` that the delay queue of a retry loop adds. A letter
    /// that an operator has published again has neither.
    pub(super) fn mark_returned_letters(&self, fetched: &mut [(Message, Token)]) {
        let setup = self.setup();
        let Some(exchange) = setup.dead_letters.exchange() else { return };
        for (message, _) in fetched {
            let is_own_letter = message.attempt() == 1
                && DeadLetter::of(message).is_some_and(|letter| letter.queue == self.queue);
            let is_from_exchange = message.route().is_some_and(|route| route.exchange == exchange);
            if is_own_letter && (is_from_exchange || message.headers().get("x-death").is_some()) {
                *message = message.clone().with_header(RETURNED, true);
            }
        }
    }

    /// Publishes a dead letter, and acks the original. AMQP cannot split headers over frames, and the cause adds to
    /// them. So after `Invalid`, the letter is made smaller until it fits.
    pub(super) async fn dead_letter(&self, token: &Token, letter: Message) -> Result<()> {
        let plan = &self.setup().dead_letters;
        let mut headers = letter.headers().clone();
        let has_returned = headers.remove(RETURNED).is_some();
        let mut letter = letter.with_headers(headers).with_attempt(1).with_unsettled_deliveries(0);
        loop {
            // If the channel is lost, the broker has requeued the original, and a letter would duplicate it.
            self.with(token, |_| ())?;
            let route = self.client.restorer().with_record(|record| plan.route(&letter, record));
            match Box::pin(self.publish_letter(plan, route.filter(|_| !has_returned), &letter)).await {
                Ok(()) => return self.ack_original(token),
                Err(error) if error.kind() == ErrorKind::Invalid => {
                    letter = self.shrink(&letter).ok_or(error)?
                }
                Err(error) if plan.is_native && lacks_permission(&error) => {
                    return Box::pin(self.reject_letter(plan, token, &letter, error)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Publishes a dead letter with its exchange and key, if it has such a route and that works, or else to the queue.
    async fn publish_letter(
        &self,
        plan: &DeadLetterPlan,
        route: Option<(&str, &str)>,
        letter: &Message,
    ) -> Result<()> {
        let routed = match route {
            Some(("", queue)) => Some(self.publish_copy(Target::Queue(queue), letter).await),
            Some((exchange, key)) => {
                Some(self.publish_copy(Target::Exchange { exchange, key }, letter).await)
            }
            None => None,
        };
        // Remembers where the letter has gone, for the log.
        plan.note(letter, matches!(routed, Some(Ok(()))));
        let obstacle = match routed {
            None => None,
            // `Unconfirmed` can mean that one of several queues behind the exchange is full, and the others have the
            // letter. A duplicate letter is better than running the handler again.
            Some(Err(error)) if is_out_of_reach(&error) || error.kind() == ErrorKind::Unconfirmed => {
                Some(error)
            }
            Some(published) => return published,
        };
        self.store(&plan.queue, letter).await?;
        // No warning if the user may not write to the exchange, and the program has named a queue. That is the
        // documented setup for such a user.
        if let Some(error) = obstacle.filter(|error| !(plan.is_chosen && lacks_permission(error))) {
            self.exchange_warning.call_once(|| {
                tracing::warn!(
                    target: LOG, queue = self.queue, error = %Escaped(Chain(&error)),
                    "the dead-letter exchange has not taken a dead letter, so such letters go to queue {:?}; check \
                     the exchange, its bindings and its queues",
                    plan.queue
                );
            });
        }
        Ok(())
    }

    /// Drops the detail of the cause, or else the largest header. Returns `None` if only our own headers are left.
    fn shrink(&self, letter: &Message) -> Option<Message> {
        let mut headers = letter.headers().clone();
        if headers.remove(DeadLetter::DETAIL).is_none() {
            let others = letter.headers().iter().filter(|(name, _)| !name.starts_with("windlass-"));
            let (largest, _) = others.max_by_key(|(_, value)| format!("{value:?}").len())?;
            tracing::warn!(
                target: LOG, queue = self.queue, id = letter.id(), header = largest,
                "dropping a header from a dead letter, because the headers exceed the maximum frame size; \
                 to keep all headers in future, raise the broker's `frame_max`"
            );
            headers.remove(largest);
            headers.insert("windlass-headers-dropped", true);
        }
        Some(letter.clone().with_headers(headers))
    }

    /// Rejects a dead letter, so that the broker routes it. Returns the `refusal` of its publish instead if it might
    /// not arrive.
    ///
    /// The broker confirms no rejection, and drops a message that it cannot route. So the first one must be seen to
    /// arrive. Concurrent letters wait for that result, which holds until the queue is replaced.
    async fn reject_letter(
        &self,
        plan: &DeadLetterPlan,
        token: &Token,
        letter: &Message,
        refusal: Error,
    ) -> Result<()> {
        let setup = self.setup();
        // A copy that came through the default exchange has the name of the queue as its routing key. Unless the queue
        // sets a dead-letter key, the broker would route it by that name, for which there may be no binding.
        if token.is_rerouted && setup.profile.text(DEAD_LETTER_KEY).is_none() {
            return Err(refusal);
        }
        let mut is_first = false;
        let works = setup.rejecting_works.get_or_try_init(|| {
            is_first = true;
            self.reject_first(plan.required_queue().unwrap_or(&plan.queue), token, letter)
        });
        if !*works.await? {
            return Err(refusal);
        }
        plan.note(letter, true);
        // `reject_first` has rejected the first letter already.
        if is_first { Ok(()) } else { self.with(token, |open| open.reject(token.tag)) }
    }

    /// Rejects a message, and watches whether `queue` grows. Returns true if further messages may be rejected.
    ///
    /// | `queue` | this message | result |
    /// |---|---|---|
    /// | cannot be counted | is not rejected | false |
    /// | grows | has arrived | true |
    /// | does not grow, and has consumers | may be lost, or was consumed at once | true |
    /// | does not grow, and has none | is probably lost | false |
    async fn reject_first(&self, queue: &str, token: &Token, letter: &Message) -> Result<bool> {
        let before = match self.client.count("settle", queue).await {
            Err(error) if is_out_of_reach(&error) => return Ok(false),
            found => found?,
        };
        let channel = self.client.consuming().channel().await?;
        self.with(token, |open| open.reject(token.tag))?;
        let has_grown = |found: &lapin::Queue| u64::from(found.message_count()) > before.messages;
        if count_until(&channel, queue, ARRIVAL_TIMEOUT, has_grown).await.is_some() {
            return Ok(true);
        }
        tracing::error!(
            target: LOG,
            queue = self.queue,
            id = letter.id(),
            "a dead letter may have been lost, because it did not appear in dead-letter queue {queue:?} \
             after it was rejected; check the dead-letter exchange and its bindings"
        );
        Ok(before.has_consumers)
    }
}
