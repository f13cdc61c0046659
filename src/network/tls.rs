//! Builds the rustls configuration of a client from its certificates, and verifies the certificate of the server.

#[cfg(any(feature = "_socket", feature = "postgres", feature = "sqs"))]
mod errors;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
mod files;
mod provider;

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use x509_cert::Certificate;
use x509_cert::der::{Decode, Encode};

#[cfg(any(feature = "_socket", feature = "postgres", feature = "sqs"))]
pub(crate) use errors::explain;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(crate) use files::Encryption;

use self::provider::provider;
use super::connection::Verify;
use crate::error::{Error, ErrorKind, Result};

/// The system trust store. It is read once, because it has hundreds of files.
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

/// Returns the configuration of a client. `own` has the certificates of `ca_file`, which serve both as authorities and as
/// pinned certificates. `identity` is the client's certificate chain with its key.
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

/// Checks the certificate of a server. Unlike the default of rustls, this accepts a pinned certificate.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    /// Certificates that are accepted as they are. `openssl req -x509` marks its result as an authority and adds no
    /// host name, so the usual checks would refuse it.
    pinned: Vec<CertificateDer<'static>>,
    verify: Verify,
    algorithms: WebPkiSupportedAlgorithms,
}

/// Reads a certificate. Unlike rustls, this also reads version 1, which older releases of `openssl x509` write.
fn parse_certificate(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.verify {
            Verify::None => {}
            _ if self.pinned.iter().any(|pinned| pinned == certificate) => {
                let end = parse_certificate(certificate)?.tbs_certificate().validity().not_after;
                let not_after = UnixTime::since_unix_epoch(end.to_unix_duration());
                if not_after < now {
                    return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
                }
            }
            verify => {
                let (parsed, all) = (ParsedCertificate::try_from(certificate)?, self.algorithms.all);
                verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all)?;
                if verify != Verify::Ca {
                    verify_server_name(&parsed, name)?;
                }
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let key = match ParsedCertificate::try_from(certificate) {
            Ok(parsed) => parsed.subject_public_key_info(),
            Err(error) => {
                let key =
                    parse_certificate(certificate)?.tbs_certificate().subject_public_key_info().to_der();
                key.map_err(|_| error)?.into()
            }
        };
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
