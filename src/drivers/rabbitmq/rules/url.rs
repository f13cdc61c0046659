//! Reads the parameters of a RabbitMQ URL, which are the same for both protocols.

use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::{Tls, Verify};
use crate::network::url::{Url, invalid, wrong_value};

/// Parameters of other clients that change nothing here. The broker chooses the size of frames.
const IGNORED: [&str; 11] = [
    "blocked_connection_timeout",
    "connection_attempts",
    "depth",
    "fail_if_no_peer_cert",
    "frameMax",
    "frame_max",
    "locale",
    "reconnect_interval",
    "retry_delay",
    "socket_timeout",
    "stack_timeout",
];

/// The parameters that are not about encryption. `None` stands for the default of the driver.
pub(crate) struct Parameters {
    /// Zero turns heartbeats off, if the broker allows it.
    pub(crate) heartbeat_seconds: Option<u16>,
    /// The timeout for each host.
    pub(crate) connect_timeout_ms: Option<u64>,
    #[cfg_attr(not(feature = "rabbitmq"), allow(dead_code))]
    pub(crate) channel_max: Option<u16>,
    /// The name of the connections in the management UI.
    pub(crate) name: Option<String>,
    /// True for the mechanism `EXTERNAL`, with which the client certificate is the login.
    pub(crate) certificate_login: bool,
}

impl Parameters {
    /// Takes all parameters, and refuses unknown ones. Turns on encryption if the scheme or a parameter asks for it.
    pub(crate) fn take(endpoint: &mut Endpoint) -> Result<Self> {
        let tls = take_tls(&mut endpoint.url)?;
        // Hosts print `verify=verify_none` also for ports without encryption.
        let asks_for_nothing = [None, Some(Verify::None)].map(|verify| Tls { verify, ..Tls::default() });
        if endpoint.url.scheme.starts_with("amqps")
            || endpoint.tls.is_some()
            || !asks_for_nothing.contains(&tls)
        {
            endpoint.encrypt(tls);
        }
        let has_certificate = endpoint.tls.as_ref().is_some_and(|tls| tls.certificate_file.is_some());
        let (url, short) = (&mut endpoint.url, "a number up to 65535");
        let channel_max = url.take_as("channel_max", short)?.or(url.take_as("channelMax", short)?);
        let parameters = Self {
            heartbeat_seconds: url.take_as("heartbeat", short)?,
            connect_timeout_ms: url
                .take_as("connection_timeout", "a whole number")?
                .filter(|limit| *limit > 0),
            channel_max: channel_max.filter(|limit| *limit > 0),
            name: url.take("connection_name").or(url.take("name")),
            certificate_login: take_mechanisms(url, has_certificate)?,
        };
        if url.take("password").is_some() {
            return Err(invalid(
                "encrypted private keys are not supported; decrypt `keyfile`, and remove the `password` \
                 parameter",
            ));
        }
        url.parameters.retain(|(name, _)| !IGNORED.contains(&name.as_str()));
        url.refuse_unknown("rabbitmq::Config::from_uri")?;
        Ok(parameters)
    }
}

fn take_tls(url: &mut Url) -> Result<Tls> {
    let mut server_name = url.take("server_name_indication");
    let ignores_name = server_name.take_if(|name| name == "disable").is_some();
    let verify = match url.take("verify").as_deref() {
        Some("verify_none") => Some(Verify::None),
        Some("verify_peer") | None if ignores_name => Some(Verify::Ca),
        Some("verify_peer") => Some(Verify::Full),
        Some(_) => return Err(wrong_value("verify", "`verify_peer` or `verify_none`")),
        None => None,
    };
    let [ca_file, certificate_file, key_file] =
        ["cacertfile", "certfile", "keyfile"].map(|name| url.take(name).map(Into::into));
    Ok(Tls { ca_file, certificate_file, key_file, server_name, verify })
}

/// Returns true if `external` is the first mechanism that can work, or the only one.
fn take_mechanisms(url: &mut Url, has_certificate: bool) -> Result<bool> {
    let mechanisms = url.parameters.extract_if(.., |(name, _)| name == "auth_mechanism");
    let external = mechanisms.map(|(name, value)| match &*value.to_ascii_lowercase() {
        "external" => Ok(true),
        "plain" | "amqplain" => Ok(false),
        _ => Err(wrong_value(&name, "`plain`, `amqplain` or `external`")),
    });
    let external = external.collect::<Result<Vec<_>>>()?;
    Ok(external.first() == Some(&true) && (has_certificate || !external.contains(&false)))
}
