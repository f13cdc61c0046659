//! Chooses the cryptography of TLS connections.
//!
//! rustls has a default provider only if exactly one of its features `ring` and `aws-lc-rs` is on, and otherwise panics in
//! each library that relies on that default. Cargo unifies features, so either one would break some programs. Graviola is a
//! provider outside of rustls, and needs neither.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

use crate::error::{Error, ErrorKind, Result};

/// Returns the provider that the program has installed, or else the built-in one.
pub(super) fn provider() -> Result<Arc<CryptoProvider>> {
    CryptoProvider::get_default().cloned().or_else(built_in).ok_or_else(|| {
        Error::new(ErrorKind::Unsupported, "set up TLS").with_message(
            "the built-in TLS provider needs an x86-64 CPU with AVX2 and ADX, or an ARM64 CPU with AES; on \
             this one, run `cargo add rustls@0.23`, and call \
             `rustls::crypto::aws_lc_rs::default_provider().install_default()` at the start of `main`",
        )
    })
}

/// Returns `None` on a CPU on which Graviola would panic.
fn built_in() -> Option<Arc<CryptoProvider>> {
    cfg_select! {
        any(target_arch = "x86_64", target_arch = "aarch64") => {
            graviola::util::is_cpu_supported().then(|| Arc::new(rustls_graviola::default_provider()))
        }
        _ => None,
    }
}
