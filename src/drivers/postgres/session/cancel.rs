//! Uses the `CancelRequest` of the protocol for two purposes.
//!
//! [`cancel`] ends a running statement over a second connection. tokio-postgres hangs up right after its request, and
//! PgBouncer then drops the request. So the streams here wait until the server hangs up.
//!
//! [`pid`] finds the process id that the server has announced at the login, which reveals a pooler. tokio-postgres
//! shows it only in a cancel request, so it is made to write one into memory.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, join_all};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio_postgres::CancelToken;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::NamedTls;
use crate::error::BoxError;
use crate::network::url::Address;

/// The code that starts a `CancelRequest`, after its length. The process id follows.
const CANCEL: [u8; 4] = 80_877_102_i32.to_be_bytes();

/// Sends the request. The caller sets the timeout.
pub(super) async fn cancel(token: &CancelToken, host: &Address, tls: &NamedTls) -> Result<(), BoxError> {
    #[cfg(unix)]
    if let Some(folder) = crate::drivers::postgres::options::socket_folder(&host.name) {
        let socket = tokio::net::UnixStream::connect(format!("{folder}/.s.PGSQL.{}", host.port)).await?;
        return Ok(token.cancel_query_raw(Lingering(socket), tls.clone()).await?);
    }
    // The client does not reveal which address it has used. Other servers ignore the request.
    let addresses = lookup_host((&*host.name, host.port)).await?;
    let sent = addresses.map(|address| async move {
        let socket = TcpStream::connect(address).await?;
        Ok(token.cancel_query_raw(Lingering(socket), tls.clone()).await?)
    });
    join_all(sent).await.into_iter().fold(Err("the host has no address".into()), Result::or)
}

/// A stream that leaves its shutdown to the server.
struct Lingering<S>(S);

impl<S: AsyncRead + Unpin> AsyncRead for Lingering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    /// The request has no reply, so a read ends only with the connection.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read(cx, &mut ReadBuf::new(&mut [0]))
    }
}

impl<S: TlsStream + Unpin> TlsStream for Lingering<S> {
    fn channel_binding(&self) -> ChannelBinding {
        self.0.channel_binding()
    }
}

/// TLS has a separate shutdown, so the encrypted stream must wait instead of the socket.
impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> TlsConnect<Lingering<S>> for NamedTls {
    type Stream = Lingering<<MakeRustlsConnect as MakeTlsConnect<S>>::Stream>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Stream, BoxError>>;

    fn connect(mut self, Lingering(socket): Lingering<S>) -> Self::Future {
        Box::pin(async move {
            let tls = MakeTlsConnect::<S>::make_tls_connect(&mut self.tls, &self.name)?;
            Ok(Lingering(tls.connect(socket).await?))
        })
    }
}

pub(super) async fn pid(token: &CancelToken) -> Option<i32> {
    let mut written = Vec::new();
    token.cancel_query_raw(Recorder(&mut written), Unencrypted).await.ok()?;
    let start = written.windows(4).position(|bytes| bytes == CANCEL)? + 4;
    Some(i32::from_be_bytes(*written.get(start..)?.first_chunk()?))
}

/// A fake server that agrees to TLS (with the byte `S`), and records all that the client writes.
struct Recorder<'a>(&'a mut Vec<u8>);

impl AsyncRead for Recorder<'_> {
    fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        buf.put_slice(&b"S"[..buf.remaining().min(1)]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Recorder<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.0.extend(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl TlsStream for Recorder<'_> {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

/// A TLS connector that does nothing, so that the [`Recorder`] sees plain text.
struct Unencrypted;

impl<'a> TlsConnect<Recorder<'a>> for Unencrypted {
    type Stream = Recorder<'a>;
    type Error = Infallible;
    type Future = Ready<Result<Recorder<'a>, Infallible>>;

    fn connect(self, stream: Recorder<'a>) -> Self::Future {
        ready(Ok(stream))
    }
}
