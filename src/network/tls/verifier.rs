//! Checks the certificate of a server. Unlike the default of rustls, this accepts a pinned certificate.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_cert::Certificate;
use x509_cert::der::{Decode, Encode};

use crate::network::connection::Verify;

#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) roots: RootCertStore,
    /// Certificates that are accepted as they are. `openssl req -x509` marks its result as an authority and adds no
    /// host name, so the usual checks would refuse it.
    pub(super) pinned: Vec<CertificateDer<'static>>,
    pub(super) verify: Verify,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

/// Reads a certificate. Unlike rustls, this also reads version 1, which older releases of `openssl x509` write.
fn read(certificate: &CertificateDer<'_>) -> Result<Certificate, CertificateError> {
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
    ) -> Result<ServerCertVerified, Error> {
        match self.verify {
            Verify::None => {}
            _ if self.pinned.iter().any(|pinned| pinned == certificate) => {
                let end = read(certificate)?.tbs_certificate().validity().not_after;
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
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = match ParsedCertificate::try_from(certificate) {
            Ok(parsed) => parsed.subject_public_key_info(),
            Err(error) => {
                let key = read(certificate)?.tbs_certificate().subject_public_key_info().to_der();
                key.map_err(|_| error)?.into()
            }
        };
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
