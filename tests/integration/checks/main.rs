//! Checks of the public API, of the compiler's errors for wrong handlers, and of the package.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod api;
mod compiler;
mod diagnostics;
mod package;
mod rustls;

use windlass_integration as support;

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn read_toml(file: &str) -> toml::Table {
    std::fs::read_to_string(format!("{CHECKOUT}/{file}")).unwrap().parse().unwrap()
}
