//! Chooses among the hosts of a broker, and reports the events of all connections.

use std::error::Error as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::endpoint::{Endpoint, OnEvent};
use super::first_connect::FirstConnect;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::network::connection::ConnectionEvent;
use crate::network::url::{Address, invalid};

/// The time for which the warning about a lost connection stands for the whole outage.
const SHORT_OUTAGE: Duration = Duration::from_secs(10);

/// Logs an event of the connection with this purpose.
pub(crate) type Log = fn(&ConnectionEvent, &'static str);

/// Creates a [`Log`] from a target and the name of the broker. A target must be a constant.
macro_rules! log_events {
    ($target:expr, $broker:literal) => {
        |event, purpose| match event {
            $crate::connection::ConnectionEvent::Connected { .. } | $crate::connection::ConnectionEvent::Unblocked => {
                tracing::info!(target: $target, purpose, "{}: {event}", $broker, event = $crate::error::Escaped(&event));
            }
            $crate::connection::ConnectionEvent::Lost { .. } => tracing::warn!(
                target: $target, purpose,
                "{}: {event}; windlass will reconnect automatically",
                $broker, event = $crate::error::Escaped(&event)
            ),
            $crate::connection::ConnectionEvent::Blocked { .. } => tracing::warn!(
                target: $target, purpose,
                "{}: {event}; publishes will wait or time out; check the broker's memory and disk alarms",
                $broker, event = $crate::error::Escaped(&event)
            ),
        }
    };
}

pub(crate) use log_events;

/// The state that all connections of one broker share.
pub(crate) struct Dialer {
    log: Log,
    on_event: Option<OnEvent>,
    first_connect: FirstConnect,
    /// The index of the host to try first: the last one that worked, or the one after a silent host.
    first_host: AtomicUsize,
    /// True after [`start`](Self::start) has succeeded.
    has_started: AtomicBool,
    lost_connections: AtomicU64,
    has_lost: Notify,
    /// The time of the last warning about a lost connection, unless a connect has succeeded since.
    warned_at: Mutex<Option<Instant>>,
}

impl Dialer {
    pub(crate) fn new(endpoint: &Endpoint, log: Log) -> Arc<Self> {
        Arc::new(Self {
            log,
            on_event: endpoint.on_event.clone(),
            first_connect: FirstConnect::new(endpoint),
            first_host: AtomicUsize::new(0),
            has_started: AtomicBool::new(false),
            lost_connections: AtomicU64::new(0),
            has_lost: Notify::new(),
            warned_at: Mutex::default(),
        })
    }

    /// Creates a dialer that reports no events.
    #[cfg(feature = "rabbitmq")]
    pub(crate) fn silent(endpoint: &Endpoint) -> Arc<Self> {
        Self::new(&Endpoint { on_event: None, ..endpoint.clone() }, |_, _| {})
    }

    /// Opens the [first connection](FirstConnect::run).
    pub(crate) async fn start<T, F: Future<Output = Result<T>>>(&self, connect: impl Fn() -> F) -> Result<T> {
        self.first_connect.run(connect).await.inspect(|_| self.has_started.store(true, Ordering::Relaxed))
    }

    /// Marks the error of a connect as transient if the same settings have worked before. Then a password or a file is
    /// being replaced, or the broker is starting.
    pub(crate) fn reconsider(&self, error: Error) -> Error {
        if self.has_started.load(Ordering::Relaxed) { error.until_repaired() } else { error }
    }

    /// Connects to the first host that works. `limit` applies to each one.
    #[cfg_attr(
        not(any(
            feature = "amqp10",
            feature = "bullmq",
            feature = "postgres",
            feature = "rabbitmq",
            feature = "redis"
        )),
        allow(dead_code)
    )]
    pub(crate) async fn any<T, F: Future<Output = Result<T>>>(
        &self,
        hosts: &[Address],
        limit: Duration,
        connect: impl Fn(Address) -> F,
    ) -> Result<(T, Address)> {
        let first = self.first_host.load(Ordering::Relaxed);
        let mut errors = Vec::new();
        for index in (first..first + hosts.len()).map(|index| index % hosts.len()) {
            let host = &hosts[index];
            let mut connecting = pin!(connect(host.clone()));
            let mut connected = within(&SystemClock, limit / 2, &mut connecting).await;
            if connected.is_none() {
                // The caller may give up before this host answers. Then the next attempt starts with the next host.
                self.first_host.store(index + 1, Ordering::Relaxed);
                connected = within(&SystemClock, limit / 2, connecting).await;
            }
            match connected.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect"))) {
                Ok(connection) => {
                    self.first_host.store(index, Ordering::Relaxed);
                    return Ok((connection, host.clone()));
                }
                Err(error) => errors.push((host, error)),
            }
        }
        Err(combine(&errors))
    }

    /// Lets [`any`](Self::any) start after a host that accepts connections, but cannot serve them.
    #[cfg(any(feature = "amqp10", feature = "bullmq", feature = "rabbitmq", feature = "redis"))]
    pub(crate) fn pass_over(&self, hosts: &[Address], host: &Address) {
        if let Some(index) = hosts.iter().position(|known| known == host) {
            self.first_host.store(index + 1, Ordering::Relaxed);
        }
    }

    /// Returns the number of connections that have been [lost](Watch::lose).
    #[cfg(any(feature = "_socket", feature = "postgres", feature = "sqs"))]
    pub(crate) fn lost_connections(&self) -> u64 {
        self.lost_connections.load(Ordering::Relaxed)
    }

    /// Returns true if a warning has just reported an outage, so that its consequences need none.
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    pub(crate) fn has_just_warned(&self) -> bool {
        is_recent(*self.warned_at.lock())
    }

    /// Logs an event. An outage ends all connections at once, so only the first of them gets a warning.
    fn log_event(&self, event: &ConnectionEvent, purpose: &'static str) {
        let mut warned_at = self.warned_at.lock();
        let is_repeated = matches!(event, ConnectionEvent::Lost { .. }) && is_recent(*warned_at);
        match event {
            ConnectionEvent::Lost { .. } if !is_repeated => *warned_at = Some(SystemClock.now()),
            ConnectionEvent::Connected { .. } => *warned_at = None,
            _ => {}
        }
        drop(warned_at);
        if is_repeated {
            tracing::debug!(target: "windlass::connection", purpose, "{}", Escaped(event));
        } else {
            (self.log)(event, purpose);
        }
    }

    /// Returns once a connection has been lost since the last return. For a single waiter.
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    pub(crate) async fn next_loss(&self) {
        self.has_lost.notified().await;
    }

    /// Reports a new connection. `purpose` is a word for the log, such as `publish`.
    pub(crate) fn connected(self: &Arc<Self>, purpose: &'static str, host: &Address) -> Watch {
        let watch = Watch { dialer: Arc::clone(self), purpose, has_ended: Arc::default() };
        watch.report(ConnectionEvent::Connected { host: host.to_string() });
        watch
    }
}

fn is_recent(warned_at: Option<Instant>) -> bool {
    warned_at.is_some_and(|time| SystemClock.now() < after(time, SHORT_OUTAGE))
}

/// Returns one error with the reason of each host.
pub(crate) fn combine(errors: &[(&Address, Error)]) -> Error {
    let Some((_, first)) = errors.first() else {
        return invalid("no host is set; add one to the URL, or use the setting `host`");
    };
    let explain = |(host, error): &(&Address, Error)| match (error.source(), error.message()) {
        (Some(cause), Some(text)) => format!("{host}: {}; {text}", Chain(cause)),
        (Some(cause), None) => format!("{host}: {}", Chain(cause)),
        (None, Some(text)) => format!("{host}: {text}"),
        (None, None) => format!("{host}: {}", error.kind()),
    };
    // If only some hosts refuse the login, another try may reach one that does not.
    let agree = errors.iter().all(|(_, error)| error.kind() == first.kind());
    Error::new(if agree { first.kind() } else { ErrorKind::Disconnected }, "connect")
        .with_message(errors.iter().map(explain).collect::<Vec<_>>().join("; "))
        .with_unreachable(errors.iter().all(|(_, error)| error.is_unreachable()))
        .with_transient(
            errors.iter().any(|(_, error)| error.is_transient() && error.kind() != ErrorKind::NotFound),
        )
}

/// Reports the events of one connection. Clones share its state.
#[derive(Clone)]
pub(crate) struct Watch {
    dialer: Arc<Dialer>,
    purpose: &'static str,
    has_ended: Arc<AtomicBool>,
}

impl Watch {
    pub(crate) fn report(&self, event: ConnectionEvent) {
        self.dialer.log_event(&event, self.purpose);
        if let Some(on_event) = &self.dialer.on_event {
            on_event(event);
        }
    }

    /// Reports that the connection is lost, unless it has ended before.
    pub(crate) fn lose(&self, error: Error) {
        if !self.has_ended.swap(true, Ordering::Relaxed) {
            self.dialer.lost_connections.fetch_add(1, Ordering::Relaxed);
            self.dialer.has_lost.notify_one();
            self.report(ConnectionEvent::Lost { error });
        }
    }

    /// Notes that this program ends the connection, which is no loss.
    #[cfg_attr(not(any(feature = "_socket", feature = "postgres")), allow(dead_code))]
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    #[cfg(any(feature = "bullmq", feature = "postgres", feature = "redis"))]
    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}
