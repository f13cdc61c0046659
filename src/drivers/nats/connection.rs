//! One connection: sends requests, passes each reply to its caller, and notices a silent server.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::mem::{swap, take};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use super::errors::{denied, denied_subject, io_error, no_responders, server_error, socket_closed};
use super::handshake::{Opened, REPLIES, Server, ServerInfo};
use super::options::{LOCAL_API, Options};
use super::output::Output;
use super::servers::Servers;
use super::wire::{self, Frame, Operation};
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::dialer::Watch;
use crate::drivers::shared::connecting::reconnect::{Link, Reconnecting};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::network::socket::Socket;

/// The time limit for one reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// After this time without a byte, the server gets a ping. After the same time again, the connection counts as lost.
const PING_INTERVAL: Duration = Duration::from_secs(4);

const READ_BUFFER: usize = 64 * 1024;

/// Creates a connection that opens at its first use. `purpose` is a word for the log.
pub(super) fn connection(servers: &Arc<Servers>, purpose: &'static str) -> Reconnecting<Session> {
    let shared = Arc::clone(servers);
    Reconnecting::new(&servers.dialer, move || Session::open(Arc::clone(&shared), purpose))
}

/// An open connection. Dropping it closes the socket.
pub(super) struct Session {
    pub(super) options: Arc<Options>,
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
    has_output: Notify,
}

#[derive(Default)]
struct State {
    output: Output,
    /// The requests without their last reply, by number. Empty once there is an `end`.
    waiters: FxHashMap<u64, Waiter>,
    last_number: u64,
    /// The pings without a pong, oldest first.
    pings: VecDeque<oneshot::Sender<()>>,
    /// True if new calls need another server. Those that have begun go on.
    is_leaving: bool,
    /// The reason for the end of the connection.
    end: Option<Error>,
}

struct Waiter {
    operation: &'static str,
    /// The server names only the subject if it denies a request.
    subject: Bytes,
    sink: Sink,
}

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

    /// Sends a request at once. The caller sets the time limit for its reply.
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

    /// Waits for `work`, which needs a reply. Returns `None` if the server has not sent that within `limit`.
    ///
    /// On a slow link, a reply waits behind large messages. So a ping follows the limit, because a reply that was sent in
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

/// A request that was sent. Dropping it forgets its waiter, and ends its subscription.
struct Request<'a> {
    session: &'a Session,
    number: u64,
    operation: &'static str,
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
    /// Waits for the next reply, like [`Reply::get`]. `limit` applies to [silence](Session::await_reply).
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
