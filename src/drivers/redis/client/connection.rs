//! Routes each command to the server that has its key, and reconnects after a loss.
//!
//! A [`Connection`] has one [`Link`] at a time to each server that it needs. The `redis` crate's cluster client is not
//! used, because it repeats a command whose reply was lost, which would duplicate a message. Each command here has one
//! slot, so following `MOVED` and `ASK` is enough. [`PublishOrder`] keeps pipelined publishes in order during such
//! redirections.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use redis::cluster_routing::Slot;
use redis::{Cmd, FromRedisValue, cmd};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::errors::Reply;
use super::servers::{Servers, address};
use super::session::{REPLY_TIMEOUT, Request, Session};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::connecting::dialer::Watch;
use crate::drivers::shared::connecting::reconnect::{self, Reconnecting};
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Address;

/// The limit for the redirections and repetitions of a command, and the pauses between them. They add up to about 3 s.
const MAX_REDIRECTS: u32 = 20;
const REDIRECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5)).with_max(Duration::from_millis(250));

/// The shortest time between two changes of the server while a cluster is down.
const CHANGE_INTERVAL: Duration = Duration::from_secs(2);

const LIST_QUEUES: &str = "list queues";

/// The setting that limits the size of an argument. Above it, the server would close the connection.
const ARGUMENT_LIMIT: &str = "proto-max-bulk-len";

/// A [`Session`] that reports its connect and its loss, and notices a failover.
///
/// The link is usable until `watch` ends, the socket closes, or `timeout_token` is cancelled. It never recovers: the next
/// command opens another link, while those that were sent on this one still wait for their replies.
pub(crate) struct Link {
    pub(crate) session: Session,
    /// Reports the loss of the link. `watch.lose` is also the way to give up a link whose socket is still open.
    pub(crate) watch: Watch,
    /// Cancelled when another server may have taken over, because a Sentinel names it, or because of a timeout.
    /// It ends a blocking read on this link (see `listener`).
    pub(super) replaced: CancellationToken,
    /// Cancelled when any link to this server of a cluster has timed out.
    timeout_token: CancellationToken,
    servers: Arc<Servers>,
    /// The shortest time in which a command got its reply. `None` until one has succeeded, which `is_ready` relies on.
    round_trip: Mutex<Option<Duration>>,
    _monitor: AbortOnDropHandle<()>,
}

impl Link {
    async fn open(servers: Arc<Servers>, host: Option<Address>, purpose: &'static str) -> Result<Self> {
        let session = servers.connect(host).await?;
        let watch = servers.dialer.connected(purpose, &session.host);
        let (ended, host, reporter) = (session.ended.clone(), session.host.clone(), watch.clone());
        let timeout_token = servers.timeout_token(&host);
        let replaced = timeout_token.child_token();
        let (replacement, all) = (replaced.clone(), Arc::clone(&servers));
        let monitor = tokio::spawn(async move {
            if ended.run_until_cancelled(Box::pin(all.failover(&host))).await.is_none() {
                return reporter.lose(closed());
            }
            reporter.lose(closed().with_message("a Sentinel reported a new primary"));
            replacement.cancel();
        });
        Ok(Self {
            session,
            watch,
            replaced,
            timeout_token,
            servers,
            round_trip: Mutex::default(),
            _monitor: AbortOnDropHandle::new(monitor),
        })
    }

    /// Gives up all links to this server, if it is part of a cluster. Otherwise, each link and the next connect would
    /// wait for their own timeouts, one after the other, long after a replica has taken over.
    fn abandon_server(&self) {
        if self.servers.in_cluster.load(Ordering::Relaxed) && !self.timeout_token.is_cancelled() {
            self.servers.pass_over(&self.session.host);
            self.timeout_token.cancel();
        }
    }

    async fn send<T: FromRedisValue>(&self, request: Request<'_>) -> Result<T> {
        let sent_at = SystemClock.now();
        let reply = self
            .session
            .send(request)
            .await
            .inspect_err(|error| self.close_if_broken(error, request.timeout))?;
        let took = SystemClock.now() - sent_at;
        let mut round_trip = self.round_trip.lock();
        *round_trip = Some(round_trip.map_or(took, |shortest| shortest.min(took)));
        Ok(reply)
    }

    /// Asks the server for its [`ARGUMENT_LIMIT`], and remembers it in [`Servers::argument_limit`].
    pub(super) async fn read_argument_limit(&self, operation: &'static str) -> Result<usize> {
        let command = cmd("CONFIG").arg("GET").arg(ARGUMENT_LIMIT).take();
        let limit = match self.send::<redis::Value>(Request::new(operation, &command)).await {
            Ok(reply) => parse_argument_limit(reply),
            // The user lacks the permission, or the host has removed the command.
            Err(error) if Reply::of(&error).is_some() => None,
            Err(error) => return Err(error),
        };
        let limit = limit.unwrap_or(usize::MAX);
        self.servers.argument_limit.store(limit, Ordering::Relaxed);
        Ok(limit)
    }

    fn has_run_a_command(&self) -> bool {
        self.round_trip.lock().is_some()
    }

    /// See [`Session::send_all`].
    #[cfg(feature = "redis")]
    pub(crate) async fn send_all<T: FromRedisValue>(
        &self,
        operation: &'static str,
        commands: &redis::Pipeline,
    ) -> Result<T> {
        self.session
            .send_all(operation, commands)
            .await
            .inspect_err(|error| self.close_if_broken(error, REPLY_TIMEOUT))
    }

    /// Gives up the link if an error shows that it no longer works. `timeout` is that of the failed command.
    fn close_if_broken(&self, error: &Error, timeout: Duration) {
        // A shorter timeout is the choice of a publisher, and says little about the server.
        if error.kind() == ErrorKind::Timeout && timeout >= REPLY_TIMEOUT {
            self.abandon_server();
        }
        // `Unauthorized` is among them because an auth token can expire.
        if matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unauthorized) {
            self.watch.lose(error.clone());
        }
    }
}

fn closed() -> Error {
    Error::new(ErrorKind::Disconnected, "read").with_message("the socket was closed")
}

impl reconnect::Link for Link {
    fn is_usable(&self) -> bool {
        !self.watch.has_ended() && self.session.is_open() && !self.timeout_token.is_cancelled()
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // The link can be replaced before its monitor has seen the end.
        if self.session.ended.is_cancelled() {
            self.watch.lose(closed());
        } else if self.timeout_token.is_cancelled() {
            self.watch.lose(closed().with_message(
                "another connection to the same server timed out, so windlass closed this one too",
            ));
        } else {
            self.watch.end();
        }
    }
}

/// The link to one server, which reconnects when it is needed.
type Node = Arc<Reconnecting<Link>>;

/// The servers of a cluster to which commands were redirected.
#[derive(Default)]
struct Routes {
    by_host: HashMap<String, Node>,
    by_slot: HashMap<Slot, Node>,
    /// The last time at which a server was left because it reported that the cluster is down.
    left_at: Option<Instant>,
}

/// A connection to a server, or to each needed server of a cluster. It opens at its first use.
pub(crate) struct Connection {
    pub(super) servers: Arc<Servers>,
    purpose: &'static str,
    /// Receives the commands that have no working route.
    pub(crate) first: Node,
    routes: Mutex<Routes>,
}

impl Connection {
    pub(crate) fn new(servers: &Arc<Servers>, purpose: &'static str) -> Arc<Self> {
        let first = node(servers, None, purpose);
        Arc::new(Self { servers: Arc::clone(servers), purpose, first, routes: Mutex::default() })
    }

    /// Returns a further connection, which starts at the present server of a key.
    #[cfg(feature = "redis")]
    pub(crate) fn sibling(&self, key: &str, purpose: &'static str) -> Arc<Self> {
        let host = self.routed_link(key).map(|link| link.session.host.clone());
        let first = node(&self.servers, host, purpose);
        Arc::new(Self { servers: Arc::clone(&self.servers), purpose, first, routes: Mutex::default() })
    }

    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    /// Returns the number of connections that the broker has lost so far.
    pub(crate) fn lost_connections(&self) -> u64 {
        self.servers.dialer.lost_connections()
    }

    fn routed_link(&self, key: &str) -> Option<Arc<Link>> {
        self.routes().by_slot.get(&Slot::for_key(key)).and_then(|node| node.current())
    }

    /// Returns the round trip to the server of a key, once that has replied on its present connection.
    #[cfg(feature = "redis")]
    pub(crate) fn round_trip(&self, key: &str) -> Option<Duration> {
        let link = self.routed_link(key).or_else(|| self.first.current())?;
        *link.round_trip.lock()
    }

    /// Returns the link on which to try a key. Connects if necessary.
    pub(crate) async fn link(&self, key: &str) -> Result<Arc<Link>> {
        match self.routed_link(key) {
            Some(link) => Ok(link),
            None => self.first.get().await,
        }
    }

    /// Returns true if the server of a key is connected, and is known to run commands.
    pub(crate) fn is_ready(&self, key: &str) -> bool {
        let link = self.routes().by_slot.get(&Slot::for_key(key)).unwrap_or(&self.first).current();
        link.is_some_and(|link| link.has_run_a_command())
    }

    /// Like [`link`](Self::link), but fails while the server of the key cannot run commands.
    pub(crate) async fn ready_link(&self, key: &str) -> Result<Arc<Link>> {
        if !self.is_ready(key) {
            Box::pin(self.probe(key)).await?;
        }
        self.link(key).await
    }

    /// Runs `EXISTS`, to find the server of a key, and to see that it runs commands.
    ///
    /// A restarted server accepts connections while it loads its data, and a cluster redirects to a dead primary until its
    /// failover. Publishes that found this out by themselves could not be repeated in their order.
    async fn probe(&self, key: &str) -> Result<()> {
        let is_unready = |reply: &Reply| reply.is_busy() || reply.has(&["CLUSTERDOWN"]);
        match self.run::<redis::Value>("connect", key, cmd("EXISTS").arg(key)).await {
            // The user may lack the permission.
            Err(error)
                if error.kind() == ErrorKind::Refused && !Reply::of(&error).is_some_and(is_unready) => {}
            answer => drop(answer?),
        }
        // No redirection replaces the route if the first server has taken over.
        if self.routed_link(key).is_none() {
            self.routes().by_slot.remove(&Slot::for_key(key));
        }
        Ok(())
    }

    pub(crate) async fn run<T: FromRedisValue>(
        &self,
        operation: &'static str,
        key: &str,
        command: &Cmd,
    ) -> Result<T> {
        self.send(self.link(key).await?, key, Request::new(operation, command)).await
    }

    /// Refuses an argument of `size` bytes if the server of `key` reports a lower limit.
    pub(crate) async fn check_argument(&self, operation: &'static str, key: &str, size: usize) -> Result<()> {
        if size <= self.servers.argument_limit.load(Ordering::Relaxed) {
            return Ok(());
        }
        // An operator may have raised the limit since it was read.
        let limit = Box::pin(async { self.link(key).await?.read_argument_limit(operation).await }).await?;
        check_size(
            operation,
            size,
            limit,
            "send a smaller message, or raise the server's `proto-max-bulk-len`",
        )
    }

    /// Returns an error unless a server replies. A denied permission counts as a reply.
    pub(crate) async fn ping(&self) -> Result<()> {
        match self.run::<()>("check health", "", &cmd("PING")).await {
            Err(error) if super::errors::is_denial(&error) => Ok(()),
            answer => answer,
        }
    }

    /// Returns the digest that can replace the script of a command.
    pub(super) fn digest(&self, command: &Cmd) -> Option<&str> {
        self.servers.digests.get()?.of(command)
    }

    /// Sends a command, and follows the redirections of a cluster.
    pub(crate) async fn send<T: FromRedisValue>(
        &self,
        link: Arc<Link>,
        key: &str,
        request: Request<'_>,
    ) -> Result<T> {
        self.follow(link, key, request, None).await.map(|(reply, _)| reply)
    }

    /// Like [`send`](Self::send), and also returns the link on which the command has run.
    ///
    /// With a `turn`, each attempt first waits for the previous publish to the same key.
    pub(super) async fn follow<T: FromRedisValue>(
        &self,
        mut link: Arc<Link>,
        key: &str,
        request: Request<'_>,
        turn: Option<&Turn<'_>>,
    ) -> Result<(T, Arc<Link>)> {
        let mut request = Request { digest: self.digest(request.command), ..request };
        for redirects in 0..MAX_REDIRECTS {
            if let Some(turn) = turn {
                turn.wait(&link).await;
            }
            let error = match link.send(request).await {
                Ok(reply) => return Ok((reply, link)),
                Err(error) => error,
            };
            let words: Vec<_> = Reply::of(&error).map_or("", Reply::text).split(' ').collect();
            match words[..] {
                [code @ ("MOVED" | "ASK"), _, target] => {
                    let host = address(target, &link.session.host).ok_or_else(|| error.clone())?;
                    request.asking = code == "ASK";
                    link = self.redirect(host, key, request.asking).get().await?;
                }
                // The slot is being moved.
                ["TRYAGAIN", ..] if request.waits_for_move => {}
                // A server that is cut off from its cluster cannot name the right one.
                ["CLUSTERDOWN", ..] if self.may_leave() => {
                    self.servers.pass_over(&link.session.host);
                    link.watch.lose(error.clone());
                    return Err(error);
                }
                _ => return Err(error),
            }
            if redirects > 0 {
                SystemClock.sleep(REDIRECT_BACKOFF.delay(redirects, 0)).await;
            }
        }
        Ok((link.send(request).await?, link))
    }

    /// Returns true if the link may be given up after `CLUSTERDOWN`, and records that. This happens at most once in each
    /// [`CHANGE_INTERVAL`], because no other server is better if the whole cluster is down.
    fn may_leave(&self) -> bool {
        let (mut routes, now) = (self.routes(), SystemClock.now());
        let is_due = routes.left_at.is_none_or(|time| now - time >= CHANGE_INTERVAL);
        if is_due {
            routes.left_at = Some(now);
        }
        is_due
    }

    /// Returns the node at `host`. After `MOVED`, it also becomes the route for the slot of `key`. `only_once` is true
    /// for `ASK`.
    fn redirect(&self, host: Address, key: &str, only_once: bool) -> Node {
        let target = self.node_at(host);
        if !only_once {
            self.routes().by_slot.insert(Slot::for_key(key), Arc::clone(&target));
        }
        target
    }

    fn node_at(&self, host: Address) -> Node {
        self.servers.add(host.clone());
        let mut routes = self.routes();
        let known = routes.by_host.entry(host.to_string());
        Arc::clone(known.or_insert_with(|| node(&self.servers, Some(host), self.purpose)))
    }

    pub(crate) fn close(&self) {
        let routes = std::mem::take(&mut *self.routes());
        for node in routes.by_host.values().chain([&self.first]) {
            node.close();
        }
    }

    /// Returns the keys of one type that match a pattern. Leaves out those that are not UTF-8.
    pub(crate) async fn search(&self, kind: &str, pattern: &str, in_cluster: bool) -> Result<Vec<String>> {
        let first = self.first.get().await?;
        if !in_cluster {
            return scan_keys(&first.session, kind, pattern).await;
        }
        let nodes: String =
            first.session.send(Request::new(LIST_QUEUES, cmd("CLUSTER").arg("NODES"))).await?;
        self.servers.learn(&nodes, &first.session.host);
        let mut keys = Vec::new();
        for host in primaries(&nodes).filter_map(|host| address(host, &first.session.host)) {
            keys.extend(scan_keys(&self.node_at(host).get().await?.session, kind, pattern).await?);
        }
        Ok(keys)
    }
}

fn node(servers: &Arc<Servers>, host: Option<Address>, purpose: &'static str) -> Node {
    let all = Arc::clone(servers);
    Arc::new(Reconnecting::new(&servers.dialer, move || Link::open(Arc::clone(&all), host.clone(), purpose)))
}

async fn scan_keys(session: &Session, kind: &str, pattern: &str) -> Result<Vec<String>> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg(&["MATCH", pattern, "COUNT", "2000", "TYPE", kind]);
        let page: Vec<Vec<u8>>;
        (cursor, page) = session.send(Request::new(LIST_QUEUES, &scan)).await?;
        keys.extend(page.into_iter().filter_map(|key| String::from_utf8(key).ok()));
        if cursor == "0" {
            return Ok(keys);
        }
    }
}

/// Returns the addresses in a reply to `CLUSTER NODES` that have slots. The slots follow the first eight fields of a line.
fn primaries(nodes: &str) -> impl Iterator<Item = &str> {
    let lines = nodes.lines().filter(|line| line.split_whitespace().count() > 8);
    lines.filter_map(|line| line.split([' ', '@']).nth(1))
}

/// Returns `None` for the reply of a server or a proxy that has no such setting.
fn parse_argument_limit(reply: redis::Value) -> Option<usize> {
    let settings: HashMap<String, usize> = redis::from_redis_value(reply).ok()?;
    settings.get(ARGUMENT_LIMIT).copied().filter(|limit| *limit > 0)
}

/// The address in memory of the link on which a publish was sent last. The channel closes when the publish ends.
type Position = watch::Receiver<Option<usize>>;

/// Keeps the order of pipelined publishes while a cluster redirects them. Holds the latest unfinished publish for each
/// key.
///
/// A server runs the commands of one socket in order. So a publish is sent on a link only when the one before it has
/// ended, or was sent on the same link.
#[derive(Default)]
pub(super) struct PublishOrder(Mutex<HashMap<String, Position>>);

impl PublishOrder {
    fn latest(&self) -> MutexGuard<'_, HashMap<String, Position>> {
        self.0.lock()
    }

    /// Puts a publish behind the others for this key.
    pub(super) fn join<'a>(&'a self, key: &'a str) -> Turn<'a> {
        let (own, position) = watch::channel(None);
        Turn { order: self, key, own, previous: self.latest().insert(key.to_owned(), position) }
    }
}

/// The position of one publish in a [`PublishOrder`]. Dropping it lets the next publish use any link.
pub(super) struct Turn<'a> {
    order: &'a PublishOrder,
    key: &'a str,
    own: watch::Sender<Option<usize>>,
    previous: Option<Position>,
}

impl Turn<'_> {
    /// Waits until the publish may be sent on this link. The caller must then send it at once.
    ///
    /// The timeout of the publish bounds this wait. A shorter one would give up the order without an error.
    async fn wait(&self, link: &Arc<Link>) {
        let position = Some(Arc::as_ptr(link).addr());
        if let Some(mut previous) = self.previous.clone() {
            // An error means that the previous publish has ended.
            let _ = previous.wait_for(|other| *other == position).await;
        }
        self.own.send_replace(position);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut latest = self.order.latest();
        if latest.get(self.key).is_some_and(|position| position.same_channel(&self.own.subscribe())) {
            latest.remove(self.key);
        }
    }
}
