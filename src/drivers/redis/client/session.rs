//! One socket to one server. It speaks RESP2, which each server and proxy knows.

use std::pin::pin;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisConnectionInfo, Value, cmd};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::digest::SentScripts;
use super::errors::{Reply, classify, classify_first, optional};
use super::progress::ReadProgress;
use super::replicas::Replicas;
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Credentials;
use crate::network::socket::{self, Socket};
use crate::network::tls::Encryption;
use crate::network::url::Address;

/// The time limit for connecting, and for each reply. Arriving data extends the latter.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of commands that can wait for the socket. It exceeds the window for publishing, because a command that
/// waits for room can be overtaken.
const QUEUED_COMMANDS: usize = 16_384;

/// A command with the details of its call.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) operation: &'static str,
    pub(crate) command: &'a Cmd,
    pub(crate) timeout: Duration,
    /// True if the command goes to the server of a cluster that is importing its key.
    pub(crate) asking: bool,
    /// True if the command is repeated for a while if its keys are on two servers of a cluster.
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
    /// Connects without a login. The caller sets the time limit.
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
            // A shorter limit is the choice of the caller.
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
