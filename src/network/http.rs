//! The HTTP client of `admin` and of the schema registry. Its errors contain no URL.

use std::time::Duration;

use reqwest::header::HeaderMap;
use reqwest::redirect::Policy;
use reqwest::{Client, RequestBuilder, StatusCode};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

use super::connection::Verify;
use super::tls::{self, Trust};
use crate::error::{BoxError, Chain};

/// The largest reply. A schema has up to about 1 MB, and the description of a queue lists all its consumers.
pub(crate) const MAX_BYTES: usize = 16 * 1024 * 1024;

/// The longest part of a server's reason that an error repeats, in characters.
pub(crate) const MAX_REASON: usize = 500;

/// Shorter than the idle timeout of the servers, because a request on a closing connection would fail.
const MAX_IDLE: Duration = Duration::from_secs(20);

/// The reason why a request has no reply.
pub(crate) enum Failure {
    /// One side has refused the certificate of the other.
    Certificate(reqwest::Error),
    Disconnected(reqwest::Error),
    /// The reply exceeds [`MAX_BYTES`].
    TooLarge,
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        // rustls writes both `invalid peer certificate` and `CertificateRequired`.
        if Chain(&error).to_string().contains("ertificate") {
            Self::Certificate(error)
        } else {
            Self::Disconnected(error)
        }
    }
}

/// Returns the explanation of [`Failure::Certificate`].
pub(crate) fn rejected_certificate() -> &'static str {
    match tls::is_trust_store_empty() {
        true => {
            "a TLS certificate was rejected, and the system trust store is empty; install the package \
             `ca-certificates` if the server has a public CA"
        }
        false => "a TLS certificate was rejected",
    }
}

/// Returns TLS settings that trust `ca` and the system trust store. Certificates and the key are in PEM format.
pub(crate) fn tls_config(
    ca: Option<&[u8]>,
    client_certificate: Option<(&[u8], &str)>,
) -> Result<ClientConfig, BoxError> {
    let own = ca.map(|ca| certificates("ca", ca)).transpose()?.unwrap_or_default();
    let identity = match client_certificate {
        Some((chain, key)) => Some((
            certificates("client_certificate", chain)?,
            tls::key_in(key.as_bytes()).ok_or("`client_certificate` has no private key in PEM format")?,
        )),
        None => None,
    };
    Ok(tls::client_config(rustls::DEFAULT_VERSIONS, own, Trust::FileAndSystem, Verify::Full, identity)?)
}

fn certificates(setting: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    tls::certificates_in(pem).ok_or_else(|| format!("`{setting}` contains no certificate in PEM format"))
}

/// Creates a client that sends `headers` with each request.
pub(crate) fn client(tls: ClientConfig, headers: HeaderMap) -> reqwest::Result<Client> {
    Client::builder()
        // A proxy from the environment, or the target of a redirect, would receive the password.
        .no_proxy()
        .redirect(Policy::none())
        .pool_idle_timeout(MAX_IDLE)
        .default_headers(headers)
        .tls_backend_preconfigured(tls)
        .build()
        .map_err(reqwest::Error::without_url)
}

/// Sends a request, and reads its reply. The caller sets the timeout.
pub(crate) async fn send(request: RequestBuilder) -> Result<(StatusCode, Vec<u8>), Failure> {
    let mut response = request.send().await?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_BYTES {
            return Err(Failure::TooLarge);
        }
    }
    Ok((response.status(), body))
}
