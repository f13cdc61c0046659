//! Parses a Redis URL, for both drivers.
//!
//! A service often shares its URL with clients in other languages. So their parameters for TLS, the login and the
//! database are understood, and those that only tune them are ignored. Each `take_*` function removes the parameters
//! that it reads, and any that remain are an error.

use std::mem::take;
use std::time::Duration;

use crate::clock::LONGEST_WAIT;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::{Credentials, Tls, Verify};
use crate::network::tls::Trust;
use crate::network::url::{Address, Host, INSECURE, Url, invalid, wrong_value};

pub(crate) const DEFAULT_LEASE: Duration = Duration::from_secs(30);

/// Parameters that only tune other clients.
const IGNORED: [&str; 3] = [
    // redis-py and redis-rs.
    "client_name decode_responses encoding encoding_errors health_check_interval max_connections protocol \
     retry_on_error retry_on_timeout socket_connect_timeout socket_keepalive socket_timeout timeout",
    // go-redis.
    "conn_max_idle_time conn_max_lifetime dial_timeout idle_timeout max_active_conns max_conn_age max_idle_conns \
     max_retries max_retry_backoff min_idle_conns min_retry_backoff pool_fifo pool_size pool_timeout read_timeout \
     write_timeout",
    // ioredis and Lettuce.
    "clientName commandTimeout connectTimeout connectionName enableOfflineQueue enableReadyCheck family keepAlive \
     lazyConnect maxRetriesPerRequest",
];

/// The advice for a wrong URL, which differs between the drivers.
#[derive(Clone, Copy)]
pub(crate) struct UrlHints {
    pub(crate) plain: &'static str,
    pub(crate) sentinel: &'static str,
    /// The scheme of an encrypted connection.
    pub(crate) encrypted: &'static str,
    /// The page of the manual that lists the parameters.
    pub(crate) page: &'static str,
}

/// The checked settings of a broker.
pub(crate) struct Options {
    pub(crate) endpoint: Endpoint,
    pub(crate) trust: Trust,
    pub(crate) hints: UrlHints,
    /// The servers, or the Sentinels. A name that starts with a slash is a Unix socket.
    pub(crate) hosts: Vec<Address>,
    pub(crate) sentinel: Option<Sentinel>,
    pub(crate) database: u32,
    pub(crate) lease: Duration,
    /// The number of replicas that must have a message before its publish is confirmed. Without it, one must if
    /// the server has any.
    pub(crate) replicas: Option<u16>,
}

pub(crate) struct Sentinel {
    /// The name under which the Sentinels know the primary.
    pub(crate) service: String,
    /// The login of the Sentinels. Has no password unless it differs from that of the servers.
    pub(crate) login: Credentials,
}

impl Options {
    pub(crate) fn new(mut endpoint: Endpoint, trust: Trust, hints: UrlHints) -> Result<Self> {
        let lease = endpoint.lease.unwrap_or(DEFAULT_LEASE).min(LONGEST_WAIT);
        if lease < Duration::from_secs(1) {
            return Err(invalid(format!("a lease of {lease:?} is too short; use at least 1 s")));
        }
        take_tls(&mut endpoint)?;
        let url = &mut endpoint.url;
        let sentinel = match url.scheme.as_str() {
            "redis" | "rediss" | "valkey" | "valkeys" => None,
            "redis+sentinel" | "rediss+sentinel" => Some(take_sentinel(url, hints)?),
            "unix" | "redis+unix" | "valkey+unix" => {
                url.hosts = vec![Host { name: format!("/{}", take(&mut url.path)), port: None }];
                None
            }
            _ => return Err(invalid(format!("the URL scheme is unknown; {}", hints.plain))),
        };
        let port = if sentinel.is_some() { 26379 } else { 6379 };
        let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(port)).collect();
        if hosts.is_empty() {
            return Err(invalid(format!("the URL has no host; {}", hints.plain)));
        }
        if endpoint.tls.is_some() && hosts.iter().any(|host| host.name.starts_with('/')) {
            return Err(invalid("TLS is not supported on a Unix socket; remove the TLS settings"));
        }
        let database = take_database(url, hints)?;
        let replicas = url.take_as("wait_for_replicas", "a number of replicas")?;
        let has_pass = take_login(url);
        url.parameters.retain(|(name, _)| !is_ignored(name));
        if endpoint.tls.is_none() && url.parameters.iter().any(asks_for_encryption) {
            return Err(invalid(format!(
                "an unknown URL parameter looks like a TLS setting, but TLS is not enabled; use `{}://`, or \
                 remove the parameter",
                hints.encrypted
            )));
        }
        if has_pass && !url.parameters.is_empty() {
            // After a plain `&`, the rest of a password looks like a parameter, so this names none.
            return Err(invalid(format!(
                "a URL parameter is unknown; if the password contains `&`, write it as `%26`; see `{}` for the \
                 valid names",
                hints.page
            )));
        }
        url.refuse_unknown(hints.page)?;
        Ok(Self { endpoint, trust, hints, hosts, sentinel, database, lease, replicas })
    }
}

fn take_tls(endpoint: &mut Endpoint) -> Result<()> {
    let url = &mut endpoint.url;
    let mut tls = Tls {
        ca_file: url.take("ssl_ca_certs").map(Into::into),
        certificate_file: url.take("ssl_certfile").map(Into::into),
        key_file: url.take("ssl_keyfile").map(Into::into),
        ..Tls::default()
    };
    let checks =
        url.take("ssl_cert_reqs").map(|value| match value.to_lowercase().trim_start_matches("cert_") {
            "none" => Ok(false),
            "optional" | "required" => Ok(true),
            _ => Err(wrong_value("ssl_cert_reqs", "`required`, `optional` or `none`")),
        });
    let checks = checks.transpose()?;
    let is_wanted = take_flag(url, "ssl")? == Some(true)
        || matches!(url.scheme.as_str(), "rediss" | "valkeys" | "rediss+sentinel")
        || checks == Some(true)
        || tls != Tls::default();
    let has_ca = tls.ca_file.is_some() || endpoint.tls.as_ref().is_some_and(|tls| tls.ca_file.is_some());
    if take_flag(url, "ssl_check_hostname")? == Some(false) && has_ca {
        tls.verify = Some(Verify::Ca);
    }
    let is_insecure = url.take(INSECURE).is_some();
    if take_flag(url, "skip_verify")? == Some(true) || checks == Some(false) || is_insecure {
        tls.verify = Some(Verify::None);
    }
    if is_wanted || endpoint.tls.is_some() {
        endpoint.encrypt(tls);
    }
    Ok(())
}

fn take_flag(url: &mut Url, name: &str) -> Result<Option<bool>> {
    let read = |value: String| match value.to_lowercase().as_str() {
        "true" | "yes" | "1" => Ok(true),
        "false" | "no" | "0" => Ok(false),
        _ => Err(wrong_value(name, "`true` or `false`")),
    };
    url.take(name).map(read).transpose()
}

/// Leaves only the database in the path.
fn take_sentinel(url: &mut Url, hints: UrlHints) -> Result<Sentinel> {
    let path = take(&mut url.path);
    let (service, database) = path.split_once('/').unwrap_or((&path, ""));
    if service.is_empty() {
        return Err(invalid(format!("the Sentinel service name is missing; {}", hints.sentinel)));
    }
    url.path = database.into();
    let login = Credentials { user: url.take("sentinel_username"), password: url.take("sentinel_password") };
    Ok(Sentinel { service: service.into(), login })
}

fn take_database(url: &mut Url, hints: UrlHints) -> Result<u32> {
    let parameter = url.take("db").or(url.take("database"));
    // With the other schemes, clients disagree about the parameter, and existing queues are in the database of the path.
    let applies = url.scheme.ends_with("unix") || url.scheme.ends_with("sentinel");
    let database = match url.path.trim_matches('/') {
        "" => parameter.as_deref().filter(|_| applies).unwrap_or("0"),
        path => path,
    };
    if parameter.as_ref().is_some_and(|parameter| parameter != database) {
        return Err(invalid(
            "the `db` or `database` parameter differs from the path, which selects the database (0 by default); \
             remove the parameter to keep using that database, or end the path with the number of another one",
        ));
    }
    database.parse().map_err(|_| invalid(format!("the database is not a number; {}", hints.plain)))
}

fn asks_for_encryption((name, value): &(String, String)) -> bool {
    let (name, value) = (name.to_lowercase(), value.to_lowercase());
    (name.contains("ssl") || name.contains("tls"))
        && !matches!(&*value, "" | "0" | "false" | "none" | "disable")
}

/// Takes a login from the parameters. Returns true if one of them was `pass`.
fn take_login(url: &mut Url) -> bool {
    let pass = url.take("pass");
    let has_pass = pass.is_some();
    url.user = url.user.take().or(url.take("username")).or(url.take("user"));
    url.password = url.password.take().or(url.take("password")).or(pass);
    has_pass
}

fn is_ignored(name: &str) -> bool {
    IGNORED.iter().flat_map(|names| names.split(' ')).any(|ignored| ignored == name)
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["Redis and BullMQ", &time(super::session::REPLY_TIMEOUT), &time(DEFAULT_LEASE)]);
}
