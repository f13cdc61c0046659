//! A memory driver with one deliberate fault, and its harness. Both run on tokio's paused time, which moves whenever
//! all tasks wait. So leases end by themselves, as on a real broker.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::conformance::Harness;
use windlass::engine::{Action, Driver, Engine, Fetch, SourceFacts};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Capabilities;
use windlass::{Error, ErrorKind, Message, MessageSource, Result};

const LEASE: Duration = Duration::from_secs(30);

tokio::task_local! {
    /// The fault of the harnesses that this task sets up. Without it, the driver is correct.
    pub(super) static FAULT: Fault;
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    None,
    /// Reports success for these actions, and does nothing.
    Ignores(fn(&Action) -> bool),
    /// Like `Ignores`, with fetches that take 300 ms.
    IsSlowAndIgnores(fn(&Action) -> bool),
    /// Applies these actions to the latest delivery of the message, like a driver whose token is the id.
    SettlesById(fn(&Action) -> bool),
    /// Has no leases, and takes an old token for the new delivery, like a driver whose numbers restart with a connection.
    ReusesTokens,
    /// Publishes a dead letter, and only then notices that the delivery is stale.
    CopiesStaleDeadLetters,
    /// Counts each delivery as an attempt, and leaves retries to the end of the lease.
    RetriesByLease,
    ChangesEncodingOfRetries,
    ChangesCorrelationOfDeadLetters,
    FetchesEverything,
    /// Reports each ack after a lost connection as stale.
    NeverAcksAfterCut,
}

/// The state that the drivers of one queue share.
struct Server {
    fault: Fault,
    queue: MemoryQueue,
    dead_letters: MemoryQueue,
    /// The latest delivery of each id.
    latest: Mutex<HashMap<String, u64>>,
    was_cut: AtomicBool,
}

impl Server {
    fn capabilities(&self) -> Capabilities {
        Capabilities::new()
            .with_lease((!matches!(self.fault, Fault::ReusesTokens)).then_some(LEASE))
            .with_exact_attempts(!matches!(self.fault, Fault::RetriesByLease))
    }

    fn latest(&self, id: &str) -> u64 {
        self.latest.lock().unwrap()[id]
    }
}

struct Faulty<D> {
    driver: Arc<D>,
    server: Arc<Server>,
}

impl<D: Driver<Token = u64>> Faulty<D> {
    async fn settle_one(&self, (mut delivery, id): (u64, String), mut action: Action) -> Result<()> {
        let server = &self.server;
        match (server.fault, &mut action) {
            (Fault::Ignores(applies) | Fault::IsSlowAndIgnores(applies), action) if applies(action) => {
                return Ok(());
            }
            (Fault::RetriesByLease, Action::Retry { .. }) => return Ok(()),
            (Fault::SettlesById(applies), action) if applies(action) => delivery = server.latest(&id),
            (Fault::ReusesTokens, Action::Remove) => delivery = server.latest(&id),
            (Fault::CopiesStaleDeadLetters, Action::DeadLetter(letter)) => {
                server.dead_letters.publish(letter.clone());
                action = Action::Remove;
            }
            (Fault::ChangesEncodingOfRetries, Action::Retry { message, .. }) => {
                *message = message.clone().with_content_encoding("changed");
            }
            (Fault::ChangesCorrelationOfDeadLetters, Action::DeadLetter(letter)) => {
                *letter = letter.clone().with_correlation_id(id);
            }
            (Fault::NeverAcksAfterCut, Action::Remove) if server.was_cut.load(SeqCst) => {
                return Err(Error::new(ErrorKind::Stale, "settle"));
            }
            _ => {}
        }
        self.driver.settle(&[(delivery, action)]).await?.remove(0)
    }
}

impl<D: Driver<Token = u64>> Driver for Faulty<D> {
    type Token = (u64, String);

    fn queue_name(&self) -> &str {
        self.driver.queue_name()
    }

    fn facts(&self) -> SourceFacts {
        SourceFacts::new("faulty", self.server.capabilities())
    }

    async fn fetch(&self, mut request: Fetch) -> Result<Vec<(Message, Self::Token)>> {
        match self.server.fault {
            Fault::IsSlowAndIgnores(_) => SystemClock.sleep(Duration::from_millis(300)).await,
            Fault::FetchesEverything => request = Fetch::new(usize::MAX),
            _ => {}
        }
        let deliver = |(message, delivery): (Message, u64)| {
            let id = message.id().to_owned();
            self.server.latest.lock().unwrap().insert(id.clone(), delivery);
            let uncounted =
                if self.server.capabilities().exact_attempts { 0 } else { message.unsettled_deliveries() };
            let attempt = message.attempt() + uncounted;
            (message.with_attempt(attempt), (delivery, id))
        };
        Ok(self.driver.fetch(request).await?.into_iter().map(deliver).collect())
    }

    async fn settle(&self, batch: &[(Self::Token, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::new();
        for (token, action) in batch {
            results.push(self.settle_one(token.clone(), action.clone()).await);
        }
        Ok(results)
    }

    async fn wait(&self) {
        self.driver.wait().await;
    }
}

pub(super) struct OnFaulty {
    server: Arc<Server>,
    /// A dropped memory driver would return its messages, which a broker with leases does not do.
    drivers: Mutex<Vec<Arc<dyn Send + Sync>>>,
}

impl Harness for OnFaulty {
    async fn set_up(_: &'static str) -> Result<Self> {
        let broker = MemoryBroker::new();
        let server = Server {
            fault: FAULT.try_with(|fault| *fault).unwrap_or(Fault::None),
            queue: broker.queue("orders"),
            dead_letters: broker.queue("orders.dlq"),
            latest: Mutex::default(),
            was_cut: AtomicBool::new(false),
        };
        if let Some(lease) = server.capabilities().lease {
            server.queue.set_lease(lease);
        }
        Ok(Self { server: Arc::new(server), drivers: Mutex::default() })
    }

    fn capabilities(&self) -> Capabilities {
        self.server.capabilities()
    }

    fn counts_unsettled(&self) -> bool {
        self.capabilities().exact_attempts
    }

    async fn source(&self) -> Result<Arc<dyn MessageSource>> {
        let driver = Arc::new(self.server.queue.driver());
        self.drivers.lock().unwrap().push(Arc::clone(&driver) as _);
        Ok(Arc::new(Engine::new(Faulty { driver, server: Arc::clone(&self.server) }, Arc::new(SystemClock))))
    }

    async fn publish(&self, message: Message) -> Result<()> {
        self.server.queue.publish(message);
        Ok(())
    }

    async fn dead_letters(&self) -> Result<Vec<Message>> {
        Ok(self.server.dead_letters.messages())
    }

    async fn cut_connections(&self) -> Result<()> {
        self.server.was_cut.store(true, SeqCst);
        self.server.queue.cut_connections();
        Ok(())
    }

    /// The engine does not notice this, because [`Faulty`] has no `is_lost`.
    async fn end_leases(&self) -> Result<()> {
        self.server.queue.cut_connections();
        Ok(())
    }
}
