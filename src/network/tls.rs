//! Loads certificates, and explains why a connection cannot be encrypted.

mod verifier;

use std::error::Error as StdError;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, RootCertStore};

use self::verifier::Verifier;
use crate::connection::{Tls, Verify};
use crate::error::{Error, ErrorKind, Result};

/// The authorities of the system. They are read once, because they are in hundreds of files.
static SYSTEM: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
});

type Versions = [&'static rustls::SupportedProtocolVersion];

/// The authorities to trust if there is a `ca_file`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Trust {
    FileAndSystem,
    FileOnly,
}

/// The loaded form of [`Tls`].
#[derive(Clone)]
pub(crate) struct Encryption {
    pub(crate) config: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl Encryption {
    /// Reads the files. Call it for each connect, because certificates are replaced.
    pub(crate) fn load(tls: &Tls, trust: Trust) -> Result<Self> {
        Self::load_for(rustls::DEFAULT_VERSIONS, tls, trust)
    }

    /// Reads the files, and allows only these versions of TLS.
    pub(crate) fn load_for(versions: &Versions, tls: &Tls, trust: Trust) -> Result<Self> {
        let own = tls.ca_file.as_deref().map(certificates).transpose()?.unwrap_or_default();
        let identity = match (&tls.certificate_file, &tls.key_file) {
            (None, None) => None,
            (Some(certificate), Some(file)) => Some((certificates(certificate)?, key(file)?)),
            _ => return Err(invalid("set both the certificate file and the key file, or none of them")),
        };
        let config = client_config(versions, own, trust, tls.verify.unwrap_or_default(), identity)?;
        Ok(Self { config: Arc::new(config), server_name: tls.server_name.clone() })
    }

    /// Returns the name that the certificate of this host must have.
    pub(crate) fn server_name(&self, host: &str) -> Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(|_| {
            invalid(format!(
                "no certificate can have the name `{}`; set `tls_server_name`",
                name.escape_debug()
            ))
        })
    }
}

/// Returns the settings of a client that trusts its `own` certificates.
pub(crate) fn client_config(
    versions: &Versions,
    own: Vec<CertificateDer<'static>>,
    trust: Trust,
    verify: Verify,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
) -> Result<ClientConfig> {
    let mut roots = match verify {
        // A public authority signs a certificate for each owner of a domain.
        Verify::Ca if own.is_empty() => {
            return Err(invalid("checking only the authority needs its certificate; set `tls_ca_file`"));
        }
        Verify::Full if own.is_empty() || trust == Trust::FileAndSystem => SYSTEM.clone(),
        _ => RootCertStore::empty(),
    };
    roots.add_parsable_certificates(own.iter().cloned());
    #[allow(deprecated)] // since rustls 0.23.48, because ring has no post-quantum algorithms
    let provider = rustls::crypto::ring::default_provider();
    let verifier =
        Verifier { roots, pinned: own, verify, algorithms: provider.signature_verification_algorithms };
    let unusable = |error| invalid("the certificates cannot be used").with_source(error);
    let config = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(versions);
    let config = config.map_err(unusable)?.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    match identity {
        Some((chain, key)) => config.with_client_auth_cert(chain, key).map_err(unusable),
        None => Ok(config.with_no_client_auth()),
    }
}

pub(crate) fn certificates_in(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>().ok().filter(|found| !found.is_empty())
}

/// Returns the first private key. Drops the error of the parser, which could quote the key.
pub(crate) fn key_in(pem: &[u8]) -> Option<PrivateKeyDer<'static>> {
    PrivateKeyDer::from_pem_slice(pem).ok()
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    certificates_in(&read(file)?)
        .ok_or_else(|| invalid(format!("`{}` holds no certificates in PEM format", file.display())))
}

fn key(file: &Path) -> Result<PrivateKeyDer<'static>> {
    key_in(&read(file)?).ok_or_else(|| {
        invalid(format!("`{}` holds no private key in PEM format, or an encrypted one", file.display()))
    })
}

fn read(file: &Path) -> Result<Vec<u8>> {
    if file.to_string_lossy().contains("-----BEGIN") {
        return Err(invalid("a setting has the content of a PEM file; set the path of the file instead"));
    }
    std::fs::read(file)
        .map_err(|error| invalid(format!("cannot read `{}`", file.display())).with_source(error))
}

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
            "renew the certificate of the server, or turn off the check with `tls_verify=none`"
        }
        rustls::Error::InvalidCertificate(_) => {
            "set `tls_ca_file` to the certificate of the server or of its authority, or turn off the check with \
             `tls_verify=none`"
        }
        rustls::Error::AlertReceived(
            AlertDescription::CertificateRequired
            | AlertDescription::BadCertificate
            | AlertDescription::UnknownCA,
        ) => "set `tls_certificate_file` and `tls_key_file` to a certificate that the server accepts",
        _ => "check that the server uses TLS 1.2 or later on this port",
    };
    let text = format!("cannot encrypt the connection: {cause}; {fix}");
    Some(Error::new(ErrorKind::Disconnected, "connect").with_message(text).with_transient(false))
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "load certificates").with_message(text)
}
