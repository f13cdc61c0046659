//! Fuzzes the URL.

use super::options::{Options, encode_path};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::Settings;

pub(crate) fn options(url: &str) -> Result<Options> {
    Options::read(Endpoint::new(encode_path(Settings::new(url))?)?)
}
