//! Tests of URLs and connection settings.

mod foreign_urls;
#[cfg(feature = "cli")]
mod passwords;
