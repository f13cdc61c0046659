//! Recognizes the addresses that hosting providers hand out for other clients, and shows the URL to write instead.
//!
//! The advice is constant, so it cannot quote a password or a user name.

use crate::network::url::{Host, split_scheme};

const ADDRESS: &str = "the address must start with the broker's scheme, as in `amqp://host:port`, \
                       `postgres://host:port`, `redis://host:port`, `kafka://host:port` or \
                       `nats://host:port`";
const EVENT_HUBS: &str = "this is an Azure connection string, not a URL; for Event Hubs, write \
     `kafka://$ConnectionString@host:9093?tls=true&group=name` with the host from its `Endpoint`, and set \
     `password` to the whole string (Service Bus is not supported)";
const KAFKA_LIST: &str = "the scheme must appear only once in a list of Kafka brokers; write \
                          `kafka://host-1:port,host-2:port?group=name`";
const KAFKA_PLAIN: &str = "this is a Kafka listener address, not a windlass URL; write \
                           `kafka://host-1:port,host-2:port?group=name`; to log in, add `user:password@` \
                           before the hosts";
const KAFKA_SASL: &str = "this is a Kafka listener address, not a windlass URL; for SASL with TLS, write \
                          `kafka://user:password@host-1:port,host-2:port?tls=true&group=name`, and set \
                          `sasl.mechanism` (default: `PLAIN`)";
const KAFKA_TLS: &str = "this is a Kafka listener address, not a windlass URL; write \
                         `kafka://host-1:port,host-2:port?tls=true&group=name`; for a client certificate, \
                         add `tls_ca_file`, `tls_certificate_file` and `tls_key_file`";
const POSTGRES: &str = "this is a connection string of `name=value` pairs, not a URL; for PostgreSQL, write \
                        `postgres://user:password@host:port/database?sslmode=require`, and percent-encode \
                        the password";
const POSTGRES_SCHEME: &str = "this PostgreSQL URL uses another client's scheme; start it with `postgres://`";
const REDIS: &str = "this is a connection string for StackExchange.Redis, not a URL; write \
                     `rediss://:password@host:port` (`redis://` without TLS), and percent-encode the \
                     password";
const SQS: &str = "this is the address of an SQS queue, not a broker URL; open `sqs://region`, such as \
                   `sqs://us-east-1`, and use the queue's URL or ARN as the queue name";

/// Returns the advice for a text whose scheme has no driver.
pub(super) fn advise(text: &str) -> Option<&'static str> {
    let text = text.trim().to_ascii_lowercase();
    let (scheme, rest) = split_scheme(&text);
    match (&*scheme, rest.strip_prefix("//")) {
        ("sasl_ssl", Some(_)) => Some(KAFKA_SASL),
        ("ssl" | "kafka+ssl", Some(_)) => Some(KAFKA_TLS),
        ("plaintext" | "sasl_plaintext", Some(_)) => Some(KAFKA_PLAIN),
        ("http" | "https", Some(address)) if is_queue_url(address) => Some(SQS),
        ("jdbc", None) if rest.starts_with("postgresql:") => Some(POSTGRES_SCHEME),
        (scheme, Some(_)) if scheme.starts_with("postgresql+") => Some(POSTGRES_SCHEME),
        ("arn", None) if rest.split(':').nth(1) == Some("sqs") => Some(SQS),
        _ if values(&text, "endpoint").any(|value| value.starts_with("sb://")) => Some(EVENT_HUBS),
        // Any other URL only has an unknown scheme. With a `=` before it, the `://` is inside a connection string.
        (_, Some(_)) if !scheme.contains('=') => None,
        _ if has_options_after_host(&text) => Some(REDIS),
        _ if ["host", "server", "dbname"].iter().any(|name| values(&text, name).next().is_some()) => {
            Some(POSTGRES)
        }
        _ => is_address_list(&text).then_some(ADDRESS),
    }
}

/// Returns the advice for a text that only seems to be a URL of the driver with this feature.
///
/// That driver would take a port or a password for a host name, and print it in its errors.
pub(super) fn advise_lookalike(feature: &str, text: &str) -> Option<&'static str> {
    if matches!(feature, "memory" | "sqlite" | "sqs") || text.contains('@') {
        return None;
    }
    let text = text.trim().to_ascii_lowercase();
    match split_scheme(&text).1.strip_prefix("//") {
        Some(address) if feature == "kafka" && address.contains(",kafka://") => Some(KAFKA_LIST),
        address if has_options_after_host(address.unwrap_or(&text)) => Some(REDIS),
        // A container is often named after its broker, as in `kafka:9092`.
        None if is_address_list(&text) => Some(ADDRESS),
        _ => None,
    }
}

/// Returns true for `host/123456789012/orders`, where the number is the account.
fn is_queue_url(address: &str) -> bool {
    let parts: Vec<_> = address.trim_end_matches('/').split('/').collect();
    matches!(parts[..], [_, account, _] if account.len() == 12 && account.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Returns the values of a name in `a=1;b=2` or `a=1 b=2`.
fn values<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    text.split([';', ' ']).filter_map(move |pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Returns true for `host:port,name=value`.
fn has_options_after_host(text: &str) -> bool {
    // In a URL, a pair stands only after one of these.
    let start = text.split(['/', '?', '#']).next().unwrap_or_default();
    start.split_once('=').is_some_and(|(before, _)| before.contains(','))
}

/// Returns true for `host:port`, and for several of them with commas between them.
fn is_address_list(text: &str) -> bool {
    Host::list(text).is_ok_and(|hosts| hosts.first().is_some_and(|host| host.port.is_some()))
}
