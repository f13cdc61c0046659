//! Builds the TLS settings of a client from its certificates.

#[cfg(any(feature = "_socket", feature = "postgres", feature = "sqs"))]
mod errors;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
mod files;
mod provider;
mod verifier;

use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

#[cfg(any(feature = "_socket", feature = "postgres", feature = "sqs"))]
pub(crate) use errors::explain;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(crate) use files::Encryption;

use self::provider::provider;
use self::verifier::Verifier;
use super::connection::Verify;
use crate::error::{Error, ErrorKind, Result};

/// The authorities of the system. They are read once, because they are in hundreds of files.
static SYSTEM: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
});

/// Returns true if the system trusts no CA, as in a slim container image.
pub(crate) fn is_trust_store_empty() -> bool {
    SYSTEM.is_empty()
}

type Versions = [&'static rustls::SupportedProtocolVersion];

/// The authorities to trust if there is a `ca_file`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Trust {
    FileAndSystem,
    #[cfg(any(feature = "kafka", feature = "redis"))]
    FileOnly,
}

/// Returns the settings of a client that trusts its `own` certificates.
pub(super) fn client_config(
    versions: &Versions,
    own: Vec<CertificateDer<'static>>,
    trust: Trust,
    verify: Verify,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig> {
    let mut roots = match verify {
        // A public authority signs a certificate for each owner of a domain.
        Verify::Ca if own.is_empty() => {
            return Err(invalid("`tls_verify=ca` requires a CA certificate; set `tls_ca_file`"));
        }
        Verify::Full if own.is_empty() || trust == Trust::FileAndSystem => SYSTEM.clone(),
        _ => RootCertStore::empty(),
    };
    roots.add_parsable_certificates(own.iter().cloned());
    let provider = provider()?;
    let verifier =
        Verifier { roots, pinned: own, verify, algorithms: provider.signature_verification_algorithms };
    let unusable = |error| {
        invalid(
            "failed to set up TLS; check that the client certificate is valid and matches its private key",
        )
        .with_source(error)
    };
    let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
    let config = config.map_err(unusable)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain, key).map_err(unusable),
        None => Ok(config.with_no_client_auth()),
    }
}

pub(super) fn certificates_in(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|found| !found.is_empty())
}

/// Returns the first private key. Drops the error of the parser, which could quote the key.
pub(super) fn key_in(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem).ok()
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "load certificates").with_message(text)
}
