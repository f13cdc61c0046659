//! Parses and validates a `nats://` URL. `docs/reference/nats.md` documents its parameters.

use std::num::{NonZeroU8, NonZeroU64};
use std::path::PathBuf;
use std::time::Duration;

use super::names::is_literal_subject;
use crate::clock::LONGEST_WAIT;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::{Settings, Tls};
use crate::network::url::{Address, Url, invalid, split_scheme, wrong_value};

/// The shortest `ack_wait`. A fetch uses up a part of it.
pub(super) const SHORTEST_LEASE: Duration = Duration::from_secs(1);

pub(super) const DEFAULT_PORT: u16 = 4222;

/// The start of the subjects of the API, in the account and the domain of the connection.
pub(super) const LOCAL_API: &str = "$JS.API";

/// The advice for a malformed URL.
const FORM: &str = "use a URL such as `nats://localhost:4222`";

/// The checked settings of a broker.
pub(super) struct Options {
    pub(super) endpoint: Endpoint,
    pub(super) hosts: Vec<Address>,
    /// True if only the `hosts` are used, and no servers that they announce.
    pub(super) ignores_discovered: bool,
    pub(super) connection_name: String,
    pub(super) creds: Option<PathBuf>,
    /// True if the server starts TLS before it sends its `INFO`.
    pub(super) tls_first: bool,
    pub(super) inbox_prefix: String,
    /// The start of the subjects of JetStream's API.
    pub(super) api_prefix: String,
    /// The number of replicas of new streams. Without it, `replicas::create_stream` chooses.
    pub(super) replicas: Option<NonZeroU8>,
    /// The size limit of the streams of new queues.
    pub(super) max_bytes: Option<NonZeroU64>,
}

impl Options {
    pub(super) fn new(mut endpoint: Endpoint) -> Result<Self> {
        endpoint.lease = endpoint.lease.map(|lease| lease.min(LONGEST_WAIT));
        if let Some(lease) = endpoint.lease.filter(|lease| *lease < SHORTEST_LEASE) {
            return Err(invalid(format!(
                "a lease of {lease:?} is too short; use at least 1 s (`lease_ms=1000`)"
            )));
        }
        let url = &mut endpoint.url;
        let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(DEFAULT_PORT)).collect();
        if hosts.is_empty() {
            return Err(invalid(format!("the URL has no host; {FORM}")));
        }
        if !url.path.is_empty() {
            return Err(invalid(format!("a NATS URL cannot have a path; {FORM}")));
        }
        let creds = url.take("creds").map(Into::into);
        let tls_first = url.take_as("tls_first", "`true` or `false`")?.unwrap_or(false);
        let inbox_prefix = take_subject(url, "inbox_prefix")?.unwrap_or_else(|| "_INBOX".into());
        let api_prefix = match (take_subject(url, "domain")?, take_subject(url, "api_prefix")?) {
            (Some(_), Some(_)) => return Err(invalid("set either `domain` or `api_prefix`, but not both")),
            (Some(domain), None) => format!("$JS.{domain}.API"),
            (None, prefix) => prefix.unwrap_or_else(|| LOCAL_API.into()),
        };
        let ignores_discovered =
            url.take_as("ignore_discovered_servers", "`true` or `false`")?.unwrap_or(false);
        let connection_name = url.take("connection_name").unwrap_or_else(|| "windlass".into());
        let replicas = url.take_as("replicas", "a number from 1 to 5")?;
        let max_bytes = url.take_as("max_bytes", "a number above 0")?;
        url.refuse_unknown("docs/reference/nats.md")?;
        if tls_first || url.scheme == "tls" {
            endpoint.encrypt(Tls::default());
        }
        Ok(Self {
            endpoint,
            hosts,
            ignores_discovered,
            connection_name,
            creds,
            tls_first,
            inbox_prefix,
            api_prefix,
            replicas,
            max_bytes,
        })
    }
}

fn take_subject(url: &mut Url, name: &str) -> Result<Option<String>> {
    // Other clients accept a prefix with its last dot.
    match url.take(name).map(|text| text.strip_suffix('.').unwrap_or(&text).to_owned()) {
        Some(text) if !is_literal_subject(&text) => {
            Err(wrong_value(name, "a name without spaces or wildcards"))
        }
        text => Ok(text),
    }
}

/// Turns a list of URLs, as other NATS clients take it, into one URL with several hosts.
///
/// The login and the parameters apply to all servers. If one URL starts with `tls://`, all connections are encrypted.
pub(crate) fn join_urls(mut settings: Settings) -> Result<Settings> {
    let urls = split_urls(&settings.url);
    if urls.len() == 1 {
        return Ok(settings);
    }
    let (mut scheme, mut login, mut parameters, mut hosts) = ("nats", None, None, Vec::new());
    for url in urls {
        let (own_scheme, rest) = split_scheme(url);
        if own_scheme == "tls" {
            scheme = "tls";
        }
        let rest = rest.trim_start_matches('/');
        let (rest, own_parameters) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let (own_login, host) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
        for (shared, own) in [(&mut login, own_login), (&mut parameters, own_parameters)] {
            if !own.is_empty() && *shared.get_or_insert(own) != own {
                return Err(invalid(
                    "the server URLs have different credentials or parameters; specify them in only \
                     one of the URLs",
                ));
            }
        }
        hosts.push(host.trim_end_matches('/'));
    }
    settings.url =
        format!("{scheme}://{}{}{}", login.unwrap_or(""), hosts.join(","), parameters.unwrap_or(""));
    Ok(settings)
}

/// Splits at each comma before a scheme. Other commas belong to a password, a parameter or a list of hosts.
fn split_urls(text: &str) -> Vec<&str> {
    let (mut urls, mut start) = (Vec::new(), 0);
    for (comma, _) in text.match_indices(',') {
        let (scheme, rest) = split_scheme(&text[comma + 1..]);
        if matches!(&*scheme, "nats" | "tls") && rest.starts_with("//") {
            urls.push(&text[start..comma]);
            start = comma + 1;
        }
    }
    urls.push(&text[start..]);
    urls
}

#[test]
fn a_list_of_urls_becomes_one_url() {
    for (list, expected) in [
        ("nats://u:a,b@one,two?creds=/a,b", "nats://u:a,b@one,two?creds=/a,b"),
        ("nats://one:1/, NATS://two:2", "nats://one:1,two:2"),
        ("nats://u:p@,@one,nats://u:p@,@two", "nats://u:p@,@one,two"),
        ("nats://token@one,tls://[::1]:2?replicas=3", "tls://token@one,[::1]:2?replicas=3"),
    ] {
        assert_eq!(join_urls(Settings::new(list)).unwrap().url, expected);
    }
}
