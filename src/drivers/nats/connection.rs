//! Connects to a NATS server, and multiplexes requests and replies over the socket.
//!
//! - [`Session`] is one open connection. Its task reads and writes the socket, passes each reply to its caller, and
//!   pings a silent server. A lost session stays lost, and [`Reconnecting`] opens the next one.
//! - [`Servers`] chooses a server, among those of the URL and those that the cluster has announced.
//! - [`handshake`] opens the socket: it reads the server's `INFO`, starts TLS, logs in, and subscribes to replies.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::mem::{swap, take};
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nkeys::KeyPair;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::LOG;
use super::errors::{denied, denied_subject, io_error, no_responders, server_error, socket_closed};
use super::options::{DEFAULT_PORT, LOCAL_API, Options};
use super::wire::{self, Frame, Operation, Output};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::dialer::{Dialer, Watch, combine};
use crate::drivers::shared::connecting::reconnect::{Link, Reconnecting};
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::network::connection::{Credentials, Tls};
use crate::network::small_file;
use crate::network::socket::{self, Socket};
use crate::network::tls::{Encryption, Trust};
use crate::network::url::{Address, Host, invalid};

/// The timeout for one reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// After this time without a byte, the server gets a ping. After the same time again, the connection counts as lost.
const PING_INTERVAL: Duration = Duration::from_secs(4);

const READ_BUFFER: usize = 64 * 1024;

/// The timeout for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which the next server is tried beside a silent one. It is shorter for announced servers, because a
/// client outside the network of the cluster reaches none of them.
const LISTED_HEAD_START: Duration = Duration::from_secs(1);
const ANNOUNCED_HEAD_START: Duration = Duration::from_millis(250);

const MAX_ANNOUNCED: usize = 32;

/// The number of the subscription that receives all replies.
const REPLIES: u64 = 0;

/// The number of pings that end the handshake. A second `INFO` comes between their pongs.
const PINGS: usize = 2;

/// Creates a connection that opens at its first use. `purpose` is a word for the log.
pub(super) fn connection(servers: &Arc<Servers>, purpose: &'static str) -> Reconnecting<Session> {
    let shared = Arc::clone(servers);
    Reconnecting::new(&servers.dialer, move || Session::open(Arc::clone(&shared), purpose))
}

/// An open connection. Dropping it closes the socket.
pub(super) struct Session {
    pub(super) options: Arc<Options>,
    /// The server's `INFO` at the end of the handshake.
    pub(super) server: ServerInfo,
    inbox: String,
    shared: Arc<Shared>,
    watch: Watch,
    _task: AbortOnDropHandle<()>,
}

/// The state that a session shares with its task.
struct Shared {
    servers: Arc<Servers>,
    server: Server,
    state: Mutex<State>,
    /// Wakes the writer. Notify it after each append to [`State::output`].
    has_output: Notify,
}

/// The mutable state of a session, behind [`Shared::state`].
///
/// A request is appended to `output` and added to `waiters` under one lock, so its reply always finds its waiter.
/// Requests reach the server in the order in which they took the lock. Once `end` is set, new requests fail at once.
///
/// A session is usable, then perhaps leaving (`is_leaving`), and at last ended (`end`). It never goes back. A leaving one
/// still sends and receives, but `Reconnecting` no longer hands it out.
#[derive(Default)]
struct State {
    output: Output,
    /// The requests without their last reply, by number. Empty once there is an `end`.
    ///
    /// Numbers start at 1, because one with `Sink::Many` also names its subscription, and 0 is `REPLIES`.
    waiters: FxHashMap<u64, Waiter>,
    last_number: u64,
    /// The pings without a pong, oldest first.
    pings: VecDeque<oneshot::Sender<()>>,
    /// True if new calls need another server. Those that have begun go on.
    is_leaving: bool,
    /// The reason for the end of the connection.
    end: Option<Error>,
}

/// A request that waits for its replies.
struct Waiter {
    operation: &'static str,
    /// The server names only the subject if it denies a request.
    subject: Bytes,
    sink: Sink,
}

/// The channel for the reply to an ordinary request, or for the messages and the status of a pull request.
enum Sink {
    One(oneshot::Sender<Result<Frame>>),
    Many(mpsc::Sender<Result<Frame>>),
}

impl Sink {
    /// Passes on the last reply. The caller may have given up.
    fn finish(self, reply: Result<Frame>) {
        match self {
            Self::One(sender) => drop(sender.send(reply)),
            Self::Many(sender) => drop(sender.try_send(reply)),
        }
    }
}

impl Session {
    async fn open(servers: Arc<Servers>, purpose: &'static str) -> Result<Self> {
        let Opened { socket, input, server, info, inbox, .. } = servers.connect().await?;
        let (options, watch) =
            (Arc::clone(&servers.options), servers.dialer.connected(purpose, &server.address));
        let (state, has_output) = Default::default();
        let shared = Arc::new(Shared { servers, server, state, has_output });
        let task = tokio::spawn(Arc::clone(&shared).run(socket, input, watch.clone()));
        Ok(Self { options, server: info, inbox, shared, watch, _task: AbortOnDropHandle::new(task) })
    }

    /// Returns true if other servers may hold the streams. Then a request can reach no receiver for a while, because
    /// they elect a leader, or a link is down.
    pub(super) fn has_peers(&self) -> bool {
        !self.server.cluster.is_empty() || self.options.api_prefix != LOCAL_API
    }

    /// Moves later calls to another server, if there is one. This one may be cut off from its cluster.
    pub(super) fn try_another_server(&self) {
        if self.is_usable() && self.shared.servers.avoid(&self.shared.server.address) {
            self.shared.leave("JetStream is unavailable");
        }
    }

    /// Sends a request at once. The caller sets the timeout for its reply.
    pub(super) fn send(
        &self,
        operation: &'static str,
        subject: Bytes,
        headers: &[u8],
        body: impl Into<Bytes>,
    ) -> Reply<'_> {
        let (sender, receiver) = oneshot::channel();
        let number = self.start(Waiter { operation, subject, sink: Sink::One(sender) }, headers, body.into());
        Reply { request: Request { session: self, number, operation, is_open: true }, receiver }
    }

    /// Sends the same body to each subject, and asks for no replies.
    pub(super) fn send_without_replies<'a>(
        &self,
        subjects: impl Iterator<Item = &'a Bytes>,
        body: &'static str,
    ) {
        let mut state = self.shared.lock();
        if state.end.is_none() {
            subjects.for_each(|subject| wire::publish(&mut state.output, subject, b"", b"", body.into()));
            self.shared.has_output.notify_one();
        }
    }

    /// Sends a request that gets up to `count` messages and a status.
    pub(super) fn send_for_many(
        &self,
        operation: &'static str,
        subject: Bytes,
        body: impl Into<Bytes>,
        count: usize,
    ) -> Replies<'_> {
        // There is room for the status, and for the error of the connection.
        let (sender, receiver) = mpsc::channel(count + 2);
        let number = self.start(Waiter { operation, subject, sink: Sink::Many(sender) }, b"", body.into());
        Replies { request: Request { session: self, number, operation, is_open: true }, receiver }
    }

    /// Waits for `work`, which needs a reply. Returns `None` if the server has not sent that within `timeout`.
    ///
    /// On a slow link, a reply waits behind large messages. So a ping follows the timeout, because a reply that was sent in
    /// time arrives before its pong. The wait for the pong ends with the connection, after [`PING_INTERVAL`] twice.
    pub(super) async fn await_reply<F: Future>(&self, timeout: Duration, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        if let Some(output) = within(&SystemClock, timeout, &mut work).await {
            return Some(output);
        }
        let pinged_at = SystemClock.now();
        tokio::select! {
            biased;
            output = &mut work => Some(output),
            // If the request itself was slow, the server has got it only just before the ping.
            _ = self.shared.ping() => within(&SystemClock, SystemClock.now() - pinged_at, work).await,
        }
    }

    /// Waits for the pong of a ping, or for the end of the connection.
    pub(super) async fn ping(&self) -> Result<()> {
        let ended =
            |_| Error::new(ErrorKind::Disconnected, "check health").with_message("the connection was lost");
        self.shared.ping().await.map_err(ended)
    }

    /// Queues a request for the writer, and returns its number. That is the last token of its reply subject.
    fn start(&self, waiter: Waiter, headers: &[u8], body: Bytes) -> u64 {
        let mut state = self.shared.lock();
        state.last_number += 1;
        let number = state.last_number;
        if let Some(reason) = &state.end {
            waiter.sink.finish(Err(lost(waiter.operation, reason)));
            return number;
        }
        let reply = match waiter.sink {
            Sink::One(_) => format!("{}.{number}", self.inbox),
            // Delivered messages keep their own subject, so only a subscription can connect them to their request.
            Sink::Many(_) => {
                let inbox = format!("{}-pull.{number}", self.inbox);
                wire::subscribe(&mut state.output, &inbox, number);
                inbox
            }
        };
        wire::publish(&mut state.output, &waiter.subject, reply.as_bytes(), headers, body);
        state.waiters.insert(number, waiter);
        drop(state);
        self.shared.has_output.notify_one();
        number
    }
}

impl Link for Session {
    fn is_usable(&self) -> bool {
        let state = self.shared.lock();
        state.end.is_none() && !state.is_leaving
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The session can be replaced before its task has reported the end.
        let end = self.shared.lock().end.clone();
        end.map_or_else(|| self.watch.end(), |reason| self.watch.lose(reason));
    }
}

fn lost(operation: &'static str, reason: &Error) -> Error {
    Error::new(ErrorKind::Disconnected, operation).with_source(reason.clone())
}

/// A request that was sent. Dropping it forgets its waiter.
struct Request<'a> {
    session: &'a Session,
    number: u64,
    operation: &'static str,
    /// False once the waiter is known to be gone, so that dropping needs no lock.
    is_open: bool,
}

impl Request<'_> {
    fn check(&self, reply: Option<Result<Frame>>) -> Result<Frame> {
        let frame = reply.unwrap_or_else(|| Err(Error::new(ErrorKind::Disconnected, self.operation)))?;
        if matches!(frame.status(), Some((503, _))) { Err(no_responders(self.operation)) } else { Ok(frame) }
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        if self.is_open {
            self.session.shared.lock().waiters.remove(&self.number);
        }
    }
}

/// The reply to a request.
pub(super) struct Reply<'a> {
    request: Request<'a>,
    receiver: oneshot::Receiver<Result<Frame>>,
}

impl Reply<'_> {
    /// Waits for the reply. Returns `NotFound` if the request has reached no receiver.
    pub(super) async fn get(mut self) -> Result<Frame> {
        let reply = self.receiver.await.ok();
        self.request.is_open = false;
        self.request.check(reply)
    }
}

/// The replies to a request. After they are dropped, the server delivers no more messages for it.
pub(super) struct Replies<'a> {
    request: Request<'a>,
    receiver: mpsc::Receiver<Result<Frame>>,
}

impl Replies<'_> {
    /// Waits for the next reply, like [`Reply::get`]. `timeout` applies to [silence](Session::await_reply).
    pub(super) async fn next(&mut self, timeout: Duration) -> Result<Frame> {
        let reply = match self.receiver.try_recv() {
            Ok(reply) => Some(reply),
            Err(_) => self
                .request
                .session
                .await_reply(timeout, self.receiver.recv())
                .await
                .ok_or_else(|| Error::new(ErrorKind::Timeout, self.request.operation))?,
        };
        self.request.check(reply)
    }
}

impl Drop for Replies<'_> {
    fn drop(&mut self) {
        let shared = &self.request.session.shared;
        wire::unsubscribe(&mut shared.lock().output, self.request.number);
        shared.has_output.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Reads and writes until the connection ends. Then fails all requests.
    async fn run(self: Arc<Self>, socket: Socket, input: BytesMut, watch: Watch) {
        let (reader, writer) = tokio::io::split(socket);
        let Err(reason) = tokio::select! {
            biased;
            ended = self.read(reader, input) => ended,
            ended = self.write(writer) => ended,
        };
        let waiters = {
            let mut state = self.lock();
            (state.end, state.output) = (Some(reason.clone()), Output::default());
            state.pings.clear();
            take(&mut state.waiters)
        };
        watch.lose(reason.clone());
        for waiter in waiters.into_values() {
            waiter.sink.finish(Err(lost(waiter.operation, &reason)));
        }
    }

    async fn write(&self, mut socket: WriteHalf<Socket>) -> Result<Infallible> {
        let mut output = Output::default();
        loop {
            self.has_output.notified().await;
            swap(&mut output, &mut self.lock().output);
            output.write_to(&mut socket).await.map_err(io_error)?;
        }
    }

    async fn read(&self, mut socket: ReadHalf<Socket>, mut input: BytesMut) -> Result<Infallible> {
        let mut is_silent = false;
        loop {
            while let Some(operation) = wire::read(&mut input)? {
                self.handle(operation)?;
            }
            input.reserve(READ_BUFFER);
            let read = within(&SystemClock, PING_INTERVAL, socket.read_buf(&mut input)).await;
            is_silent = match read.transpose().map_err(io_error)? {
                Some(0) => return Err(socket_closed()),
                Some(_) => false,
                None if is_silent => {
                    return Err(Error::new(ErrorKind::Timeout, "read")
                        .with_message("the server did not respond to a ping"));
                }
                None => {
                    drop(self.ping());
                    true
                }
            };
        }
    }

    /// Makes new calls use another connection, and lets those in progress finish on this one.
    fn leave(&self, reason: &'static str) {
        self.lock().is_leaving = true;
        tracing::info!(
            target: LOG, host = %Escaped(&self.server.address), reason,
            "switching to another NATS server"
        );
    }

    /// Sends a ping. The future ends with its pong, or with the connection.
    fn ping(&self) -> oneshot::Receiver<()> {
        let ((sender, pong), mut state) = (oneshot::channel(), self.lock());
        if state.end.is_none() {
            state.pings.push_back(sender);
            state.output.put(wire::PING);
            self.has_output.notify_one();
        }
        pong
    }

    fn put(&self, operation: &[u8]) {
        self.lock().output.put(operation);
        self.has_output.notify_one();
    }

    fn handle(&self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Message { subscription: REPLIES, frame } => {
                let number = frame.subject.rsplit(|byte| *byte == b'.').next().and_then(wire::number);
                let waiter = number.and_then(|number| self.lock().waiters.remove(&number));
                if let Some(waiter) = waiter {
                    waiter.sink.finish(Ok(frame));
                }
            }
            // A message for which no caller waits returns when its lease ends.
            Operation::Message { subscription, frame } => {
                if let Some(Waiter { sink: Sink::Many(sender), .. }) = self.lock().waiters.get(&subscription)
                {
                    drop(sender.try_send(Ok(frame)));
                }
            }
            Operation::Error(text) => {
                // A denied publish fails all requests to its subject. Any other error ends the connection.
                let subject = denied_subject(&text).ok_or_else(|| server_error(&text))?;
                for (_, waiter) in self.lock().waiters.extract_if(|_, waiter| waiter.subject == subject) {
                    waiter.sink.finish(Err(denied(waiter.operation, &subject)));
                }
            }
            Operation::Ping => self.put(wire::PONG),
            Operation::Info(json) => {
                let info = ServerInfo::read(&json)?;
                self.servers.learn(&info.connect_urls, &self.server, self.server.tls_name.is_some());
                // A lame duck accepts no new connections, so the next one reaches another server.
                if info.is_lame_duck {
                    self.leave("the server is in lame duck mode");
                }
            }
            // The sender of the ping may no longer wait.
            Operation::Pong => self.lock().pings.pop_front().into_iter().for_each(|pong| _ = pong.send(())),
            Operation::Ok => {}
        }
        Ok(())
    }
}

/// The state that all connections of one broker share.
pub(super) struct Servers {
    pub(super) options: Arc<Options>,
    pub(super) dialer: Arc<Dialer>,
    known: Mutex<Known>,
}

/// What the connections have learned about the servers.
#[derive(Default)]
struct Known {
    /// The servers of the last announcement that are not in the URL.
    announced: Vec<Server>,
    /// The servers that are tried last, in this order.
    avoided: Vec<Address>,
}

impl Servers {
    pub(super) fn new(options: Options, dialer: Arc<Dialer>) -> Arc<Self> {
        Arc::new(Self { options: Arc::new(options), dialer, known: Mutex::default() })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }

    /// Connects to the first server that replies.
    async fn connect(&self) -> Result<Opened> {
        let auth = &ClientAuth::load(&self.options).await?;
        let candidates = self.candidates();
        let (mut untried, mut attempts, mut errors) =
            (candidates.iter(), FuturesUnordered::new(), Vec::new());
        loop {
            let next = untried.next();
            attempts.extend(next.map(|server| async move {
                let opening = Box::pin(handshake(&self.options, auth, server));
                let opened = within(&SystemClock, CONNECT_TIMEOUT, opening).await;
                (&server.address, opened.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect"))))
            }));
            let is_listed = next.is_none_or(|server| self.options.hosts.contains(&server.address));
            let head_start = if is_listed { LISTED_HEAD_START } else { ANNOUNCED_HEAD_START };
            match within(&SystemClock, head_start, attempts.next()).await {
                Some(Some((_, Ok(opened)))) => {
                    self.learn(&opened.info.connect_urls, &opened.server, opened.is_info_encrypted);
                    return Ok(opened);
                }
                Some(Some((address, Err(error)))) => errors.push((address, error)),
                // All attempts have failed, and no server is left. After a plain timeout, the next one starts beside them.
                Some(None) => return Err(combine(&errors)),
                None => {}
            }
        }
    }

    /// Returns the servers of the URL in their order, and then the announced ones in a random order.
    fn candidates(&self) -> Vec<Server> {
        let known = self.known();
        let mut announced = known.announced.clone();
        fastrand::shuffle(&mut announced);
        let listed = self.options.hosts.iter().map(|host| Server { address: host.clone(), tls_name: None });
        let mut all: Vec<_> = listed.chain(announced).collect();
        all.sort_by_key(|server| known.avoided.iter().position(|address| *address == server.address));
        all
    }

    /// Replaces the announced servers with those that `origin` has named. `is_encrypted` is true if that came through TLS.
    fn learn(&self, addresses: &[String], origin: &Server, is_encrypted: bool) {
        if addresses.is_empty() || self.options.ignores_discovered {
            return;
        }
        let hosts = addresses.iter().filter_map(|text| Host::parse(text).ok());
        let announced = hosts
            .map(|host| host.address(DEFAULT_PORT))
            .filter(|address| !self.options.hosts.contains(address))
            .map(|address| Server { tls_name: tls_name(&address, origin, is_encrypted), address });
        self.known().announced = announced.take(MAX_ANNOUNCED).collect();
    }

    /// Tries this server last from now on. Returns false if there is no other one.
    fn avoid(&self, address: &Address) -> bool {
        let others: Vec<_> = self
            .candidates()
            .into_iter()
            .map(|server| server.address)
            .filter(|other| other != address)
            .collect();
        let avoided = &mut self.known().avoided;
        avoided.retain(|known| others.contains(known));
        avoided.push(address.clone());
        !others.is_empty()
    }
}

/// Returns the name for the certificate of an announced server, if the connection to `origin` is encrypted.
///
/// Servers usually announce IP addresses, which their certificates lack. And a name from before the encryption may be
/// forged. In both cases, the server must have the name of `origin`.
fn tls_name(address: &Address, origin: &Server, is_encrypted: bool) -> Option<String> {
    let (trusted, is_ip) = (origin.tls_name.as_ref()?, |name: &str| name.parse::<IpAddr>().is_ok());
    let has_own_name = is_encrypted && (!is_ip(&address.name) || is_ip(trusted));
    Some(if has_own_name { &address.name } else { trusted }.clone())
}

/// The fields of a server's `INFO` operation.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServerInfo {
    version: String,
    /// The limit for the headers and the body of a message together.
    pub(super) max_payload: usize,
    /// The JetStream domain, if the server has one.
    pub(super) domain: String,
    tls_required: bool,
    tls_available: bool,
    nonce: String,
    /// The name of the cluster. Empty for a single server.
    cluster: String,
    /// The addresses of the servers of the cluster.
    connect_urls: Vec<String>,
    /// True if the server is about to stop.
    #[serde(rename = "ldm")]
    is_lame_duck: bool,
}

impl ServerInfo {
    /// Returns true if the server has this version, or a later one.
    pub(super) fn is_at_least(&self, version: [u32; 3]) -> bool {
        self.version.split(['.', '-']).take(3).map(|number| number.parse().unwrap_or(0)).ge(version)
    }

    fn read(json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).map_err(|_| wire::not_nats())
    }
}

/// The fields of the `CONNECT` operation.
#[derive(Serialize)]
struct Connect<'a> {
    name: &'a str,
    lang: &'static str,
    version: &'static str,
    /// With 1, the server sends further `INFO`s: for a lower `max_payload` of the account, and when its cluster changes.
    protocol: u8,
    verbose: bool,
    headers: bool,
    no_responders: bool,
    #[serde(flatten)]
    login: Login,
}

/// A server to connect to.
#[derive(Clone)]
struct Server {
    address: Address,
    /// If set, the connection is encrypted, and the certificate has this name unless `tls_server_name` is set.
    tls_name: Option<String>,
}

/// The current login and certificates. Load them for each connect, because they can be rotated.
struct ClientAuth {
    login: Login,
    encryption: Option<Encryption>,
}

impl ClientAuth {
    async fn load(options: &Options) -> Result<Self> {
        let load = |tls| Encryption::load(tls, Trust::FileAndSystem);
        let encryption = options.endpoint.tls.as_ref().map(load).transpose()?;
        Ok(Self { login: Login::load(options).await?, encryption })
    }

    async fn encrypt(&self, socket: Socket, name: &str) -> Result<Socket> {
        let default = || Encryption::load(&Tls::default(), Trust::FileAndSystem);
        let encryption = self.encryption.clone().map_or_else(default, Ok)?;
        let name = encryption.server_name(name)?;
        Ok(Box::new(TlsConnector::from(encryption.config).connect(name, socket).await.map_err(io_error)?))
    }
}

/// A connection that is logged in.
struct Opened {
    socket: Socket,
    /// The bytes that have arrived after the handshake.
    input: BytesMut,
    /// Has a `tls_name` if the connection is encrypted.
    server: Server,
    info: ServerInfo,
    /// True if `info` has arrived through TLS.
    is_info_encrypted: bool,
    /// The start of the subjects for replies.
    inbox: String,
}

/// Connects. The caller sets the timeout.
async fn handshake(options: &Options, auth: &ClientAuth, server: &Server) -> Result<Opened> {
    let name = server.tls_name.as_ref().unwrap_or(&server.address.name);
    let mut socket = socket::open(&server.address, None).await?;
    if options.tls_first {
        socket = auth.encrypt(socket, name).await?;
    }
    let mut input = BytesMut::new();
    let Operation::Info(json) = next_operation(&mut socket, &mut input).await? else {
        return Err(wire::not_nats());
    };
    let (mut info, mut is_info_encrypted) = (ServerInfo::read(&json)?, options.tls_first);
    let is_encrypted = auth.encryption.is_some() || server.tls_name.is_some() || info.tls_required;
    if is_encrypted && !options.tls_first {
        if !info.tls_required && !info.tls_available {
            let text = "the server does not offer TLS; enable it on the server, or remove the TLS settings";
            return Err(Error::new(ErrorKind::Disconnected, "connect")
                .with_message(text)
                .with_transient(false));
        }
        socket = auth.encrypt(socket, name).await?;
        // Bytes that arrived before the encryption must not count as a part of it.
        input.clear();
    }
    let inbox = format!("{}.{}", options.inbox_prefix, Uuid::new_v4().simple());
    let login = auth.login.clone().sign(&info.nonce)?;
    let sent = connect_operations(&options.connection_name, login, &inbox)?.write_to(&mut socket).await;
    // Reads even after an error, because a server that has closed the socket may have sent its reason.
    let mut pongs = 0;
    while pongs < PINGS {
        match next_operation(&mut socket, &mut input).await? {
            Operation::Pong => pongs += 1,
            Operation::Ping => write_and_flush(&mut socket, wire::PONG).await.map_err(io_error)?,
            Operation::Info(json) => (info, is_info_encrypted) = (ServerInfo::read(&json)?, is_encrypted),
            _ => {}
        }
    }
    let server = Server { address: server.address.clone(), tls_name: is_encrypted.then(|| name.clone()) };
    sent.map(|()| Opened { socket, input, server, info, is_info_encrypted, inbox }).map_err(io_error)
}

/// Returns the first operations of a client. The server replies to the pings at the end if it accepts the others.
fn connect_operations(name: &str, login: Login, inbox: &str) -> Result<Output> {
    let connect = Connect {
        name,
        lang: "rust",
        version: env!("CARGO_PKG_VERSION"),
        protocol: 1,
        verbose: false,
        headers: true,
        no_responders: true,
        login,
    };
    let json = serde_json::to_string(&connect);
    let json = json.map_err(|error| Error::new(ErrorKind::Other, "connect").with_source(error))?;
    let mut output = Output::default();
    output.put(format!("CONNECT {json}\r\n").as_bytes());
    wire::subscribe(&mut output, &format!("{inbox}.*"), REPLIES);
    output.put(&wire::PING.repeat(PINGS));
    Ok(output)
}

async fn write_and_flush(socket: &mut Socket, bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

async fn next_operation(socket: &mut Socket, input: &mut BytesMut) -> Result<Operation> {
    loop {
        match wire::read(input)? {
            Some(Operation::Error(text)) => return Err(server_error(&text)),
            Some(operation) => return Ok(operation),
            None if socket.read_buf(input).await.map_err(io_error)? == 0 => return Err(socket_closed()),
            None => {}
        }
    }
}

/// The credentials in `CONNECT`: a password, a token, or the signature of a `creds` file. An empty field counts as
/// missing.
#[derive(Clone, Default, Serialize)]
struct Login {
    user: String,
    pass: String,
    auth_token: String,
    jwt: String,
    nkey: String,
    sig: String,
    #[serde(skip)]
    key: Option<KeyPair>,
}

impl Login {
    /// Reads the current login. Call it for each connect.
    async fn load(options: &Options) -> Result<Self> {
        let login = options.creds.as_deref().map(read_creds).transpose()?.unwrap_or_default();
        Ok(match options.endpoint.login().await? {
            Credentials { user: Some(user), password: Some(pass) } => Self { user, pass, ..login },
            // Other NATS clients take a single word before the host for a token, too.
            Credentials { user, password } => {
                Self { auth_token: password.or(user).unwrap_or_default(), ..login }
            }
        })
    }

    /// Signs the challenge of the server, if there is a key.
    fn sign(mut self, nonce: &str) -> Result<Self> {
        if let Some(key) = &self.key {
            let signature = key.sign(nonce.as_bytes()).map_err(|_| {
                invalid(
                    "failed to sign the login request with the key in the `creds` file; create the file \
                     again with `nsc generate creds`",
                )
            })?;
            self.sig = URL_SAFE_NO_PAD.encode(signature);
        }
        Ok(self)
    }
}

/// Reads a JWT and the seed of its key, or only a seed. No error has the path or the content, which could be secret.
fn read_creds(file: &Path) -> Result<Login> {
    let text = small_file::read_text(file, Charset::UTF_8);
    let text = text.map_err(|error| invalid("cannot read the `creds` file").with_source(error))?;
    let lines = || text.lines().map(str::trim);
    let key = lines().filter(|line| line.starts_with("SU")).find_map(|seed| KeyPair::from_seed(seed).ok());
    let key = key.ok_or_else(|| {
        invalid(
            "the `creds` file does not contain a user NKey seed; create the file with `nsc generate creds`",
        )
    })?;
    // A JWT starts with a JSON object in Base64.
    Ok(match lines().find(|line| line.starts_with("eyJ")) {
        Some(jwt) => Login { jwt: jwt.into(), key: Some(key), ..Login::default() },
        None => Login { nkey: key.public_key(), key: Some(key), ..Login::default() },
    })
}

#[test]
fn an_announced_server_has_its_own_name_only_if_that_can_be_trusted() {
    let address = |name: &str| Address { name: name.into(), port: DEFAULT_PORT };
    for (announced, origin, is_encrypted, expected) in [
        ("b.test", None, false, None),
        ("b.test", Some("a.test"), true, Some("b.test")),
        ("b.test", Some("a.test"), false, Some("a.test")),
        ("10.0.0.2", Some("a.test"), true, Some("a.test")),
        ("10.0.0.2", Some("10.0.0.1"), true, Some("10.0.0.2")),
        ("10.0.0.2", Some("10.0.0.1"), false, Some("10.0.0.1")),
    ] {
        let origin = Server { address: address("origin"), tls_name: origin.map(Into::into) };
        assert_eq!(tls_name(&address(announced), &origin, is_encrypted).as_deref(), expected);
    }
}
