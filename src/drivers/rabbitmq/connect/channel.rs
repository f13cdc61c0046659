//! A channel that knows why the broker has closed it.

use std::ops::Deref;
use std::sync::Arc;

use super::REPLY_TIMEOUT;
use super::errors::classify;
use super::peer::{Peer, Refusal};
use super::renewal::Renewal;
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::Address;

/// A lapin channel. The [`Peer`] hides the broker's `channel.close` reason from lapin, so lapin's errors lack it. Send
/// commands through [`run`](Self::run) or [`call`](Self::call), which put the reason into the error.
#[derive(Clone)]
pub(in crate::drivers::rabbitmq) struct Channel {
    inner: lapin::Channel,
    refusal: Refusal,
    host: Arc<Address>,
    /// A channel keeps its connection open, even after a newer one has replaced that.
    _renewal: Option<Renewal>,
}

impl Channel {
    pub(super) async fn open(
        connection: &lapin::Connection,
        peer: &Peer,
        host: &Arc<Address>,
        renewal: Option<Renewal>,
    ) -> Result<Self> {
        let inner = call("open channel", connection.create_channel()).await?;
        Ok(Self { refusal: peer.refusal(inner.id()), inner, host: Arc::clone(host), _renewal: renewal })
    }

    /// Returns the node to which the channel leads.
    pub(in crate::drivers::rabbitmq) fn host(&self) -> &Arc<Address> {
        &self.host
    }

    /// Returns the error with which the broker has closed the channel.
    pub(in crate::drivers::rabbitmq) fn refusal(&self) -> Option<lapin::Error> {
        self.refusal.get().map(|error| lapin::ErrorKind::ProtocolError(error.clone()).into())
    }

    /// Runs a command on this channel. If it fails, returns the broker's reason.
    pub(in crate::drivers::rabbitmq) async fn run<T>(
        &self,
        command: impl Future<Output = lapin::Result<T>>,
    ) -> lapin::Result<T> {
        command.await.map_err(|error| self.refusal().unwrap_or(error))
    }

    /// Runs a command on this channel, for at most [`REPLY_TIMEOUT`].
    pub(in crate::drivers::rabbitmq) async fn call<T>(
        &self,
        operation: &'static str,
        command: impl Future<Output = lapin::Result<T>>,
    ) -> Result<T> {
        call(operation, self.run(command)).await
    }
}

impl Deref for Channel {
    type Target = lapin::Channel;

    fn deref(&self) -> &lapin::Channel {
        &self.inner
    }
}

async fn call<T>(operation: &'static str, command: impl Future<Output = lapin::Result<T>>) -> Result<T> {
    match within(&SystemClock, REPLY_TIMEOUT, command).await {
        Some(reply) => reply.map_err(|error| classify(operation, &error)),
        None => Err(Error::new(ErrorKind::Timeout, operation)),
    }
}
