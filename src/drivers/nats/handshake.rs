//! Opens a socket to one server: reads its greeting, starts TLS, logs in, and subscribes to replies.

use std::io;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use uuid::Uuid;

use super::errors::{io_error, server_error, socket_closed};
use super::login::Login;
use super::options::Options;
use super::output::Output;
use super::wire::{self, Operation};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Tls;
use crate::network::socket::{self, Socket};
use crate::network::tls::{Encryption, Trust};
use crate::network::url::Address;

/// The number of the subscription that receives all replies.
pub(super) const REPLIES: u64 = 0;

/// The number of pings that end the handshake. A second greeting comes between their answers.
const PINGS: usize = 2;

/// The greeting of a server.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServerInfo {
    version: String,
    /// The limit for the headers and the body of a message together.
    pub(super) max_payload: usize,
    /// The domain of JetStream, if the server has one.
    pub(super) domain: String,
    tls_required: bool,
    tls_available: bool,
    nonce: String,
    /// The name of the cluster. Empty for a single server.
    pub(super) cluster: String,
    /// The addresses of the servers of the cluster.
    pub(super) connect_urls: Vec<String>,
    /// True if the server is about to stop.
    #[serde(rename = "ldm")]
    pub(super) is_lame_duck: bool,
}

impl ServerInfo {
    /// Returns true if the server has this version, or a later one.
    pub(super) fn is_at_least(&self, version: [u32; 3]) -> bool {
        self.version.split(['.', '-']).take(3).map(|number| number.parse().unwrap_or(0)).ge(version)
    }

    pub(super) fn read(json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).map_err(|_| wire::not_nats())
    }
}

#[derive(Serialize)]
struct Connect<'a> {
    name: &'a str,
    lang: &'static str,
    version: &'static str,
    /// With 1, the server sends more greetings: for a lower `max_payload` of the account, and when its cluster changes.
    protocol: u8,
    verbose: bool,
    headers: bool,
    no_responders: bool,
    #[serde(flatten)]
    login: Login,
}

/// A server to connect to.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) address: Address,
    /// If set, the connection is encrypted, and the certificate has this name unless `tls_server_name` is set.
    pub(super) tls_name: Option<String>,
}

/// The current login and certificates. Load them for each connect, because they are replaced.
pub(super) struct ClientAuth {
    login: Login,
    encryption: Option<Encryption>,
}

impl ClientAuth {
    pub(super) async fn load(options: &Options) -> Result<Self> {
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
pub(super) struct Opened {
    pub(super) socket: Socket,
    /// The bytes that have arrived after the handshake.
    pub(super) input: BytesMut,
    /// Has a certified name if the connection is encrypted.
    pub(super) server: Server,
    pub(super) info: ServerInfo,
    /// True if `info` has arrived through TLS.
    pub(super) is_info_encrypted: bool,
    /// The start of the subjects for replies.
    pub(super) inbox: String,
}

/// Connects. The caller sets the time limit.
pub(super) async fn handshake(options: &Options, auth: &ClientAuth, server: &Server) -> Result<Opened> {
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

/// Returns the first operations of a client. The server answers the pings at the end if it accepts the others.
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
