//! Reads the current settings, and logs in to one host with lapin.

use std::io;
use std::sync::Arc;

use async_compat::Compat;
use futures::future::BoxFuture;
use lapin::ConnectionProperties;
use lapin::tcp::AsyncTcpStream;
use lapin::uri::{AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism};
use parking_lot::Mutex;

use super::REPLY_TIMEOUT;
use super::config::Config;
use super::errors::classify;
use super::frame_repair::{self, RepairingStream};
use super::peer::Peer;
use crate::clock::{SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::network::socket;
use crate::network::tls::{self, Encryption, Trust};
use crate::network::url::Address;

/// A password above this size may not fit into the first frame, which has at least 4,096 bytes.
const LONG_PASSWORD: usize = 3_500;

/// Returns the current settings. It is called for each connect, so that a changed password takes effect.
pub(in crate::drivers::rabbitmq) type GetConfig =
    Arc<dyn Fn() -> BoxFuture<'static, Result<Config>> + Send + Sync>;

/// Reads the settings, for at most 10 s, because all sources wait for this call.
pub(super) async fn settings(config: &GetConfig) -> Result<Config> {
    let config = within(&SystemClock, REPLY_TIMEOUT, config()).await;
    config.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "read the settings")))
}

/// Reads the current certificates.
pub(super) fn encryption(config: &Config) -> Result<Option<Encryption>> {
    config.tls.as_ref().map(|tls| Encryption::load(tls, Trust::FileAndSystem)).transpose()
}

/// Opens a connection. The caller sets the timeout.
pub(super) async fn log_in(
    config: &Config,
    tls: Option<&Encryption>,
    host: Address,
    purpose: &str,
) -> Result<(lapin::Connection, Arc<Peer>)> {
    let (socket, peer) = (socket::open(&host, tls).await?, Arc::<Peer>::default());
    let reader = Arc::clone(&peer);
    let mut stream = RepairingStream::new(Compat::new(socket)).with_filter(move |frame| reader.filter(frame));
    let explain = |error: lapin::Error| {
        let known = tls::explain(&error).or_else(|| refuse_mechanism(config, &peer.mechanisms()?));
        known.unwrap_or_else(|| explain_handshake(config, &peer, &error))
    };
    stream.await_greeting().await.map_err(|error| explain(error.into()))?;
    // lapin takes a function that opens a stream, and calls it once.
    let stream = Mutex::new(Some(stream));
    let dial = async move |_, _| {
        let stream = stream.lock().take();
        let stream = stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?;
        Ok(AsyncTcpStream::Plain(stream))
    };
    let userinfo = AMQPUserInfo { username: config.user.clone(), password: config.password.clone() };
    let uri = AMQPUri {
        scheme: AMQPScheme::AMQP, // the stream encrypts
        authority: AMQPAuthority { userinfo, host: host.name, port: host.port },
        vhost: config.virtual_host.clone(),
        query: AMQPQueryString {
            heartbeat: Some(config.heartbeat_seconds),
            channel_max: config.channel_max,
            auth_mechanism: config.certificate_login.then_some(SASLMechanism::External),
            ..AMQPQueryString::default()
        },
    };
    let properties = ConnectionProperties::default()
        .with_connection_name(format!("{} ({purpose})", config.name).into())
        .with_client_property("product".into(), "windlass".into())
        .with_client_property("version".into(), env!("CARGO_PKG_VERSION").into());
    let connected = lapin::Connection::connector(uri, frame_repair::runtime(), dial, properties).await;
    Ok((connected.map_err(explain)?, peer))
}

/// Maps an error of the handshake. Adds the likely cause if the broker has given none.
fn explain_handshake(config: &Config, peer: &Peer, error: &lapin::Error) -> Error {
    let has_greeted = peer.mechanisms().is_some();
    let fix = match error.kind() {
        lapin::ErrorKind::ParsingError(_) if !has_greeted && config.tls.is_none() => {
            "the server did not respond with AMQP 0-9-1; if this is a TLS port, use `amqps://`".into()
        }
        lapin::ErrorKind::IOError(_) if has_greeted && config.password.len() > LONG_PASSWORD => format!(
            "the broker closed the connection, probably because the password or token ({} bytes) exceeds its \
             `initial_frame_max`; raise that setting, or use a shorter token",
            config.password.len()
        ),
        _ => return classify("connect", error),
    };
    classify("connect", error).with_message(fix)
}

/// Returns an error unless the mechanism of the login is `offered`. The broker would only hang up.
fn refuse_mechanism(config: &Config, offered: &str) -> Option<Error> {
    let (mechanism, fix) = match config.certificate_login {
        true => {
            ("EXTERNAL", " and enable the `rabbitmq_auth_mechanism_ssl` plugin, or log in with a password")
        }
        false => ("PLAIN", ", or log in with a certificate and `auth_mechanism=external`"),
    };
    let text = format!(
        "the broker offers only {offered:?} for authentication; add {mechanism} to its \
         `auth_mechanisms`{fix}"
    );
    let is_offered = offered.split_whitespace().any(|other| other == mechanism);
    (!is_offered).then(|| Error::new(ErrorKind::Unauthorized, "connect").with_message(text))
}
