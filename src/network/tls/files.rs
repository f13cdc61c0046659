//! Loads the certificate files that the settings of a broker name.

use std::path::Path;
use std::sync::Arc;

use rustls::ClientConfig;
#[cfg(feature = "_socket")]
use rustls::pki_types::ServerName;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{Trust, Versions, certificates_in, client_config, invalid, key_in};
use crate::error::Result;
use crate::error::text::Charset;
use crate::network::connection::Tls;
use crate::network::small_file;

/// The loaded form of [`Tls`].
#[derive(Clone)]
pub(crate) struct Encryption {
    // Kafka only checks the files, because librdkafka encrypts with OpenSSL.
    #[cfg_attr(not(any(feature = "_socket", feature = "postgres", feature = "sqs")), allow(dead_code))]
    pub(crate) config: Arc<ClientConfig>,
    #[cfg(feature = "_socket")]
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
            _ => return Err(invalid("set both `tls_certificate_file` and `tls_key_file`, or neither")),
        };
        let config = client_config(versions, own, trust, tls.verify.unwrap_or_default(), identity)?;
        Ok(Self {
            config: Arc::new(config),
            #[cfg(feature = "_socket")]
            server_name: tls.server_name.clone(),
        })
    }

    /// Returns the name that the certificate of this host must have.
    #[cfg(feature = "_socket")]
    pub(crate) fn server_name(&self, host: &str) -> Result<ServerName<'static>> {
        let name = self.server_name.as_deref().unwrap_or(host);
        ServerName::try_from(name.to_owned()).map_err(|_| {
            invalid(format!(
                "`{}` is not a valid TLS server name; set `tls_server_name` to the name in the server's \
                 certificate",
                name.escape_debug()
            ))
        })
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>> {
    certificates_in(&read(file)?)
        .ok_or_else(|| invalid(format!("`{}` contains no certificates in PEM format", file.display())))
}

fn key(file: &Path) -> Result<PrivateKeyDer<'static>> {
    key_in(&read(file)?).ok_or_else(|| {
        invalid(format!("`{}` contains no unencrypted private key in PEM format", file.display()))
    })
}

fn read(file: &Path) -> Result<Vec<u8>> {
    if file.to_string_lossy().contains("-----BEGIN") {
        return Err(invalid(
            "a TLS file setting contains PEM data instead of a path; set it to the path of the file",
        ));
    }
    // PEM is ASCII, but the comments around it can be in any charset.
    small_file::read_text(file, Charset::LATIN_1)
        .map(String::into_bytes)
        .map_err(|error| invalid(format!("cannot read `{}`", file.display())).with_source(error))
}
