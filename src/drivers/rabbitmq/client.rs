//! The state that all sources and calls of one `Broker` share over AMQP 0-9-1: connections, caches and background
//! tasks.
//!
//! It also has the simplest commands, such as looking up a queue. `inspect`, `declare`, `wait_queues` and `consume` add
//! further methods to [`Client`], which use only its accessors.
//!
//! - The *declarer* (`declare`) sends declarations, in a *session*. The *restorer* (`restore.rs`) records those of the
//!   program, and repeats them after a lost connection.
//! - An *inspection* (`inspect`) finds the *profile* of a queue: its type and its arguments. AMQP cannot ask for these,
//!   so it declares the queue with guessed ones, and reads the refusals, each of which the broker logs.
//! - A *delay path* (`delay.rs`) is the chain of *wait queues*, each with a TTL, in which a retry or a delayed message
//!   waits.
//!
//! Publishing has its own connections, because during a memory or disk alarm, the broker reads nothing from a
//! connection that has published, not even acks. So nothing may publish on `consuming`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use lapin::options::ExchangeDeclareOptions;
use lapin::{ExchangeKind, Queue};
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use super::connect::channel::Channel;
use super::connect::connection::Connection;
use super::connect::count::{count, reliable_count};
use super::connect::errors::{classify, explain_look_up, lacks_permission};
use super::connect::login::GetConfig;
use super::connect::probes::Probes;
use super::declare::declarer::{Declarer, Session};
use super::delay::DelayPathBuilder;
use super::inspect::profile::{Inspected, Profile};
use super::message::short;
use super::publish::publisher::{Publisher, Target};
use super::restore::{Restorer, log_notices};
use super::rules::Depth;
use super::rules::declaration::Declaration;
use super::rules::priority_guard::PriorityGuard;
use super::rules::risks::RiskLog;
use crate::clock::{SystemClock, within};
use crate::drivers::shared::connecting::dialer::{Dialer, log_events};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::message::Message;

/// The timeout for one command, including the time to connect.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Shared through an `Arc` by the backend and by each source, so a source can outlive its `Broker`.
pub(super) struct Client {
    /// The connection for consumers and for short commands. It owns the exclusive queues.
    consuming: Arc<Connection>,
    /// The connections on which sources test whether a quorum queue works on a node.
    probes: Probes,
    publisher: Publisher,
    declarer: Arc<Declarer>,
    restorer: Arc<Restorer>,
    restorer_task: AbortOnDropHandle<()>,
    /// The existing queues with other settings that `create_queue` has accepted. The broker logs each step of an
    /// inspection, so their sources start from these results.
    accepted: Mutex<HashMap<String, Profile>>,
    /// The last queue that was inspected, unless it has the settings of windlass. The next inspection guesses these
    /// first.
    last_foreign: Mutex<Option<Declaration>>,
    /// Warns once of each risk of a queue, such as a setting that can lose messages.
    risks: RiskLog,
    /// True from the warning of one source about an outage, until any source has a channel again.
    has_logged_outage: AtomicBool,
    delay_paths: Arc<DelayPathBuilder>,
    delay_paths_task: AbortOnDropHandle<()>,
    /// Remembers which priorities each queue sorts by, so that a publish with another one can be refused.
    priorities: PriorityGuard<Inspected>,
}

impl Client {
    /// Opens the consuming connection, and starts the background tasks. The other connections open when they are needed.
    ///
    /// `finish` is the task that completes the declaration of wait queues. It must not keep the client alive.
    pub(super) async fn connect<F: Future<Output = ()> + Send + 'static>(
        endpoint: &Endpoint,
        config: GetConfig,
        finish: impl FnOnce(Arc<DelayPathBuilder>, Weak<Self>) -> F,
    ) -> Result<Arc<Self>> {
        let dialer = Dialer::new(endpoint, log_events!("windlass::rabbitmq::connection", "RabbitMQ"));
        let [consuming, publishing, bulk] =
            ["consume", "publish", "bulk"].map(|purpose| Connection::new(&dialer, &config, purpose, None));
        let channel = dialer.start(|| consuming.channel()).await?;
        let _ = channel.close(200, "".into()).await;
        publishing.set_publish_timeout(consuming.publish_timeout());
        let consuming = Arc::new(consuming);
        // For the connections of declarations and probes, which the broker may close in reply to a command. That must
        // not be reported as an outage.
        let silent = Dialer::silent(endpoint);
        let declarer =
            Arc::new(Declarer::new(Arc::clone(&consuming), Arc::clone(&silent), Arc::clone(&config)));
        let priorities = PriorityGuard::new(Arc::clone(&dialer));
        let restorer = Arc::new(Restorer::new(Arc::clone(&declarer) as _, dialer, log_notices!(LOG)));
        let delay_paths = Arc::<DelayPathBuilder>::default();
        Ok(Arc::new_cyclic(|client| Client {
            consuming,
            probes: Probes::new(silent, config),
            publisher: Publisher::new(publishing, bulk, Arc::clone(&restorer)),
            restorer_task: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&restorer).run())),
            delay_paths_task: AbortOnDropHandle::new(tokio::spawn(finish(
                Arc::clone(&delay_paths),
                client.clone(),
            ))),
            declarer,
            restorer,
            accepted: Mutex::default(),
            last_foreign: Mutex::default(),
            risks: Default::default(),
            has_logged_outage: false.into(),
            delay_paths,
            priorities,
        }))
    }

    /// Stops the background tasks, and closes all connections.
    pub(super) async fn close(&self) {
        self.restorer_task.abort();
        self.delay_paths_task.abort();
        futures::join!(self.consuming.close(), self.probes.close(), self.publisher.close());
    }

    pub(super) fn consuming(&self) -> &Connection {
        &self.consuming
    }

    pub(super) fn probes(&self) -> &Probes {
        &self.probes
    }

    pub(super) fn publisher(&self) -> &Publisher {
        &self.publisher
    }

    pub(super) fn restorer(&self) -> &Arc<Restorer> {
        &self.restorer
    }

    pub(super) fn risks(&self) -> &RiskLog {
        &self.risks
    }

    pub(super) fn delay_paths(&self) -> &DelayPathBuilder {
        &self.delay_paths
    }

    pub(super) fn priorities(&self) -> &PriorityGuard<Inspected> {
        &self.priorities
    }

    /// Begins a series of declarations.
    pub(super) fn session(&self, operation: &'static str) -> Session<'_> {
        self.declarer.session(operation, COMMAND_TIMEOUT)
    }

    /// Returns true for a queue of this program's topology.
    pub(super) fn has_declared(&self, queue: &str) -> bool {
        self.restorer.with_record(|record| record.queue(queue).is_some())
    }

    pub(super) async fn has_exchange(&self, operation: &'static str, name: &str) -> Result<bool> {
        // A name that is too long for AMQP cannot exist.
        let Ok(name) = short("the name", name) else { return Ok(false) };
        let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
        let find = async |channel: &Channel| {
            channel.exchange_declare(name, ExchangeKind::Headers, options, Default::default()).await
        };
        match self.on_channel(operation, find).await {
            // `NotFound` from connecting means a missing virtual host.
            Err(error) if error.kind() == ErrorKind::NotFound && error.operation() != "connect" => Ok(false),
            found => found.map(|()| true),
        }
    }

    /// Returns true only for the first source that asks during an outage, so that one outage logs one warning.
    pub(super) fn claim_outage_warning(&self) -> bool {
        !self.has_logged_outage.swap(true, Ordering::Relaxed)
    }

    /// Notes that a source has a channel again, so that the next outage gets its own warning.
    pub(super) fn end_outage(&self) {
        self.has_logged_outage.store(false, Ordering::Relaxed);
    }

    pub(super) fn last_foreign(&self) -> MutexGuard<'_, Option<Declaration>> {
        self.last_foreign.lock()
    }

    pub(super) async fn publish(&self, queue: &str, message: &Message) -> Result<()> {
        self.publisher.publish(Target::Queue(queue), message).await
    }

    pub(super) fn accepted(&self) -> MutexGuard<'_, HashMap<String, Profile>> {
        self.accepted.lock()
    }

    /// Counts the waiting messages. Asks again if the queue is slow.
    pub(super) async fn count(&self, operation: &'static str, queue: &str) -> Result<Depth> {
        let ask = async |channel: &Channel| Ok(reliable_count(channel, operation, queue).await);
        self.on_channel(operation, ask)
            .await
            .flatten()
            .map_err(|error| self.name_queue(error, operation, queue))
    }

    /// Declares a queue passively. Fails if it is missing. For a quorum queue that answers slowly, the broker reports
    /// no messages and no consumers, so use `count` if the numbers matter.
    pub(super) async fn look_up(&self, operation: &'static str, queue: &str) -> Result<Queue> {
        let found = self.on_channel(operation, async |channel: &Channel| count(channel, queue).await).await;
        found.map_err(|error| self.name_queue(error, operation, queue))
    }

    fn name_queue(&self, error: Error, operation: &'static str, queue: &str) -> Error {
        // `NotFound` from connecting means a missing virtual host.
        let is_missing = error.kind() == ErrorKind::NotFound && error.operation() != "connect";
        if !is_missing {
            return explain_look_up(error, self.consuming.version()).with_context("queue", queue);
        }
        let cause = format!("queue \"{queue}\" does not exist");
        Error::new(ErrorKind::NotFound, operation).with_fix(cause, Fix::CreateOrDeclareQueue)
    }

    /// Returns false only if the queue is known to be missing.
    pub(super) async fn may_exist(&self, operation: &'static str, queue: &str) -> Result<bool> {
        match self.look_up(operation, queue).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // Only the owner of a claimed queue can look it up, and publishing needs no permission for the queue.
            Err(error) if error.kind() == ErrorKind::AlreadyClaimed || lacks_permission(&error) => Ok(true),
            found => found.map(|_| true),
        }
    }

    /// Runs a command on a new channel, because a refusal closes the channel.
    pub(super) async fn on_channel<T>(
        &self,
        operation: &'static str,
        command: impl AsyncFnOnce(&Channel) -> lapin::Result<T>,
    ) -> Result<T> {
        let work = async {
            let channel = self.consuming.channel().await?;
            let result = channel.run(command(&channel)).await;
            let _ = channel.close(200, "".into()).await;
            result.map_err(|error| classify(operation, &error))
        };
        let done = within(&SystemClock, COMMAND_TIMEOUT, work).await;
        done.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }
}
