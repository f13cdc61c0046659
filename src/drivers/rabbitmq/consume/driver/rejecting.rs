//! Leaves dead letters to the broker, for a source with `native_dead_letters` whose user may not publish them.
//!
//! The broker confirms no rejection, and drops a message that it cannot route. So the first one must be seen to arrive.

use std::time::Duration;

use super::RabbitDriver;
use super::dead_letters::is_out_of_reach;
use crate::broker::topology::standard::DEAD_LETTER_KEY;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::count_until;
use crate::drivers::rabbitmq::consume::subscription::Token;
use crate::drivers::rabbitmq::facts::dead_letters::DeadLetterPlan;
use crate::error::{Error, Result};
use crate::message::Message;

/// The time in which the first rejected message must reach the dead-letter queue.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(3);

impl RabbitDriver {
    /// Rejects a dead letter. Returns the `refusal` of its copy instead if it might not arrive.
    pub(super) async fn reject_letter(
        &self,
        plan: &DeadLetterPlan,
        token: &Token,
        letter: &Message,
        refusal: Error,
    ) -> Result<()> {
        let setup = self.setup();
        // The broker would route a rerouted message by the name of its queue, for which there may be no binding.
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
        if is_first { Ok(()) } else { self.with(token, |open| open.reject(token.tag)) }
    }

    /// Rejects a message if its arrival can be checked. Returns true if further messages may be rejected.
    async fn reject_first(&self, queue: &str, token: &Token, letter: &Message) -> Result<bool> {
        let before = match self.client.count("settle", queue).await {
            Err(error) if is_out_of_reach(&error) => return Ok(false),
            found => found?,
        };
        let channel = self.client.consuming.channel().await?;
        self.with(token, |open| open.reject(token.tag))?;
        let has_grown = |found: &lapin::Queue| u64::from(found.message_count()) > before.messages;
        if count_until(&channel, queue, ARRIVAL_LIMIT, has_grown).await.is_some() {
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
