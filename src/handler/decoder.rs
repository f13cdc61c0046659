//! Decodes payloads for consumers, routes and streams, and decides what a failure means for the message.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::context::Context;
use super::error::{HandlerError, chain};
use super::guard::caught;
use super::unknown_kinds::{Occurrence, UnknownKinds};
use crate::codec::Codec;
use crate::error::{BoxError, Error, ErrorKind};
use crate::message::Message;

/// A codec without its type.
pub(crate) enum Decoder<T> {
    /// A plain function, such as the default for JSON. It needs no box for a future.
    Immediate(fn(&Message) -> Result<T, BoxError>),
    /// A codec, which may wait. With it, the kind that a typed queue accepts.
    Waiting(Arc<dyn DecodeAsync<T>>, Option<Arc<OnlyKind>>),
}

/// The kind of a typed queue. Another kind can have the same fields, so decoding alone would not refuse it.
pub(crate) struct OnlyKind {
    kind: &'static str,
    others: UnknownKinds,
}

pub(crate) trait DecodeAsync<T>: Send + Sync {
    fn start<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<T, BoxError>>;
}

impl<T: 'static, C: Codec<T>> DecodeAsync<T> for C {
    fn start<'a>(&'a self, message: &'a Message) -> BoxFuture<'a, Result<T, BoxError>> {
        Box::pin(self.decode_async(message))
    }
}

impl<T: 'static> Decoder<T> {
    pub(crate) fn new(codec: impl Codec<T>) -> Self {
        let fix = "this typed queue accepts only one kind, so use a `Router` to handle others";
        let only = codec.queue_kind().map(|kind| Arc::new(OnlyKind { kind, others: UnknownKinds::new(fix) }));
        Self::Waiting(Arc::new(codec), only)
    }

    /// Decodes JSON. Leaves the body alone if the handler is a router.
    #[cfg(feature = "json")]
    pub(crate) fn json() -> Self
    where
        T: serde::de::DeserializeOwned,
    {
        Self::Immediate(|message| {
            let undecoded: &mut dyn std::any::Any = &mut Some(super::routes::Undecoded);
            match undecoded.downcast_mut().and_then(Option::take) {
                Some(undecoded) => Ok(undecoded),
                None => crate::codec::decode_by_default(message),
            }
        })
    }

    /// Returns an error if the codec is a typed queue, and the message was published with another kind.
    pub(crate) fn check_kind<'a>(
        &self,
        message: &Message,
        occurrence: impl FnOnce() -> Occurrence<'a>,
    ) -> Result<(), HandlerError> {
        let Self::Waiting(_, Some(only)) = self else { return Ok(()) };
        match message.kind() {
            Some(kind) if kind != only.kind && !kind.is_empty() => {
                Err(only.others.refuse(kind, occurrence()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the payload for a consumer, after a [check of the kind](Self::check_kind).
    pub(crate) async fn decode_for(&self, context: &Context) -> Result<T, HandlerError> {
        self.check_kind(context.message(), || context.occurrence())?;
        self.unless_expired(self.decode(context.message()).await, context)
    }

    /// Returns true if decoding can take any time, as with a schema registry.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, Self::Waiting(..))
    }

    /// Returns a decoded payload, unless its message has expired in the meantime.
    pub(crate) fn unless_expired(
        &self,
        decoded: Result<T, HandlerError>,
        context: &Context,
    ) -> Result<T, HandlerError> {
        if self.may_wait() && decoded.is_ok() {
            context.check_expiry()?;
        }
        decoded
    }

    /// Returns the payload. A panic of the codec is an error, too.
    pub(crate) async fn decode(&self, message: &Message) -> Result<T, HandlerError> {
        match self {
            Self::Immediate(decode) => caught(|| decode(message))?.map_err(HandlerError::invalid_input),
            Self::Waiting(codec, _) => {
                match AssertUnwindSafe(caught(|| codec.start(message))?).catch_unwind().await {
                    Ok(decoded) => decoded.map_err(classify),
                    Err(panic) => Err(HandlerError::from_panic(panic)),
                }
            }
        }
    }
}

impl<T> Clone for Decoder<T> {
    fn clone(&self) -> Self {
        match self {
            Self::Immediate(decode) => Self::Immediate(*decode),
            Self::Waiting(codec, only) => Self::Waiting(Arc::clone(codec), only.clone()),
        }
    }
}

/// Blames the message for the error of a codec, unless the error says that another try can succeed.
fn classify(error: BoxError) -> HandlerError {
    match HandlerError::asks_for_retry(&*error) {
        Some(true) => HandlerError::from_error(error),
        None if chain(&*error).any(is_about_a_service) => HandlerError::failed(error),
        _ => HandlerError::invalid_input(error),
    }
}

fn is_about_a_service(link: &(dyn std::error::Error + 'static)) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, HostUnreachable, NetworkDown,
        NetworkUnreachable, NotConnected, TimedOut,
    };
    // Parsers also return `io::Error`, with kinds such as `InvalidData` and `UnexpectedEof`.
    const NETWORK: [io::ErrorKind; 9] = [
        BrokenPipe,
        ConnectionAborted,
        ConnectionRefused,
        ConnectionReset,
        HostUnreachable,
        NetworkDown,
        NetworkUnreachable,
        NotConnected,
        TimedOut,
    ];
    link.downcast_ref::<Error>().is_some_and(|error| error.kind() != ErrorKind::Invalid)
        || link.downcast_ref::<io::Error>().is_some_and(|error| NETWORK.contains(&error.kind()))
        || link.is::<tokio::time::error::Elapsed>()
}
