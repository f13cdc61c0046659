//! Declares a queue in the safest of its [variants](QueueSpec::variants) that the broker accepts.

use super::declarer::Session;
use super::difference::{Difference, is_conflict};
use crate::broker::topology::{DECLARE, QueueSpec, Topology};
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::restore::Object;
use crate::drivers::rabbitmq::rules::risks::note_missing_defaults;
use crate::error::{Chain, Error, ErrorKind, Result};

impl Client {
    /// Declares a queue of a topology, and the dead-letter queue of its defaults. Returns the variant that the broker has.
    pub(super) async fn declare_queue(
        &self,
        session: &mut Session<'_>,
        queue: &QueueSpec,
        topology: &Topology,
    ) -> Result<QueueSpec> {
        let mut variants = queue.variants();
        let safest = variants[0].clone();
        let dead_letters = safest.added_dead_letter_queue().filter(|name| {
            !self.has_declared(name) && topology.queues().iter().all(|other| other.name() != name)
        });
        // As in `create_queue`, a new queue follows its dead-letter queue, and an existing one may need none.
        let is_new = variants.len() > 1 && !self.may_exist(DECLARE, &queue.name).await?;
        if let Some(name) = dead_letters.as_ref().filter(|_| is_new)
            && !self.provide_dead_letter_queue(session, DECLARE, name).await?
        {
            variants.retain(|variant| *variant != safest);
        }
        let declared = self.declare_first(session, &variants, is_new).await?;
        let declared = declared.map_err(|(variant, error)| Object::Queue(variant.clone()).explain(error))?;
        if let Some(name) = dead_letters.as_ref().filter(|_| !is_new && *declared == safest) {
            // If the user may not create it, each source of the queue warns.
            self.provide_dead_letter_queue(session, DECLARE, name).await?;
        }
        if is_new && *declared != safest {
            tracing::warn!(
                target: LOG, queue = queue.name,
                "the new queue lacks the arguments that keep the messages which expire or exceed the limit of a \
                 policy; grant `read` on it, `configure` on its dead-letter queue and `write` on `amq.default`, and \
                 then delete and recreate it (see `docs/reference/topologies.md`)"
            );
        } else {
            note_missing_defaults(&safest, &declared.arguments);
        }
        Ok(declared.clone())
    }

    /// Creates a dead-letter queue, or accepts an existing one with any settings. Returns false if the user may not create
    /// it, and it is not known to exist.
    pub(super) async fn provide_dead_letter_queue(
        &self,
        session: &mut Session<'_>,
        operation: &'static str,
        name: &str,
    ) -> Result<bool> {
        let variants = QueueSpec::quorum(name).variants();
        let is_new = !self.may_exist(operation, name).await?;
        let own_settings = match self.declare_first(session, &variants, is_new).await? {
            Ok(declared) => {
                note_missing_defaults(&variants[0], &declared.arguments);
                Some(declared.clone())
            }
            Err((_, error)) if is_conflict(&error) => None,
            Err((_, error)) if lacks_permission(&error) => {
                return match self.look_up(operation, name).await {
                    Err(error) if error.kind() == ErrorKind::NotFound || lacks_permission(&error) => {
                        Ok(false)
                    }
                    found => found.map(|_| true),
                };
            }
            Err((variant, error)) => return Err(Object::Queue(variant.clone()).explain(error)),
        };
        self.restorer.with_record(|record| record.calls.add_queue(name, own_settings));
        Ok(true)
    }

    /// Returns the first variant that the broker accepts, or else the refusal that says most about the program's own settings.
    async fn declare_first<'a>(
        &self,
        session: &mut Session<'_>,
        variants: &'a [QueueSpec],
        is_new: bool,
    ) -> Result<Result<&'a QueueSpec, (&'a QueueSpec, Error)>> {
        let mut place = 0;
        loop {
            let variant = &variants[place];
            let object = Object::Queue(variant.clone());
            let Err(error) = session.declare(self.restorer.connection_for(&object), &object).await? else {
                return Ok(Ok(variant));
            };
            place += 1;
            if place == variants.len() || !may_be_about_defaults(variant, &variants[0], &error, is_new) {
                return Ok(Err((variant, error)));
            }
        }
    }
}

/// Returns true if the broker may accept the queue with fewer of the defaults that the `safest` variant has.
fn may_be_about_defaults(variant: &QueueSpec, safest: &QueueSpec, refusal: &Error, is_new: bool) -> bool {
    if lacks_permission(refusal) {
        // A dead-letter exchange needs further permissions.
        return variant.added_dead_letter_queue().is_some();
    }
    match Difference::in_refusal(&Chain(refusal).to_string()) {
        Some(difference) => safest.added_arguments().contains(&difference.setting),
        // The broker ends the connection if such a name makes its refusal too long.
        None if refusal.kind() == ErrorKind::Disconnected => {
            !is_new && !Difference::is_safe_for(&variant.name)
        }
        None => is_conflict(refusal),
    }
}
