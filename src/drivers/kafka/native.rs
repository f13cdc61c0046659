//! The functions of librdkafka that the crate rdkafka does not wrap. This is the only `unsafe` code of windlass.
//!
//! No pointer leaves this module.

#![allow(unsafe_code)]

mod codes;
pub(super) mod commits;
mod flush;
mod headers;
mod logs;
mod requests;
mod token;
pub(super) mod topic_ids;

pub(super) use flush::skip_linger;
pub(super) use headers::raw_headers;
pub(super) use logs::Logs;
pub(super) use requests::Patience;
pub(super) use token::set_token;
pub(super) use topic_ids::topic_ids;
