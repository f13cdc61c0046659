//! Fuzzes the URL.

use super::options::{Options, encode_path};
use crate::connection::Settings;
use crate::drivers::connecting::endpoint::Endpoint;
use crate::error::Result;

pub(crate) fn options(url: &str) -> Result<Options> {
    Options::read(Endpoint::new(encode_path(Settings::new(url))?)?)
}
