//! Keeps a connection open, and opens its channels.
//!
//! A `Connection` lasts until `close`, and has at most one current `Open`, which is one TCP connection. That is
//! *retired* when new channels must use another one. Its open channels go on, and it closes with the last of them.
//! There are three reasons:
//!
//! - It has no channel numbers left. lapin never reuses the number of a channel that the broker has closed, and the
//!   broker closes one for each refused command.
//! - A permission was refused, and the settings have changed since, as after a new password.
//! - Its node seems to be cut off from the cluster (`leave`).
//!
//! The *dialer* chooses among the hosts, and reports lost connections, for all connections of a `Broker`. A *watch* is
//! its handle for one of them. The *peer* (`peer.rs`) has the facts that lapin does not expose.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::channel::Channel;
use super::config::Config;
use super::errors::{classify, is_outage};
use super::login::{GetConfig, encryption, log_in, settings};
use super::peer::Peer;
use super::renewal::Renewal;
use super::{CLOSE_TIMEOUT, REPLY_TIMEOUT};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::rabbitmq::rules::declaration::Version;
use crate::drivers::shared::connecting::dialer::{Dialer, Watch};
use crate::drivers::shared::connecting::reconnect::{Link, Reconnecting};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::ConnectionEvent;
use crate::network::url::Address;

/// A connection that opens when it is needed, and again after it was lost.
pub(in crate::drivers::rabbitmq) struct Connection {
    dialer: Arc<Dialer>,
    config: GetConfig,
    link: Reconnecting<Open>,
    closed: CancellationToken,
    /// The timeout for publishing, from the settings of the last connect.
    publish_timeout_ms: AtomicU64,
}

/// An open connection, with the task that reports its events.
pub(in crate::drivers::rabbitmq) struct Open {
    connection: Arc<lapin::Connection>,
    config: Config,
    host: Arc<Address>,
    opened_at: Instant,
    peer: Arc<Peer>,
    /// `None` unless the password is a token that expires.
    renewal: Option<Renewal>,
    /// New channels need a new connection. This one closes with its last channel.
    is_retired: AtomicBool,
    watch: Watch,
    /// Cancelled when the end of the connection has been reported.
    ended: CancellationToken,
    _events: AbortOnDropHandle<()>,
}

impl Link for Open {
    fn is_usable(&self) -> bool {
        self.connection.status().connected() && !self.is_retired.load(Ordering::Relaxed)
    }
}

impl Connection {
    /// `purpose` is a word such as `consume`, for the management UI. `only` replaces the hosts of the settings.
    pub(in crate::drivers::rabbitmq) fn new(
        dialer: &Arc<Dialer>,
        config: &GetConfig,
        purpose: &'static str,
        only: Option<Address>,
    ) -> Self {
        let connect = {
            let (dialer, config) = (Arc::clone(dialer), Arc::clone(config));
            move || Open::connect(Arc::clone(&dialer), Arc::clone(&config), purpose, only.clone())
        };
        Self {
            dialer: Arc::clone(dialer),
            config: Arc::clone(config),
            link: Reconnecting::new(dialer, connect),
            closed: CancellationToken::new(),
            publish_timeout_ms: AtomicU64::new(Config::default().publish_timeout_ms),
        }
    }

    /// Returns the connection if it is open.
    pub(in crate::drivers::rabbitmq) fn current(&self) -> Option<Arc<Open>> {
        self.link.current()
    }

    /// Returns true if the broker accepts no messages, because it is short of memory or disk space.
    pub(in crate::drivers::rabbitmq) fn is_blocked(&self) -> bool {
        self.current().is_some_and(|open| open.is_blocked())
    }

    pub(in crate::drivers::rabbitmq) fn version(&self) -> Option<Version> {
        self.current()?.peer.version()
    }

    /// Returns the virtual host of the open connection, or else the default one.
    pub(in crate::drivers::rabbitmq) fn virtual_host(&self) -> String {
        self.current().map_or_else(|| "/".into(), |open| open.connection.status().vhost().to_string())
    }

    /// Returns the number of connections that the broker has lost, also those for other purposes.
    pub(in crate::drivers::rabbitmq) fn lost_connections(&self) -> u64 {
        self.dialer.lost_connections()
    }

    /// See [`Dialer::has_just_warned`].
    pub(in crate::drivers::rabbitmq) fn has_just_warned(&self) -> bool {
        self.dialer.has_just_warned()
    }

    /// Returns the other hosts in the settings of the open connection.
    pub(in crate::drivers::rabbitmq) fn hosts_except(&self, host: &Address) -> Vec<Address> {
        let mut hosts = self.current().and_then(|open| open.config.hosts().ok()).unwrap_or_default();
        hosts.retain(|other| other != host);
        hosts
    }

    /// Opens further channels on another host, if they would use this one. Those that are open stay.
    pub(in crate::drivers::rabbitmq) fn leave(&self, host: &Address) {
        if let Some(open) = self.current().filter(|open| *open.host == *host)
            && let Ok(hosts @ [_, _, ..]) = open.config.hosts().as_deref()
        {
            self.dialer.pass_over(hosts, host);
            open.is_retired.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the host of the connection. Connects first if necessary.
    pub(in crate::drivers::rabbitmq) async fn host(&self) -> Result<Arc<Address>> {
        Ok(Arc::clone(&self.link.get().await?.host))
    }

    /// Begins to connect, and does not wait for the result.
    pub(in crate::drivers::rabbitmq) fn prepare(&self) {
        let _ = self.link.get().now_or_never();
    }

    /// Opens a channel. Connects first if necessary. If the connection refuses the channel, retires it, and tries once
    /// more on a new one.
    pub(in crate::drivers::rabbitmq) async fn channel(&self) -> Result<Channel> {
        let opened = self.closed.run_until_cancelled(async {
            let open = self.open().await?;
            let opened = open.channel().await;
            let lost = [ErrorKind::Disconnected, ErrorKind::Timeout];
            if opened.as_ref().err().is_none_or(|error| lost.contains(&error.kind())) {
                return opened;
            }
            // A connection has 2,047 channel numbers, and lapin never reuses one that the broker closed.
            open.is_retired.store(true, Ordering::Relaxed);
            let open = self.open().await?;
            open.channel().await
        });
        opened.await.unwrap_or_else(|| Err(Error::new(ErrorKind::Closed, "open channel")))
    }

    /// Like [`channel`](Self::channel), but returns `None` instead of replacing a connection whose channels are all in use.
    pub(in crate::drivers::rabbitmq) async fn channel_unless_full(&self) -> Result<Option<Channel>> {
        let opened = self.closed.run_until_cancelled(async {
            let open = self.open().await?;
            match open.channel().await {
                Ok(channel) => Ok(Some(channel)),
                Err(error) if error.kind() != ErrorKind::Refused => Err(error),
                // `Refused` means that no number is free. Waiting helps only if open channels have most of them.
                Err(_) if open.is_usable() && !open.has_lost_many_numbers() => Ok(None),
                Err(_) => self.channel().await.map(Some),
            }
        });
        opened.await.unwrap_or_else(|| Err(Error::new(ErrorKind::Closed, "open channel")))
    }

    /// Lets the connection close with its last channel. The next channel opens another one.
    pub(in crate::drivers::rabbitmq) fn release(&self) {
        if let Some(open) = self.link.release() {
            open.watch.end();
        }
    }

    /// Closes the connection permanently.
    pub(in crate::drivers::rabbitmq) async fn close(&self) {
        self.closed.cancel();
        if let Some(open) = self.link.close() {
            open.watch.end();
            // A blocked connection never answers.
            let _ = within(&SystemClock, CLOSE_TIMEOUT, open.connection.close(200, "".into())).await;
        }
    }

    /// Returns the connection for new channels. Connects first if necessary.
    pub(in crate::drivers::rabbitmq) async fn open(&self) -> Result<Arc<Open>> {
        if let Some(open) = self.current()
            // After a refused permission, changed settings may have a newer login.
            && after(open.opened_at, REPLY_TIMEOUT) <= SystemClock.now()
            && open.peer.take_forbidden()
            && settings(&self.config).await.is_ok_and(|config| config != open.config)
        {
            open.is_retired.store(true, Ordering::Relaxed);
        }
        let open = self.link.get().await?;
        self.publish_timeout_ms.store(open.config.publish_timeout_ms, Ordering::Relaxed);
        Ok(open)
    }

    pub(in crate::drivers::rabbitmq) fn publish_timeout(&self) -> Duration {
        Duration::from_millis(self.publish_timeout_ms.load(Ordering::Relaxed))
    }

    /// Sets the timeout that applies until this connection has read its own settings.
    pub(in crate::drivers::rabbitmq) fn set_publish_timeout(&self, limit: Duration) {
        self.publish_timeout_ms.store(limit.as_millis() as u64, Ordering::Relaxed);
    }
}

impl Open {
    async fn channel(&self) -> Result<Channel> {
        let opened = Channel::open(&self.connection, &self.peer, &self.host, self.renewal.clone()).await;
        if opened.as_ref().is_err_and(is_outage) {
            // lapin fails commands a moment before it reports the cause. Until then, a retry would get this connection again.
            within(&SystemClock, CLOSE_TIMEOUT, self.ended.cancelled()).await;
        }
        opened
    }

    pub(in crate::drivers::rabbitmq) fn is_rabbitmq(&self) -> bool {
        self.peer.version().is_some()
    }

    pub(in crate::drivers::rabbitmq) fn is_blocked(&self) -> bool {
        self.connection.status().blocked()
    }

    /// Returns the negotiated limit for the size of a frame, in bytes.
    pub(in crate::drivers::rabbitmq) fn frame_max(&self) -> u32 {
        self.connection.configuration().frame_max()
    }

    pub(in crate::drivers::rabbitmq) fn owns(&self, channel: &Channel) -> bool {
        // Each connection has its own allocation, also for the same host.
        Arc::ptr_eq(&self.host, channel.host())
    }

    /// Returns true if the broker has closed half of the channels. No wait brings their numbers back.
    fn has_lost_many_numbers(&self) -> bool {
        self.peer.refused_channels() * 2 >= usize::from(self.connection.configuration().channel_max())
    }

    async fn connect(
        dialer: Arc<Dialer>,
        get_config: GetConfig,
        purpose: &'static str,
        only: Option<Address>,
    ) -> Result<Self> {
        let config = settings(&get_config).await?;
        let connecting = async {
            config.check()?;
            let tls = encryption(&config)?;
            let limit = Duration::from_millis(config.connect_timeout_ms);
            let hosts = only.map_or_else(|| config.hosts(), |host| Ok(vec![host]))?;
            dialer.any(&hosts, limit, |host| Box::pin(log_in(&config, tls.as_ref(), host, purpose))).await
        };
        let ((connection, peer), host) = connecting.await?;
        let watch = dialer.connected(purpose, &host);
        let ended = CancellationToken::new();
        let events = report(connection.events_listener(), watch.clone(), ended.clone().drop_guard());
        let _events = AbortOnDropHandle::new(tokio::spawn(events));
        let connection = Arc::new(connection);
        Ok(Self {
            renewal: Renewal::start(&connection, &host, &config, get_config, purpose),
            connection,
            config,
            host: Arc::new(host),
            opened_at: SystemClock.now(),
            peer,
            is_retired: AtomicBool::new(false),
            watch,
            ended,
            _events,
        })
    }
}

/// A lost connection can be replaced before its task has seen the error.
impl Drop for Open {
    fn drop(&mut self) {
        if !self.connection.status().connected() {
            self.watch.lose(Error::new(ErrorKind::Disconnected, "connection"));
        }
    }
}

/// Reports the events of a connection until it ends.
async fn report(events: impl futures::Stream<Item = lapin::Event>, watch: Watch, _ended: DropGuard) {
    let mut events = std::pin::pin!(events);
    while let Some(event) = events.next().await {
        match event {
            lapin::Event::ConnectionBlocked(reason) => watch.report(ConnectionEvent::Blocked { reason }),
            lapin::Event::ConnectionUnblocked => watch.report(ConnectionEvent::Unblocked),
            lapin::Event::Error(error) => return watch.lose(classify("connection", &error)),
            _ => {}
        }
    }
}
