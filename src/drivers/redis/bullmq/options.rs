//! Parses a `bullmq://` URL: takes the BullMQ parameters, and passes the rest to the Redis client as a `redis://` URL.

use crate::drivers::redis::client::options::{self as server, UrlHints};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::tls::Trust;
use crate::network::url::wrong_value;

const URL_HINTS: UrlHints = UrlHints {
    plain: "write a URL such as `bullmq://user:password@host:6379/0`",
    sentinel: "write a URL such as `bullmq+sentinel://host1:26379,host2:26379/service-name`",
    encrypted: "bullmqs",
    page: "docs/reference/bullmq.md",
};

/// The settings that Redis itself does not need.
#[derive(Clone)]
pub(super) struct Options {
    /// The start of all keys, without the colon after it.
    pub(super) prefix: String,
    /// The number of completed jobs that stay, if a job has no `removeOnComplete`.
    pub(super) keep_completed: Option<u32>,
}

pub(super) fn read(mut endpoint: Endpoint) -> Result<(Options, server::Options)> {
    let url = &mut endpoint.url;
    let prefix = url.take("prefix").unwrap_or_else(|| "bull".into());
    if prefix.is_empty() || prefix.chars().any(char::is_control) {
        return Err(wrong_value("prefix", "a non-empty string without control characters, such as `bull`"));
    }
    let keep_completed = url.take_as("keep_completed", "a number of jobs")?;
    url.scheme = url.scheme.replacen("bullmq", "redis", 1);
    Ok((Options { prefix, keep_completed }, server::Options::new(endpoint, Trust::FileAndSystem, URL_HINTS)?))
}
