use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp::connection::OpenError;
use fe2o3_amqp::sasl_profile::SaslProfile;
use percent_encoding::percent_decode_str;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use url::Url;

use crate::drivers::common::tls::trust;
use crate::error::{Error, ErrorKind, Result};

/// A connection is lost after this time without a sign of life.
pub(super) const IDLE_LIMIT: Duration = Duration::from_secs(20);

/// A connected stream, encrypted or not.
pub(super) type Socket = Box<dyn Stream>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Debug + Send + Unpin> Stream for S {}

/// The address of a broker, and the login.
pub(super) struct Server {
    host: String,
    port: u16,
    virtual_host: String,
    pub(super) login: SaslProfile,
    tls: Option<TlsConnector>,
}

impl Server {
    /// Reads a URL such as `amqps10://user:password@host:5671/virtual-host?cacertfile=/ca.pem`.
    pub(super) fn from_url(url: &str) -> Result<Self> {
        let url = Url::parse(url).map_err(|error| invalid(format!("the URL is invalid: {error}")))?;
        let decode = |part: &str, text: &str| match percent_decode_str(text).decode_utf8() {
            Ok(text) => Ok(text.into_owned()),
            Err(_) => Err(invalid(format!("{part} is not valid UTF-8 after percent-decoding"))),
        };
        let or = |text: String, default: &str| if text.is_empty() { default.to_owned() } else { text };
        let mut ca_file = None;
        for (name, value) in url.query_pairs() {
            match &*name {
                "cacertfile" => ca_file = Some(PathBuf::from(&*value)),
                _ => return Err(invalid(format!("the URL has the unknown parameter `{name}`"))),
            }
        }
        let tls = (url.scheme() == "amqps10").then(|| trust(ca_file.as_deref())).transpose()?;
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        Ok(Self {
            host: or(host.to_owned(), "localhost"),
            port: url.port().unwrap_or(if tls.is_some() { 5671 } else { 5672 }),
            virtual_host: or(decode("the virtual host", url.path().trim_start_matches('/'))?, "/"),
            login: SaslProfile::Plain {
                username: or(decode("the user", url.username())?, "guest"),
                password: decode("the password", url.password().unwrap_or("guest"))?,
            },
            tls: tls.map(|config| TlsConnector::from(Arc::new(config))),
        })
    }

    /// Returns the host name to send, which selects the virtual host.
    pub(super) fn host_name(&self) -> String {
        format!("vhost:{}", self.virtual_host)
    }

    pub(super) async fn dial(&self) -> Result<Socket> {
        let lost = |error: std::io::Error| {
            let host = format!("{}:{}", self.host, self.port);
            Error::new(ErrorKind::Disconnected, "connect").with_context("host", host).with_source(error)
        };
        let stream = TcpStream::connect((self.host.as_str(), self.port)).await.map_err(lost)?;
        stream.set_nodelay(true).map_err(lost)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(self.host.clone())
            .map_err(|_| invalid(format!("`{}` is not a host", self.host.escape_debug())))?;
        Ok(Box::new(tls.connect(name, stream).await.map_err(lost)?))
    }

    /// Maps an error while connecting. A refused login is transient, because the first connection had the same one.
    pub(super) fn classify(&self, error: OpenError) -> Error {
        let (kind, text) = match &error {
            OpenError::SaslError { .. } => {
                return Error::new(ErrorKind::Unauthorized, "connect").with_transient(true);
            }
            OpenError::ProtocolHeaderMismatch(_) => (
                ErrorKind::Unsupported,
                "the server does not speak AMQP 1.0; use `amqp://` with the feature `rabbitmq`".to_owned(),
            ),
            OpenError::RemoteClosed | OpenError::RemoteClosedWithError(_) => (
                ErrorKind::NotFound,
                format!(
                    "the virtual host `{}` is missing, forbidden or has too many connections",
                    self.virtual_host.escape_debug()
                ),
            ),
            _ => (ErrorKind::Disconnected, "the connection was not opened".to_owned()),
        };
        Error::new(kind, "connect").with_message(text).with_source(error)
    }
}

/// Maps an error of a connection that worked before.
pub(super) fn lost(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Disconnected, "connection").with_source(error)
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "configure RabbitMQ").with_message(text)
}
