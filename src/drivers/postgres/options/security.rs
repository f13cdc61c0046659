//! Decides whether a connection is encrypted, and how the certificate of the server is checked.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use tokio_postgres::config::SslMode;

use super::parameters::Parameters;
use crate::error::{Escaped, Result};
use crate::network::connection::{Tls, Verify};
use crate::network::tls::{Encryption, Trust};

/// A value of `sslmode`. Stricter ones are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Disable,
    Allow,
    Prefer,
    NoVerify,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 7] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("no-verify", Mode::NoVerify),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

/// The settings of TLS.
pub(crate) struct Security {
    mode: Mode,
    /// True if the common settings ask for TLS. Unlike `sslmode`, they apply to Unix sockets, too.
    is_demanded: bool,
    tls: Tls,
    versions: Vec<&'static SupportedProtocolVersion>,
    sends_name: bool,
}

impl Security {
    /// Reads the parameters. `demanded` overrides them.
    pub(super) fn read(parameters: &Parameters, demanded: Option<Tls>) -> Result<Self> {
        let is_demanded = demanded.is_some();
        let mode = match mode(parameters)? {
            mode if is_demanded && mode <= Mode::Prefer => Mode::Require,
            mode => mode,
        };
        let tls = match mode {
            Mode::Disable => Tls { verify: Some(Verify::None), ..Tls::default() },
            _ => with_identity(demanded.unwrap_or_default().or(verification(parameters, mode)), parameters)?,
        };
        let sends_name = parameters.get("sslsni") != Some("0");
        let security = Self { mode, is_demanded, tls, versions: versions(parameters)?, sends_name };
        match ["sslcrl", "sslcrldir"].into_iter().find(|name| parameters.get(name).is_some()) {
            Some(name) if security.checks_certificate() => Err(parameters.refuse(
                name,
                "certificate revocation lists are not supported; remove `sslcrl` and `sslcrldir` (to trust only \
                 one server, set `sslrootcert` to its own certificate)",
            )),
            _ => Ok(security),
        }
    }

    /// Returns the mode of the first try, and that of a second one if the server refuses the first.
    pub(crate) fn tries(&self, is_socket: bool) -> (SslMode, Option<SslMode>) {
        match self.mode {
            _ if is_socket && !self.is_demanded => (SslMode::Disable, None),
            Mode::Disable => (SslMode::Disable, None),
            Mode::Allow => (SslMode::Disable, Some(SslMode::Prefer)),
            Mode::Prefer => (SslMode::Prefer, Some(SslMode::Disable)),
            _ => (SslMode::Require, None),
        }
    }

    pub(crate) fn checks_certificate(&self) -> bool {
        self.tls.verify != Some(Verify::None)
    }

    pub(super) fn server_name(&self) -> Option<&str> {
        self.tls.server_name.as_deref()
    }

    /// Reads the certificates.
    pub(crate) fn load(&self) -> Result<ClientConfig> {
        let encryption = Encryption::load_for(&self.versions, &self.tls, Trust::FileAndSystem)?;
        let mut config = Arc::unwrap_or_clone(encryption.config);
        config.enable_sni = self.sends_name;
        Ok(config)
    }
}

/// Returns the `sslmode` after applying `sslrootcert=system`, Prisma's `sslaccept` and the older `requiressl`. The first
/// arm that matches decides.
fn mode(parameters: &Parameters) -> Result<Mode> {
    let is_strict = parameters.choice("sslaccept", &[("strict", true), ("accept_invalid_certs", false)])?;
    let trusts_system = parameters.get("sslrootcert") == Some("system");
    Ok(match parameters.choice("sslmode", &MODES)? {
        None | Some(Mode::Require | Mode::VerifyFull) if trusts_system => Mode::VerifyFull,
        Some(mode) if trusts_system && mode != Mode::Disable => {
            return Err(parameters.refuse("sslmode", "`sslrootcert=system` requires `sslmode=verify-full`"));
        }
        None | Some(Mode::Allow | Mode::Prefer) if is_strict == Some(true) => Mode::Require,
        Some(Mode::Require) if is_strict == Some(false) => Mode::NoVerify,
        None if parameters.get("requiressl") == Some("1") => Mode::Require,
        mode => mode.unwrap_or(Mode::Prefer),
    })
}

/// Returns a file in `~/.postgresql`, if it exists.
fn default_file(parameters: &Parameters, name: &str) -> Option<PathBuf> {
    parameters.at_home(&format!(".postgresql/{name}")).filter(|file| file.exists())
}

/// Returns the checks of the server's certificate.
fn verification(parameters: &Parameters, mode: Mode) -> Tls {
    let ca_file = match parameters.get("sslrootcert") {
        Some("system") => None,
        Some(file) => Some(file.into()),
        // libpq would apply the revocation list, so the authority is not trusted without it.
        None if default_file(parameters, "root.crl").is_some() => None,
        None => default_file(parameters, "root.crt").filter(|_| mode >= Mode::Require),
    };
    let verify = match mode {
        Mode::Allow | Mode::Prefer if ca_file.is_none() => Verify::None,
        Mode::NoVerify => Verify::None,
        Mode::VerifyCa => Verify::Ca,
        _ => Verify::Full,
    };
    Tls { ca_file, verify: Some(verify), ..Tls::default() }
}

/// Adds the certificate of the client.
fn with_identity(tls: Tls, parameters: &Parameters) -> Result<Tls> {
    let file =
        |name, default| parameters.get(name).map(PathBuf::from).or_else(|| default_file(parameters, default));
    let certificate_file = file("sslcert", "postgresql.crt");
    if certificate_file.is_none() || parameters.get("sslcertmode") == Some("disable") {
        return Ok(tls);
    }
    let key_file = file("sslkey", "postgresql.key");
    let identity = Tls { certificate_file, key_file, verify: Some(Verify::None), ..Tls::default() };
    let is_explicit = tls.certificate_file.is_some()
        || tls.key_file.is_some()
        || parameters.is_explicit("sslcert")
        || parameters.is_explicit("sslkey");
    // These files may belong to another program, and the server may need no certificate.
    if !is_explicit && let Err(error) = Encryption::load(&identity, Trust::FileAndSystem) {
        tracing::warn!(
            target: "windlass::postgres", error = %Escaped(&error),
            "ignoring the default client certificate, because it cannot be loaded; if the server requires a \
             certificate, set `sslcert` and `sslkey`"
        );
        return Ok(tls);
    }
    let tls = tls.or(Tls { verify: None, ..identity });
    if tls.key_file.is_none() {
        // In Prisma, `sslcert` is the certificate of the server.
        let text = "a client certificate also requires `sslkey`; if this is the server's certificate, set \
                    `sslrootcert` instead";
        return Err(parameters.refuse("sslcert", text));
    }
    Ok(tls)
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>> {
    // The numbers are the minor versions. rustls has only TLS 1.2 and 1.3, so a lower minimum is raised.
    let minors = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];
    let min = parameters.choice("ssl_min_protocol_version", &minors)?.unwrap_or(0).max(2);
    let max = parameters.choice("ssl_max_protocol_version", &minors[min..])?.unwrap_or(3);
    Ok([&TLS12, &TLS13][min - 2..=max - 2].to_vec())
}
