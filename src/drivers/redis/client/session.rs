//! One socket to one server. It speaks RESP2, which each server and proxy knows.
//!
//! Besides the socket, a [`Session`] has the state that is only valid for that socket: the scripts that it has sent
//! ([`SentScripts`]), the time of its last data ([`ReadProgress`]), and its `WAIT` for replicas ([`Replicas`]). Routing
//! and reconnecting are in `connection`.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{Arg, AsyncConnectionConfig, Cmd, FromRedisValue, InfoDict, RedisConnectionInfo, Value, cmd};
use sha1_smol::Sha1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::errors::{Reply, classify, classify_first, is_denial, optional};
use super::lua::milliseconds;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Credentials;
use crate::network::socket::{self, Socket};
use crate::network::tls::Encryption;
use crate::network::url::Address;

/// The timeout for connecting, and for each reply. Arriving data extends the latter.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of commands that can wait for the socket. It exceeds the window for publishing, because a command that
/// waits for room can be overtaken.
const QUEUED_COMMANDS: usize = 16_384;

/// The time without data after which a reply no longer counts as arriving.
const MAX_GAP: Duration = Duration::from_secs(1);

/// The longest time by which arriving data extends a timeout.
const MAX_EXTENSION: Duration = Duration::from_secs(60);

/// The time after which a socket asks again whether its server still has no replica.
const REPLICA_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A command with the details of its call.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) operation: &'static str,
    pub(crate) command: &'a Cmd,
    pub(crate) timeout: Duration,
    /// True after an `ASK` redirection: the command follows `ASKING`, on the server that is importing its slot.
    pub(crate) asking: bool,
    /// True if the command is repeated after `TRYAGAIN`, which a cluster replies while it moves the keys of a slot.
    pub(crate) waits_for_move: bool,
    /// The digest of the script, if the command is an `EVAL` and the user has `+evalsha`.
    pub(crate) digest: Option<&'a str>,
}

impl<'a> Request<'a> {
    pub(crate) fn new(operation: &'static str, command: &'a Cmd) -> Self {
        Self { operation, command, timeout: REPLY_TIMEOUT, asking: false, waits_for_move: true, digest: None }
    }
}

/// An open socket. Dropping it closes the socket.
pub(crate) struct Session {
    redis: MultiplexedConnection,
    pub(crate) host: Address,
    /// Cancelled when the socket has closed, but not when the runtime ends.
    pub(crate) ended: CancellationToken,
    pub(super) replicas: Replicas,
    scripts: SentScripts,
    progress: ReadProgress,
    task: AbortOnDropHandle<()>,
}

impl Session {
    /// Connects without a login. The caller sets the timeout.
    pub(crate) async fn open(host: Address, encryption: Option<&Encryption>) -> Result<Self> {
        let progress = ReadProgress::default();
        let socket = progress.observe(open_socket(&host, encryption).await?);
        // While the client sends its name, it reports an alert of TLS. Later, it would only close the socket.
        let info = RedisConnectionInfo::default();
        let info = if encryption.is_some() { info } else { info.set_skip_set_lib_name() };
        let config =
            AsyncConnectionConfig::new().set_response_timeout(None).set_pipeline_buffer_size(QUEUED_COMMANDS);
        let opened = MultiplexedConnection::new_with_config(&info, socket, config).await;
        let ((redis, traffic), ended) = (opened.map_err(classify_first)?, CancellationToken::new());
        let notice = ended.clone();
        let task = tokio::spawn(async move {
            traffic.await;
            notice.cancel();
        });
        let replicas = Replicas::new(redis.clone());
        Ok(Self {
            redis,
            host,
            ended,
            replicas,
            scripts: SentScripts::default(),
            progress,
            task: AbortOnDropHandle::new(task),
        })
    }

    /// Returns false if the socket has closed, or the runtime that has opened it has ended.
    pub(super) fn is_open(&self) -> bool {
        !self.ended.is_cancelled() && !self.task.is_finished()
    }

    /// Logs in. Without a password, checks that the server needs none.
    pub(crate) async fn log_in(&self, login: &Credentials) -> Result<()> {
        let Some(password) = login.password.as_ref().filter(|password| !password.is_empty()) else {
            return optional(self.ask::<()>(&cmd("PING")).await).map(drop);
        };
        let Err(error) = self.ask::<()>(cmd("AUTH").arg(&login.user).arg(password)).await else {
            return Ok(());
        };
        match Reply::of(&error) {
            Some(reply) if reply.text().contains("without any password configured") => Ok(()),
            // Proxies have their own texts, which may quote the login.
            Some(_) if error.kind() == ErrorKind::Refused => {
                Err(Error::new(ErrorKind::Unauthorized, "connect"))
            }
            _ => Err(error),
        }
    }

    /// Runs a command that is a part of connecting.
    pub(crate) async fn ask<T: FromRedisValue>(&self, command: &Cmd) -> Result<T> {
        self.send(Request::new("connect", command)).await
    }

    pub(crate) async fn send<T: FromRedisValue>(&self, request: Request<'_>) -> Result<T> {
        if let Some(short) = request.digest.and_then(|digest| self.scripts.shorten(request.command, digest)) {
            match self.exchange(Request { command: &short, ..request }).await {
                Err(error) if self.scripts.needs_text(&error) => {}
                reply => return reply,
            }
        }
        self.exchange(request).await
    }

    /// Sends commands with no other one between them. Follows no redirection.
    #[cfg(feature = "redis")]
    pub(super) async fn send_all<T: FromRedisValue>(
        &self,
        operation: &'static str,
        commands: &redis::Pipeline,
    ) -> Result<T> {
        let reply =
            self.await_reply(REPLY_TIMEOUT, pin!(commands.query_async(&mut self.redis.clone()))).await;
        reply
            .ok_or_else(|| Error::new(ErrorKind::Timeout, operation))?
            .map_err(|error| classify(operation, error))
    }

    async fn exchange<T: FromRedisValue>(&self, request: Request<'_>) -> Result<T> {
        let Request { operation, command, timeout, asking, .. } = request;
        let mut redis = self.redis.clone();
        let exchange = pin!(async {
            if !asking {
                return redis.send_packed_command(command).await;
            }
            let mut both = redis::pipe();
            both.add_command(cmd("ASKING")).add_command(command.clone());
            let mut replies = redis.send_packed_commands(&both, 0, 2).await?;
            Ok(replies.pop().unwrap_or(Value::Nil))
        });
        let reply = self.await_reply(timeout, exchange).await;
        let reply = reply.ok_or_else(|| Error::new(ErrorKind::Timeout, operation))?;
        let reply = reply.and_then(Value::extract_error).and_then(|reply| Ok(T::from_redis_value(reply)?));
        reply.map_err(|error| classify(operation, error))
    }

    async fn await_reply<F: Future + Unpin>(&self, timeout: Duration, mut reply: F) -> Option<F::Output> {
        match within(&SystemClock, timeout, &mut reply).await {
            // A shorter timeout is the choice of the caller.
            None if timeout >= REPLY_TIMEOUT => self.progress.while_receiving(reply).await,
            reply => reply,
        }
    }
}

async fn open_socket(host: &Address, encryption: Option<&Encryption>) -> Result<Socket> {
    #[cfg(unix)]
    if host.name.starts_with('/') && encryption.is_none() {
        let failed = |error| Error::new(ErrorKind::Disconnected, "connect").with_source(error);
        return Ok(Box::new(tokio::net::UnixStream::connect(&host.name).await.map_err(failed)?));
    }
    Box::pin(socket::open(host, encryption)).await
}

/// The time at which a socket has last received data, to tell a large reply on a slow network from a silent server.
///
/// If a fetch timed out while its reply is arriving, its messages would stay hidden until their leases end.
#[derive(Default)]
struct ReadProgress(Arc<Mutex<Option<Instant>>>);

impl ReadProgress {
    fn observe(&self, socket: Socket) -> impl AsyncRead + AsyncWrite + Unpin + use<> {
        let last_read = Arc::clone(&self.0);
        InspectReader::new(socket, move |_: &[u8]| {
            *last_read.lock() = Some(SystemClock.now());
        })
    }

    fn is_receiving(&self) -> bool {
        let last_read = *self.0.lock();
        last_read.is_some_and(|time| SystemClock.now() < after(time, MAX_GAP))
    }

    /// Waits for an overdue reply as long as data arrives. Replies come in order, so all data brings it closer.
    async fn while_receiving<F: Future + Unpin>(&self, mut reply: F) -> Option<F::Output> {
        let end = after(SystemClock.now(), MAX_EXTENSION);
        while self.is_receiving() && SystemClock.now() < end {
            if let Some(reply) = within(&SystemClock, MAX_GAP, &mut reply).await {
                return Some(reply);
            }
        }
        None
    }
}

/// The scripts that run often, with their SHA-1 digests. If the user has `+evalsha`, a digest is sent instead of the
/// text.
pub(super) struct Digests(Vec<(&'static str, String)>);

impl Digests {
    /// Computes the digests. Returns none if the server does not run scripts by their digests for this user.
    pub(super) async fn new(session: &Session, scripts: &[&'static str]) -> Result<Self> {
        let scripts = if accepts_digests(session).await? { scripts } else { &[] };
        Ok(Self(scripts.iter().map(|script| (*script, Sha1::from(script).digest().to_string())).collect()))
    }

    /// Returns the digest for a command, if it is an `EVAL` of one of these scripts.
    pub(super) fn of(&self, command: &Cmd) -> Option<&str> {
        let mut arguments = command.args_iter();
        let (Arg::Simple(b"EVAL"), Arg::Simple(text)) = (arguments.next()?, arguments.next()?) else {
            return None;
        };
        self.0.iter().find(|(script, _)| script.as_bytes() == text).map(|(_, digest)| digest.as_str())
    }
}

/// Returns true if the user may run `EVALSHA`. Finds out by calling a script that does not exist. If the first messages
/// found out instead, their repeats could be overtaken.
///
/// The first probe has no key, because a key that the user may not access would be an entry in the `ACL LOG`, and
/// would hide that the server is loading its data. Some servers refuse that before they look at the digest.
async fn accepts_digests(session: &Session) -> Result<bool> {
    for keys in [&[][..], &["windlass:absent"]] {
        let probe = cmd("EVALSHA").arg("0".repeat(40)).arg(keys.len()).arg(keys).take();
        let Err(error) = session.ask::<()>(&probe).await else { break };
        let Some(reply) = Reply::of(&error).filter(|reply| !reply.is_busy()) else { return Err(error) };
        if is_denied(&error) {
            break;
        }
        // `MOVED` and this `NOPERM` are about the key, so the command itself has passed.
        if reply.has(&["NOSCRIPT", "MOVED", "NOPERM"]) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the user lacks `+evalsha`, or the host has removed the command.
fn is_denied(error: &Error) -> bool {
    Reply::of(error).is_some_and(|reply| reply.is_denial() && reply.text().to_lowercase().contains("evalsha"))
}

/// Returns true if the server does not know a digest.
fn is_unknown_script(error: &Error) -> bool {
    Reply::of(error).is_some_and(|reply| reply.has(&["NOSCRIPT"]))
}

/// The scripts whose text one socket has sent.
///
/// The server runs the commands of a socket in order. So a digest can follow its text at once, and no command has to be
/// repeated after later ones.
#[derive(Default)]
struct SentScripts {
    sent: Mutex<HashSet<String>>,
    /// True once the server has denied `EVALSHA`. From then on, this socket sends the text of each script.
    is_denied: AtomicBool,
}

impl SentScripts {
    /// Turns an `EVAL` into an `EVALSHA`. Returns `None` if the caller must send the text.
    fn shorten(&self, eval: &Cmd, digest: &str) -> Option<Cmd> {
        let is_new = {
            let mut sent = self.sent.lock();
            !sent.contains(digest) && sent.insert(digest.to_owned())
        };
        if is_new || self.is_denied.load(Ordering::Relaxed) {
            return None;
        }
        let mut command = cmd("EVALSHA");
        command.arg(digest);
        for argument in eval.args_iter().skip(2) {
            if let Arg::Simple(bytes) = argument {
                command.arg(bytes);
            }
        }
        Some(command)
    }

    /// Returns true if an `EVALSHA` has failed before its script started, so that the text can follow.
    fn needs_text(&self, error: &Error) -> bool {
        let is_denied = is_denied(error);
        self.is_denied.fetch_or(is_denied, Ordering::Relaxed);
        is_denied || is_unknown_script(error)
    }
}

/// A wait for all earlier writes of the socket.
type Wait = Shared<BoxFuture<'static, Result<()>>>;

/// Whether a server had a replica when it was last asked.
///
/// `Online` lasts until no replica acknowledges a `WAIT`, and `INFO` then shows none. After `AbsentUntil`, the next
/// publish asks again. A denial turns either into `Hidden`, which lasts as long as the socket. The status is not used if
/// the URL has `wait_for_replicas`.
#[derive(Clone, Copy)]
enum ReplicaStatus {
    Online,
    AbsentUntil(Instant),
    /// The server refuses `INFO` or `WAIT`. Each further attempt would be an entry in its `ACL LOG`.
    Hidden,
}

impl ReplicaStatus {
    fn of(info: Option<&InfoDict>) -> Self {
        let Some(info) = info else { return Self::Hidden };
        let mut replicas = (0..).map_while(|index| info.get::<String>(&format!("slave{index}")));
        // A replica that is still loading its first copy cannot take over.
        match replicas.any(|replica| replica.contains("state=online")) {
            true => Self::Online,
            false => Self::AbsentUntil(after(SystemClock.now(), REPLICA_CHECK_INTERVAL)),
        }
    }
}

/// Waits until replicas have the messages that this socket has added.
///
/// Unless the URL has a number, one replica must have a message while the server has any. Replicas come and go, as
/// after a failover, so a socket asks for them again from time to time, and whenever none has acknowledged a write.
///
/// A `WAIT` blocks all later commands. So only one runs at a time, and the publishes that end meanwhile share the next.
pub(super) struct Replicas {
    server: Arc<Primary>,
    /// The latest wait, and true once it was sent. A sent one does not cover later writes, so those need a new one.
    latest: Mutex<Option<(Wait, Arc<AtomicBool>)>>,
}

impl Replicas {
    fn new(redis: MultiplexedConnection) -> Self {
        let status = Mutex::new(ReplicaStatus::AbsentUntil(SystemClock.now()));
        Self { server: Arc::new(Primary { redis, status }), latest: Mutex::default() }
    }

    /// Takes a reply to `INFO`, or `None` if the server has refused that.
    pub(super) fn note(&self, info: Option<&InfoDict>) {
        *self.server.status.lock() = ReplicaStatus::of(info);
    }

    /// Returns `Unconfirmed` unless the `wanted` replicas get all completed writes within `timeout`. Cancel safe.
    pub(super) async fn confirm(&self, wanted: Option<u16>, timeout: Duration) -> Result<()> {
        if !wanted.map_or_else(|| self.server.may_have_replica(), |count| count > 0) {
            return Ok(());
        }
        self.next(wanted, timeout).await.map_err(|error| match error.kind() {
            ErrorKind::Unconfirmed => error,
            _ => Error::new(ErrorKind::Unconfirmed, "publish").with_source(error),
        })
    }

    /// Returns a wait that has not been sent yet.
    fn next(&self, wanted: Option<u16>, timeout: Duration) -> Wait {
        let mut latest = self.latest.lock();
        let previous = match latest.as_ref() {
            Some((wait, is_sent)) if !is_sent.load(Ordering::SeqCst) => return wait.clone(),
            sent => sent.map(|(wait, _)| wait.clone()),
        };
        let (server, is_sent) = (Arc::clone(&self.server), Arc::new(AtomicBool::new(false)));
        let sending = Arc::clone(&is_sent);
        let wait = async move {
            if let Some(previous) = previous {
                // The publishes that share it report its result.
                let _ = previous.await;
            }
            sending.store(true, Ordering::SeqCst);
            match wanted {
                Some(count) => server.wait_for(count, timeout).await,
                None => server.wait_for_any(timeout).await,
            }
        };
        let wait = wait.boxed().shared();
        *latest = Some((wait.clone(), is_sent));
        wait
    }
}

/// The server at the other end of the socket.
struct Primary {
    redis: MultiplexedConnection,
    status: Mutex<ReplicaStatus>,
}

impl Primary {
    fn status(&self) -> ReplicaStatus {
        *self.status.lock()
    }

    fn may_have_replica(&self) -> bool {
        match self.status() {
            ReplicaStatus::Online => true,
            ReplicaStatus::AbsentUntil(end) => end <= SystemClock.now(),
            ReplicaStatus::Hidden => false,
        }
    }

    async fn wait_for(&self, wanted: u16, timeout: Duration) -> Result<()> {
        let count: u16 =
            self.ask(cmd("WAIT").arg(wanted).arg(milliseconds(timeout)), timeout + REPLY_TIMEOUT).await?;
        if count >= wanted {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unconfirmed, "publish").with_message(format!(
            "the primary has the message, but only {count} of {wanted} replicas got it within {timeout:?}; check \
             the replicas, or set `wait_for_replicas={count}`"
        )))
    }

    /// Waits for one replica, unless the server has none or does not allow that.
    async fn wait_for_any(&self, timeout: Duration) -> Result<()> {
        let is_known = matches!(self.status(), ReplicaStatus::Online);
        if !(is_known || self.may_have_replica() && self.find_replica().await?) {
            return Ok(());
        }
        match self.wait_for(1, timeout).await {
            Err(error) if is_denial(&error) => *self.status.lock() = ReplicaStatus::Hidden,
            // The last replica has left, so there is none to wait for.
            Err(error) if error.kind() == ErrorKind::Unconfirmed && !self.find_replica().await? => {}
            waited => waited?,
        }
        Ok(())
    }

    /// Returns true if a replica is online now.
    async fn find_replica(&self) -> Result<bool> {
        let info = match self.ask::<InfoDict>(cmd("INFO").arg("replication"), REPLY_TIMEOUT).await {
            Err(error) if is_denial(&error) => None,
            info => Some(info?),
        };
        // A former primary has no replicas either, and is about to drop the writes that it was alone with.
        if info.as_ref().is_some_and(|info| info.get::<String>("role").as_deref() == Some("slave")) {
            let text = "the server has become a replica, so the new primary may lack the message";
            return Err(Error::new(ErrorKind::Unconfirmed, "publish").with_message(text));
        }
        let status = ReplicaStatus::of(info.as_ref());
        *self.status.lock() = status;
        Ok(matches!(status, ReplicaStatus::Online))
    }

    async fn ask<T: FromRedisValue>(&self, command: &Cmd, timeout: Duration) -> Result<T> {
        let reply = within(&SystemClock, timeout, command.query_async(&mut self.redis.clone())).await;
        reply.ok_or_else(|| Error::new(ErrorKind::Timeout, "wait"))?.map_err(|error| classify("wait", error))
    }
}

/// Returns an error if the user may not wait for replicas. Otherwise, each publish would add its message, and then fail.
pub(super) async fn check_wait(session: &Session) -> Result<()> {
    match session.ask::<()>(cmd("WAIT").arg(0).arg(1)).await {
        Err(error) if is_denial(&error) => Err(error.with_message(
            "`wait_for_replicas` requires the `WAIT` command; add `+wait` to the user's ACL rules",
        )),
        // A replica refuses the command, but redirects to its primary in a cluster.
        result => optional(result).map(drop),
    }
}
