//! Fuzzes the URLs of all drivers.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{ConnectRequest, invalid, schemes};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{Parser, join, must, numbered};
use crate::error::{Chain, Result};
use crate::network::connection::Settings;
use crate::network::url::{Url, split_scheme};

pub(crate) const URL: Parser = Parser { check, samples, extremes };

/// The part of each password that no error may have.
const SECRET: &str = "hunter2";

/// Takes a URL without a login, and on the second line the middle of a password.
///
/// No error quotes that password, even if its special characters are not encoded. If they are, it is read back.
fn check(input: &[u8]) -> Option<()> {
    let input = String::from_utf8_lossy(input).replace(SECRET, "");
    let (url, middle) = input.split_once('\n').unwrap_or((&input, ""));
    let result = read(url);
    let (scheme, address) = url.split_once("://").filter(|(scheme, _)| !scheme.contains(':'))?;
    let password = format!("{SECRET}{middle}{SECRET}");
    let encoded = utf8_percent_encode(&password, NON_ALPHANUMERIC);
    let with_encoded = format!("{scheme}://user:{encoded}@{address}");
    if !address.contains('@')
        && let Ok(found) = Url::parse(&with_encoded)
    {
        assert_eq!(found.password.as_ref(), Some(&password));
    }
    // After `&name=`, the text is the value of another parameter for any reader.
    let (value, separator) = (password.replace('=', ""), if url.contains('?') { '&' } else { '?' });
    let parameters = ["password=", "Password=", "password%3D", "password:"];
    let in_parameter = parameters.map(|start| format!("{url}{separator}{start}{value}"));
    for url in [with_encoded, format!("{scheme}://user:{password}@{address}")].iter().chain(&in_parameter) {
        let text = read(url).err().map(|error| Chain(&error).to_string()).unwrap_or_default();
        assert!(!text.contains(SECRET), "the error for {url:?} has the password: {text}");
    }
    result.ok()
}

/// Does the steps of `open` that come before the connection.
pub(super) fn read(url: &str) -> Result<()> {
    let read = |options: fn(Endpoint) -> Result<()>| options(Endpoint::new(Settings::new(url))?);
    match schemes::feature(&split_scheme(url).0) {
        #[cfg(feature = "amqp10")]
        Some("amqp10") => read(crate::drivers::rabbitmq::amqp10::fuzz::options),
        #[cfg(feature = "bullmq")]
        Some("bullmq") => read(crate::drivers::redis::bullmq::fuzz::options),
        #[cfg(feature = "kafka")]
        Some("kafka") => read(crate::drivers::kafka::fuzz::options),
        #[cfg(feature = "nats")]
        Some("nats") => read(crate::drivers::nats::fuzz::options),
        #[cfg(feature = "postgres")]
        Some("postgres") => read(crate::drivers::postgres::fuzz::options),
        #[cfg(feature = "rabbitmq")]
        Some("rabbitmq") => read(crate::drivers::rabbitmq::fuzz::options),
        #[cfg(feature = "redis")]
        Some("redis") => read(crate::drivers::redis::streams::fuzz::options),
        #[cfg(feature = "sqlite")]
        Some("sqlite") => crate::drivers::sqlite::fuzz::options(url).map(drop),
        #[cfg(feature = "sqs")]
        Some("sqs") => read(crate::drivers::sqs::fuzz::options),
        Some("memory") => read(|endpoint| {
            let connected = futures::FutureExt::now_or_never(crate::drivers::memory::connect(endpoint));
            must("open the memory broker at once", connected.ok_or(())).map(drop)
        }),
        _ => read_registered(url),
    }
}

/// Stands for a registered driver whose client library quotes the password.
fn read_registered(url: &str) -> Result<()> {
    let endpoint = Endpoint::new(Settings::new(url))?;
    let Some(password) = endpoint.url.password.clone() else { return Ok(()) };
    let error = invalid(format!("cannot log in with {password} or {password:?}"));
    Err(ConnectRequest::new(url.into(), endpoint).passwords().conceal(error))
}

fn samples() -> Vec<Vec<u8>> {
    let urls = [
        "memory://?lease_ms=1000",
        "jobs://one:7,[::1]:8/shop?api_key=a&tls_verify=ca",
        "amqps://one,two:5671/%2F?heartbeat=3&verify=verify_peer&auth_mechanism=plain&channel_max=7",
        "amqp10://host//shop?connection_timeout=5&connection_name=a&publish_timeout_ms=9",
        "postgres://one:1,two/shop?sslmode=verify-ca&options[a]=b&connect_timeout=2&ssl_max_protocol_version=TLSv1.3",
        "postgresql://%2Fsockets/shop?port=5&user=me&keepalives_idle=9",
        "rediss://host:6380/2?ssl_cert_reqs=none&wait_for_replicas=1#insecure",
        "redis+sentinel://one,two/service/1?sentinel_username=a&db=1",
        "bullmq://host/0?prefix=%7Bbull%7D&keep_completed=5&lease_ms=2000",
        "kafka://one,two:9093?group=billing&security.protocol=SASL_SSL&sasl.mechanism=plain&linger.ms=5",
        "nats://one,two?domain=hub&replicas=3&max_bytes=9&tls_first=true&inbox_prefix=a.b",
        "sqlite://data/my%20queue.db?mode=rwc&cache=shared&dead_letter_max_messages=5",
        "sqs://eu-central-1?endpoint=http://localhost:4566/a",
    ];
    let middles = ["@", "/?", "#:", "&%", "\"\\", "@a/?b=", "é,"];
    urls.iter().zip(middles.iter().cycle()).map(|(url, middle)| join!(url, "\n", middle)).collect()
}

fn extremes() -> Vec<Vec<u8>> {
    vec![
        join!("nats://", "a,".repeat(10_000)),
        join!("amqp://", "[".repeat(50_000), ":".repeat(50_000)),
        join!("redis://host\n", "@/?%".repeat(10_000)),
        join!("nats://host?", numbered(5_000, |name| format!("{name}=&"))),
        join!("redis://host?lease_ms=18446744073709551615&startup_timeout_ms=18446744073709551615"),
    ]
}
