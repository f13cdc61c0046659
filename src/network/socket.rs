//! Opens a TCP connection, encrypted or not.

use std::fmt::Debug;
use std::io;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::KEEPALIVE;
use super::tls::{self, Encryption};
use super::url::Address;
use crate::error::{Error, ErrorKind, Result};

/// A connected stream.
pub(crate) type Socket = Box<dyn Stream>;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin> Stream for S {}

/// Connects. The caller sets the timeout.
pub(crate) async fn open(host: &Address, encryption: Option<&Encryption>) -> Result<Socket> {
    let stream = TcpStream::connect((host.name.as_str(), host.port)).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE)).map_err(failed)?;
    let Some(encryption) = encryption else { return Ok(Box::new(stream)) };
    let connector = tokio_rustls::TlsConnector::from(encryption.config.clone());
    Ok(Box::new(connector.connect(encryption.server_name(&host.name)?, stream).await.map_err(failed)?))
}

fn failed(error: io::Error) -> Error {
    tls::explain(&error).unwrap_or_else(|| Error::new(ErrorKind::Disconnected, "connect").with_source(error))
}
