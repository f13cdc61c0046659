//! Reads the URL of NATS.

use std::num::{NonZeroU8, NonZeroU64};
use std::path::PathBuf;
use std::time::Duration;

use super::names::is_literal_subject;
use crate::clock::LONGEST_WAIT;
use crate::connection::Tls;
use crate::drivers::common::endpoint::Endpoint;
use crate::drivers::common::url::{Address, Url, invalid, wrong_value};
use crate::error::Result;

/// The shortest `ack_wait`. A fetch uses up a part of it.
pub(super) const SHORTEST_LEASE: Duration = Duration::from_secs(1);

const FORM: &str = "write `nats://[user:password@]host[:port]`";

/// The checked settings of a broker.
pub(super) struct Options {
    pub(super) endpoint: Endpoint,
    pub(super) hosts: Vec<Address>,
    pub(super) creds: Option<PathBuf>,
    /// True if the server starts TLS before it sends its greeting.
    pub(super) tls_first: bool,
    pub(super) inbox_prefix: String,
    /// The start of the subjects of JetStream's API.
    pub(super) api_prefix: String,
    pub(super) replicas: Option<NonZeroU8>,
    pub(super) max_bytes: Option<NonZeroU64>,
}

impl Options {
    pub(super) fn new(mut endpoint: Endpoint) -> Result<Self> {
        endpoint.lease = endpoint.lease.map(|lease| lease.min(LONGEST_WAIT));
        if let Some(lease) = endpoint.lease.filter(|lease| *lease < SHORTEST_LEASE) {
            return Err(invalid(format!("the lease is {lease:?}; use at least 1 s")));
        }
        let url = &mut endpoint.url;
        let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(4222)).collect();
        if hosts.is_empty() {
            return Err(invalid(format!("there is no host; {FORM}")));
        }
        if !url.path.is_empty() {
            return Err(invalid(format!("NATS has no databases, so the URL has no path; {FORM}")));
        }
        let creds = url.take("creds").map(Into::into);
        let tls_first = url.take_as("tls_first", "`true` or `false`")?.unwrap_or(false);
        let inbox_prefix = take_subject(url, "inbox_prefix")?.unwrap_or_else(|| "_INBOX".into());
        let api_prefix =
            take_subject(url, "domain")?.map_or("$JS.API".into(), |name| format!("$JS.{name}.API"));
        let replicas = url.take_as("replicas", "a number from 1 to 5")?;
        let max_bytes = url.take_as("max_bytes", "a number above 0")?;
        url.refuse_unknown("windlass::nats")?;
        if tls_first {
            endpoint.encrypt(Tls::default());
        }
        Ok(Self { endpoint, hosts, creds, tls_first, inbox_prefix, api_prefix, replicas, max_bytes })
    }
}

fn take_subject(url: &mut Url, name: &str) -> Result<Option<String>> {
    match url.take(name) {
        Some(text) if !is_literal_subject(&text) => {
            Err(wrong_value(name, "a name without spaces and wildcards"))
        }
        text => Ok(text),
    }
}
