//! Explains why the connection to a broker cannot be encrypted.

use std::error::Error as StdError;
use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError};

use super::is_trust_store_empty;
use crate::error::{Error, ErrorKind};

/// Returns an error with the fix, if TLS has caused `error`. Waiting does not help against it.
pub(crate) fn explain(error: &(dyn StdError + 'static)) -> Option<Error> {
    let Some(cause) = error.downcast_ref::<rustls::Error>() else {
        // `source` skips the errors that these two wrap.
        if let Some(shared) = error.downcast_ref::<Arc<dyn StdError + Send + Sync>>() {
            return explain(&**shared);
        }
        return match error.downcast_ref::<io::Error>() {
            Some(error) => explain(error.get_ref()?),
            None => explain(error.source()?),
        };
    };
    let fix = match cause {
        rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            "set `tls_server_name` to the name in the certificate, or turn off the check with `tls_verify=none`"
        }
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
            "renew the server's certificate, or turn off the check with `tls_verify=none`"
        }
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) if is_trust_store_empty() => {
            "the system trust store is empty; install the package `ca-certificates`, or set `tls_ca_file` if the \
             server has a private CA"
        }
        rustls::Error::InvalidCertificate(_) => {
            "set `tls_ca_file` to the server's certificate or its CA certificate, or turn off the check with \
             `tls_verify=none`"
        }
        rustls::Error::AlertReceived(
            AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnknownCA,
        ) => "set `tls_certificate_file` and `tls_key_file` to a certificate that the server accepts",
        _ => "check that the server uses TLS 1.2 or later on this port",
    };
    let text = format!("the TLS handshake failed: {cause}; {fix}");
    Some(Error::new(ErrorKind::Disconnected, "connect").with_message(text).with_transient(false))
}
