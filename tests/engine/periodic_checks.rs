//! The checks of the engine, on a driver whose broker a test can change.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{ControlledClock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::Progress;
use windlass::engine::{Action, Check, Driver, Engine, Fetch, Findings, SourceFacts};
use windlass::source::{Capabilities, Health};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer, Result};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Server {
    checks: u32,
    lost_connections: u64,
    fetch_error: Option<ErrorKind>,
    check_error: Option<ErrorKind>,
    is_blocked: bool,
}

struct Changing(Arc<Mutex<Server>>);

fn fail(kind: Option<ErrorKind>) -> Result<()> {
    kind.map_or(Ok(()), |kind| Err(Error::new(kind, "test").with_message("the cause")))
}

impl Driver for Changing {
    type Token = ();

    fn queue_name(&self) -> &str {
        "work"
    }

    fn facts(&self) -> SourceFacts {
        let mut facts = SourceFacts::new("test", Capabilities::new());
        facts.needs_checks = true;
        facts.lost_connections = self.0.lock().unwrap().lost_connections;
        facts
    }

    async fn fetch(&self, _: Fetch) -> Result<Vec<(Message, ())>> {
        fail(self.0.lock().unwrap().fetch_error).map(|()| Vec::new())
    }

    async fn settle(&self, batch: &[((), Action)]) -> Result<Vec<Result<()>>> {
        Ok(vec![Ok(()); batch.len()])
    }

    async fn check(&self, _: Check) -> Result<Findings> {
        let mut server = self.0.lock().unwrap();
        server.checks += 1;
        let mut findings = Findings::default();
        if server.is_blocked {
            findings.block("lock", "the cause");
        }
        fail(server.check_error).map(|()| findings)
    }
}

struct Idle {
    clock: ControlledClock,
    server: Arc<Mutex<Server>>,
    source: Arc<Engine<Changing>>,
    receiving: Option<AbortOnDropHandle<()>>,
}

impl Idle {
    /// Returns a source that has waited for a message for 10 s.
    async fn start() -> Self {
        let (clock, server) = (ControlledClock::new(), Arc::default());
        let source = Engine::open(Changing(Arc::clone(&server)), Arc::new(clock.clone())).await;
        let source = Arc::new(source.unwrap());
        let receiver = Arc::clone(&source);
        let receiving = tokio::spawn(async move { while receiver.receive().await.is_err() {} });
        let idle = Self { clock, server, source, receiving: Some(AbortOnDropHandle::new(receiving)) };
        assert_eq!(idle.checks_within(10, |_| {}).await, 0);
        idle
    }

    async fn checks_within(&self, seconds: u32, change: impl FnOnce(&mut Server)) -> u32 {
        let before = self.server.lock().unwrap().checks;
        change(&mut self.server.lock().unwrap());
        self.clock.advance(seconds * SECOND).await;
        self.server.lock().unwrap().checks - before
    }
}

#[tokio::test]
async fn an_idle_source_checks_once_a_minute_until_it_is_released() {
    let mut idle = Idle::start().await;
    assert_eq!(idle.checks_within(300, |_| {}).await, 5);
    idle.receiving = None;
    assert_eq!(idle.checks_within(300, |_| {}).await, 0);
}

#[tokio::test]
async fn a_source_checks_once_after_a_reconnect() {
    let idle = Idle::start().await;
    assert_eq!(idle.checks_within(1, |server| server.lost_connections += 1).await, 1);
    assert_eq!(idle.checks_within(20, |server| server.fetch_error = Some(ErrorKind::Disconnected)).await, 0);
    assert_eq!(idle.checks_within(20, |server| server.fetch_error = None).await, 1);
}

#[tokio::test]
async fn errors_of_the_broker_cause_a_check_every_five_seconds() {
    let idle = Idle::start().await;
    assert_eq!(idle.checks_within(18, |server| server.fetch_error = Some(ErrorKind::Refused)).await, 4);
}

#[tokio::test]
async fn a_failed_check_shows_in_the_health_until_one_succeeds() {
    let idle = Idle::start().await;
    idle.checks_within(180, |server| server.check_error = Some(ErrorKind::Refused)).await;
    assert!(matches!(idle.source.health(), Health::NotReady { reason } if reason.contains("the cause")));
    idle.checks_within(5, |server| server.check_error = None).await;
    assert_eq!(idle.source.health(), Health::Ready);
}

#[tokio::test]
async fn an_idle_consumer_is_stalled_from_the_check_that_finds_a_blockage_or_fails() {
    let Idle { clock, server, source, .. } = Idle::start().await;
    let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(source, Raw, handle).start().unwrap();
    for (is_blocked, check_error) in
        [(true, None), (false, None), (false, Some(ErrorKind::Refused)), (false, None)]
    {
        *server.lock().unwrap() = Server { is_blocked, check_error, ..Server::default() };
        clock.advance(60 * SECOND).await;
        let progress = consumer.progress();
        let has_cause = matches!(&progress, Progress::Stalled(stall) if stall.detail.contains("the cause"));
        assert!(
            if is_blocked || check_error.is_some() { has_cause } else { progress == Progress::Idle },
            "{progress:?}"
        );
    }
}

#[tokio::test]
async fn a_failed_first_check_opens_no_source() {
    let server = Server { check_error: Some(ErrorKind::Refused), ..Server::default() };
    let opened = Engine::open(Changing(Arc::new(server.into())), Arc::new(SystemClock)).await;
    assert_eq!(opened.unwrap_err().kind(), ErrorKind::Refused);
}
