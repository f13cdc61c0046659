//! Fuzzes the URL.

use super::Config;
use super::options::Options;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;

/// Has no variables, no home folder and no service, so that no file is read.
pub(crate) fn options(mut endpoint: Endpoint) -> Result<()> {
    let is_service = |name: &str| name.replace(['_', '-'], "").eq_ignore_ascii_case("service");
    endpoint.url.parameters.retain(|(name, _)| !is_service(name));
    Options::read(endpoint, &Config::new(), &|_| None).map(drop)
}
