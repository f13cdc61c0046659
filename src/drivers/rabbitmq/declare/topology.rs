//! Implements the calls that change the topology over AMQP 0-9-1: `declare`, `create_queue`, `delete_queue`, `bind` and
//! `unbind`.
//!
//! RabbitMQ cannot change the arguments of a queue, and refuses a declaration that differs from the existing one, which
//! is a *conflict*. windlass adds *defaults* to a new quorum queue, with which the broker moves the messages that it
//! removes to `<queue>.dlq` instead of dropping them. An existing queue may lack them. So a declaration has *variants*:
//! the *safest* with all defaults, one with only a delivery limit, and one as the program has written it.
//!
//! The *restorer* (`restore.rs`) repeats declarations after a lost connection. A declaration is noted for it after the
//! broker has accepted it. A removal is noted before it is sent, so that the restorer cannot undo it.
//!
//! A `Session` creates a quorum queue under a *lock* that all processes share (`restore/lock.rs`), and keeps that until
//! its `end`. The restorer may need the same lock, so never wait for the restorer while holding one. The calls
//! of a session return two results: the outer error means that the broker was not reached, and the inner one is its
//! refusal.

use super::declarer::Session;
use crate::broker::backend::Binding;
use crate::broker::topology::standard::standard_queue;
use crate::broker::topology::{BindingSpec, DECLARE, ExchangeSpec, QueueSpec, Topology};
use crate::codec::queue::dead_letter_queue;
use crate::drivers::rabbitmq::LOG;
use crate::drivers::rabbitmq::client::Client;
use crate::drivers::rabbitmq::connect::channel::Channel;
use crate::drivers::rabbitmq::connect::difference::{Difference, is_conflict};
use crate::drivers::rabbitmq::connect::errors::lacks_permission;
use crate::drivers::rabbitmq::delay::FoundWaitQueues;
use crate::drivers::rabbitmq::facts::keyed::{keyed_queue, unsuitable};
use crate::drivers::rabbitmq::inspect::checks::{hazards_of, inspect_after};
use crate::drivers::rabbitmq::inspect::profile::Profile;
use crate::drivers::rabbitmq::message::{short, write_table};
use crate::drivers::rabbitmq::restore::{Object, Via};
use crate::drivers::rabbitmq::rules::retry_marker;
use crate::drivers::rabbitmq::rules::risks::note_missing_defaults;
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::source::Risk;

const CREATE: &str = "create queue";

const DELETE: &str = "delete queue";

impl Client {
    /// Returns the connection for declaring a quorum queue. RabbitMQ closes it if it fails to start the queue, so it
    /// must not be that of a consumer. Without a source, there is none, which saves a connection.
    fn connection_for_quorum_queue(&self) -> Via {
        if self.restorer().has_sources() { Via::Separate } else { Via::Consuming }
    }

    /// Declares a topology, and remembers each object that the broker accepts.
    pub(in crate::drivers::rabbitmq) async fn declare_topology(&self, topology: &Topology) -> Result<()> {
        self.restorer().catch_up().await?;
        let mut session = self.session(DECLARE);
        for object in Object::all_of(topology) {
            if let Object::Queue(queue) = &object {
                self.restorer().add(Object::Queue(self.declare_queue(&mut session, queue, topology).await?));
                continue;
            }
            let via = self.restorer().connection_for(&object);
            session.declare(via, &object).await?.map_err(|error| object.explain(error))?;
            self.restorer().add(object);
        }
        session.end().await;
        Ok(())
    }

    /// Creates a queue and its dead-letter queue, or accepts existing ones with other settings.
    pub(in crate::drivers::rabbitmq) async fn create_queue(&self, queue: &str) -> Result<()> {
        self.create_with_dead_letters(
            self.restorer().with_record(|record| record.own_settings(queue)),
            |_| Ok(()),
        )
        .await
    }

    /// Like [`create_queue`](Self::create_queue), for a queue that keeps the order of each key (`facts/keyed.rs`).
    /// Refuses an existing queue that is known not to do that.
    pub(in crate::drivers::rabbitmq) async fn create_keyed_queue(&self, queue: &str) -> Result<()> {
        // Becomes false if the queue exists, and its arguments are hidden from this user. It is then accepted, but gets
        // no marker, which would tell other programs that it is keyed (see `inspect/keyed.rs`).
        let mut is_verified = true;
        self.create_with_dead_letters(keyed_queue(queue), |existing| {
            is_verified = existing.declaration.is_some();
            existing.obstacle_to_keys().map_or(Ok(()), |obstacle| Err(unsuitable(queue, obstacle)))
        })
        .await?;
        self.restorer().with_record(|record| record.add_keyed(queue));
        self.priorities().forget(queue);
        if is_verified { self.mark_keyed(CREATE, queue).await } else { Ok(()) }
    }

    /// `check` can refuse a queue that exists with other settings.
    async fn create_with_dead_letters(
        &self,
        queue: QueueSpec,
        mut check: impl FnMut(&Profile) -> Result<()>,
    ) -> Result<()> {
        self.restorer().prepare_creation(&queue.name).await?;
        let dead_letters = standard_queue(&dead_letter_queue(&queue.name));
        // A new queue can get dead letters at once, so its dead-letter queue comes first. An existing one comes first
        // itself, because `check` can refuse it, and that must leave no new dead-letter queue behind.
        let is_new = !self.may_exist(CREATE, &queue.name).await?;
        let order = if is_new { [&dead_letters, &queue] } else { [&queue, &dead_letters] };
        let mut session = self.session(CREATE);
        for settings in order {
            // With a long non-ASCII name, a conflict ends the connection, because the broker cuts its text within a
            // character. `create_or_inspect` would fail for an older dead-letter queue, whereas this goes on to the
            // next variant.
            if settings.name != queue.name
                && !Difference::is_safe_for(&settings.name)
                && self.provide_dead_letter_queue(&mut session, CREATE, &settings.name).await?
            {
                continue;
            }
            let existing = self.create_or_inspect(&mut session, settings).await?;
            if settings.name == queue.name {
                existing.as_ref().map(&mut check).transpose()?;
            }
            self.accept(settings, existing);
        }
        session.end().await;
        Ok(())
    }

    /// Declares a queue. Returns `None` if it has these settings now. If it exists with others, or this user may not
    /// declare it, returns its *profile*: what the broker reveals of its type and arguments.
    async fn create_or_inspect(
        &self,
        session: &mut Session<'_>,
        queue: &QueueSpec,
    ) -> Result<Option<Profile>> {
        let declared =
            session.declare(self.connection_for_quorum_queue(), &Object::Queue(queue.clone())).await;
        let Err(refusal) = declared.flatten() else { return Ok(None) };
        let refusal = refusal.with_context("queue", &queue.name);
        if !lacks_permission(&refusal) && !is_conflict(&refusal) {
            return Err(refusal);
        }
        match inspect_after(self, CREATE, queue, &refusal).await {
            Err(other) if other.kind() == ErrorKind::NotFound && lacks_permission(&refusal) => {
                Err(creation_forbidden(queue, refusal))
            }
            Err(other) if other.kind() == ErrorKind::NotFound => Err(refusal),
            found => found.map(Some),
        }
    }

    /// Notes a queue for the restorer, and warns once about the risks of an `existing` one. The restorer creates it
    /// again only if it has settings of windlass, because the next declaration of another owner would fail otherwise.
    fn accept(&self, wanted: &QueueSpec, existing: Option<Profile>) {
        let queue = wanted.name();
        let own_settings = match &existing {
            Some(profile) => profile.declaration.as_ref().and_then(|found| found.own_settings(queue)),
            None => Some(wanted.clone()),
        };
        self.restorer().with_record(|record| record.calls().add_queue(queue, own_settings));
        let Some(profile) = existing else { return };
        // The first inspection of a source starts from this profile. If it is unchanged, an earlier call has warned.
        if self.accepted().insert(queue.to_owned(), profile.clone()).as_ref() == Some(&profile) {
            return;
        }
        // The settings in the program's own topology are deliberate.
        if self.has_declared(queue) {
            return;
        }
        if let Some(found) = &profile.declaration {
            note_missing_defaults(wanted, &found.arguments);
        }
        // Sources warn of the risks of their queue, but their user may not be allowed to see its arguments. So the one
        // risk that nobody has chosen, the broker's default delivery limit, is also reported here.
        let mut hazards = hazards_of(self, queue, &profile).into_iter();
        if let Some(hazard) = hazards.find(|hazard| hazard.risk == Risk::DefaultDeliveryLimit) {
            self.risks().report_at_creation(queue, hazard);
        }
    }

    /// Creates a dead-letter queue if it is missing.
    pub(in crate::drivers::rabbitmq) async fn declare_dead_letter_queue(&self, queue: &str) -> Result<()> {
        short("the queue name", queue)?;
        let via = self.connection_for_quorum_queue();
        match self.session(CREATE).declare(via, &Object::Queue(standard_queue(queue))).await? {
            // A replica of another release was faster.
            Err(error) if is_conflict(&error) => Ok(()),
            declared => declared,
        }
    }

    pub(in crate::drivers::rabbitmq) async fn bind(
        &self,
        Binding { queue, exchange, pattern }: Binding<'_>,
    ) -> Result<()> {
        self.restorer().prepare_exchange(exchange).await?;
        self.restorer().catch_up_on_queue(queue).await?;
        // A binding fails with `NotFound` for either end. After this check, it means the exchange.
        self.look_up("bind", queue).await?;
        let binding = Object::Binding(BindingSpec::queue(queue, exchange, pattern));
        let mut session = self.session("bind");
        match session.declare(Via::Consuming, &binding).await? {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.create_exchange(&mut session, exchange).await?;
                session.declare(Via::Consuming, &binding).await??;
            }
            bound => bound?,
        }
        self.restorer().with_record(|record| record.calls().add_binding(queue, exchange, pattern));
        self.compare_exchange(&mut session, exchange).await
    }

    /// Creates a durable topic exchange, unless a topology has described this one.
    async fn create_exchange(&self, session: &mut Session<'_>, exchange: &str) -> Result<()> {
        if let Some(described) = self.restorer().with_record(|record| record.exchange(exchange).cloned()) {
            return session.declare(Via::Separate, &Object::Exchange(described)).await?;
        }
        session.declare(Via::Consuming, &Object::Exchange(ExchangeSpec::topic(exchange))).await??;
        self.restorer().with_record(|record| record.calls().add_exchange(exchange, true));
        Ok(())
    }

    /// Finds out once if an existing exchange has the settings of `bind`, as when an earlier process has created it.
    /// Only then may the restorer create it again. AMQP cannot ask for settings, so this declares it, and sees if the
    /// broker refuses.
    async fn compare_exchange(&self, session: &mut Session<'_>, exchange: &str) -> Result<()> {
        let is_known = self.restorer().with_record(|record| {
            record.exchange(exchange).is_some() || record.calls().owns_exchange(exchange).is_some()
        });
        // The `amq.` exchanges belong to the broker. With a long non-ASCII name, a refusal would end the connection.
        if is_known || exchange.starts_with("amq.") || !Difference::is_safe_for(exchange) {
            return Ok(());
        }
        match self.create_exchange(session, exchange).await {
            Err(error) if error.kind() == ErrorKind::Refused => {
                self.restorer().with_record(|record| record.calls().add_exchange(exchange, false));
                Ok(())
            }
            compared => compared,
        }
    }

    /// Removes a binding, and those of a topology that differ from it only in their arguments. RabbitMQ removes a
    /// binding only if it is given the same arguments, which the caller of `unbind` cannot pass.
    pub(in crate::drivers::rabbitmq) async fn unbind(
        &self,
        Binding { queue, exchange, pattern }: Binding<'_>,
    ) -> Result<()> {
        let plain = BindingSpec::queue(queue, exchange, pattern);
        self.remove_binding(&plain).await?;
        for variant in self.restorer().with_record(|record| record.variants_of(&plain)) {
            if let Err(error) = self.remove_binding(&variant).await {
                // `remove_binding` has forgotten it, but the next call of `unbind` needs its arguments.
                self.restorer().with_record(|record| record.add(Object::Binding(variant)));
                return Err(error);
            }
        }
        Ok(())
    }

    async fn remove_binding(&self, binding: &BindingSpec) -> Result<()> {
        self.restorer().forget_binding(binding).await;
        let queue = binding.destination.name().into();
        let arguments = write_table(&binding.arguments)?;
        let unbind = async |channel: &Channel| {
            channel
                .queue_unbind(queue, binding.source.as_str().into(), binding.key.as_str().into(), arguments)
                .await
        };
        self.on_channel("unbind", unbind).await
    }

    /// Declares a queue of a topology, and the dead-letter queue of its defaults. Returns the variant that the broker
    /// has.
    ///
    /// It tries the [variants](QueueSpec::variants) of the queue in turn, from the safest on, until the broker accepts
    /// one. The dead-letter queue is left alone if a topology has it. Otherwise:
    ///
    /// | the queue | its dead-letter queue is created | if the user may not create that |
    /// |---|---|---|
    /// | is new | first, because it can get dead letters at once | the safest variant is skipped, with a warning |
    /// | exists | afterwards, and only for the safest variant | each source of the queue warns |
    async fn declare_queue(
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
        // A queue with one variant has no defaults, so it is not looked up, and counts as existing.
        let is_new = variants.len() > 1 && !self.may_exist(DECLARE, &queue.name).await?;
        if let Some(name) = dead_letters.as_ref().filter(|_| is_new)
            && !self.provide_dead_letter_queue(session, DECLARE, name).await?
        {
            variants.retain(|variant| *variant != safest);
        }
        let declared = self.declare_first(session, &variants, is_new).await?;
        let declared = declared.map_err(|(variant, error)| Object::Queue(variant.clone()).explain(error))?;
        if let Some(name) = dead_letters.as_ref().filter(|_| !is_new && *declared == safest) {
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
    async fn provide_dead_letter_queue(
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
        self.restorer().with_record(|record| record.calls().add_queue(name, own_settings));
        Ok(true)
    }

    /// Returns the first variant that the broker accepts, or else the refusal that says most about the program's own
    /// settings.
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
            let Err(error) = session.declare(self.restorer().connection_for(&object), &object).await? else {
                return Ok(Ok(variant));
            };
            place += 1;
            if place == variants.len() || !may_be_about_defaults(variant, &variants[0], &error, is_new) {
                return Ok(Err((variant, error)));
            }
        }
    }

    /// Deletes a queue with all that windlass has created for it, except its dead-letter queue.
    ///
    /// Its *wait queues*, which hold its retries and delayed messages (`delay.rs`), go first, because their messages
    /// would reach the next queue of this name. Their exchanges go after them, because they are found by those, so an
    /// interrupted call can be repeated. The lock keeps other processes from creating new ones meanwhile.
    pub(in crate::drivers::rabbitmq) async fn delete_queue(&self, queue: &str) -> Result<()> {
        // This waits for the restorer, which may need the lock, so it must come first.
        self.restorer().forget_queue(queue).await;
        let mut session = self.session(DELETE);
        session.lock(Via::Consuming, queue).await?;
        let waits = match self.find_wait_queues(DELETE, queue).await {
            // Newer releases show them only to a user who may use them.
            Err(error) if lacks_permission(&error) => FoundWaitQueues::new(queue),
            found => found?,
        };
        for wait in &waits.queues {
            delete(&mut session, wait).await.map_err(|error| error.with_context("wait queue", wait))?;
        }
        self.accepted().remove(queue);
        delete(&mut session, queue).await?;
        self.priorities().forget(queue);
        match session.delete_exchanges(&waits.exchanges).await {
            // Such a user has found no wait queue, either.
            Err(error) if lacks_permission(&error) => {}
            deleted => deleted?,
        }
        session.end().await;
        self.delete_retry_marker(DELETE, queue).await?;
        self.unmark_keyed(DELETE, queue).await
    }

    /// Deletes the queue in which an ordered consumer of `queue` notes its attempts, if there is one and the user may.
    /// Otherwise, it expires.
    async fn delete_retry_marker(&self, operation: &'static str, queue: &str) -> Result<()> {
        let Some(marker) = retry_marker::name(queue) else { return Ok(()) };
        let delete =
            async |channel: &Channel| channel.queue_delete(marker.as_str().into(), Default::default()).await;
        match self.on_channel(operation, delete).await {
            Err(error) if lacks_permission(&error) || error.kind() == ErrorKind::NotFound => Ok(()),
            deleted => deleted.map(drop),
        }
    }
}

/// Adds the permissions to the refusal of a new queue. The broker names only the first one that is missing.
fn creation_forbidden(queue: &QueueSpec, refusal: Error) -> Error {
    let name = queue.name();
    let needs = match dead_letter_queue(name) {
        own if own == name => "`configure` on it".to_owned(),
        dead_letters => format!(
            "`configure` and `read` on it, and `write` on `amq.default`, through which the broker moves its dead \
             letters to {dead_letters:?}"
        ),
    };
    let text = format!("the user lacks a permission to create {queue}; grant {needs}");
    Error::new(ErrorKind::Refused, CREATE).with_message(text).with_transient(false).with_source(refusal)
}

/// Returns true if the next variant is worth a try, because the broker may have refused only a default that the
/// `safest` one adds. A conflict in one of the program's own settings would recur with each variant.
fn may_be_about_defaults(variant: &QueueSpec, safest: &QueueSpec, refusal: &Error, is_new: bool) -> bool {
    if lacks_permission(refusal) {
        // For a queue with a dead-letter exchange, RabbitMQ also asks for `read` on the queue and `write` on the
        // exchange.
        return variant.added_dead_letter_queue().is_some();
    }
    match Difference::in_refusal(&Chain(refusal).to_string()) {
        Some(difference) => safest.added_arguments().contains(&difference.setting),
        // With a long non-ASCII name, the broker cuts the text of a conflict within a character, which ends the
        // connection. Only an existing queue can have a conflict.
        None if refusal.kind() == ErrorKind::Disconnected => {
            !is_new && !Difference::is_safe_for(&variant.name)
        }
        // LavinMQ does not name the difference.
        None => is_conflict(refusal),
    }
}

async fn delete(session: &mut Session<'_>, queue: &str) -> Result<()> {
    let delete = async |channel: &Channel| channel.queue_delete(queue.into(), Default::default()).await;
    session.run(Via::Consuming, delete).await?.map(drop)
}
