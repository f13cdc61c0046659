//! The settings of an encrypted connection.

use std::path::PathBuf;

/// Certificates for an encrypted connection. The files are read again at each connect.
///
/// By default, the certificate of the broker is checked against the authorities of the system and `ca_file`.
///
/// Kafka differs. There, `ca_file` replaces the authorities of the system, and does not turn off the check of the host
/// name. A running client reads the files again only after a refusal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(default, deny_unknown_fields))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Tls {
    /// A PEM file with further certificate authorities. If it has the certificate of the broker itself, that
    /// certificate is accepted for any host name until it expires.
    pub ca_file: Option<PathBuf>,
    /// A PEM file with the certificate of this client. Needs `key_file`.
    pub certificate_file: Option<PathBuf>,
    /// A PEM file with the private key of this client, not encrypted.
    pub key_file: Option<PathBuf>,
    /// The name in the certificate of the broker, if it is not the host. Kafka and SQS refuse this setting.
    pub server_name: Option<String>,
    /// The checks of the broker's certificate. Default: `full`.
    pub verify: Option<Verify>,
}

/// The checks of the broker's certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "lowercase"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Verify {
    /// Checks the authority and the host name.
    #[default]
    Full,
    /// Checks only that an authority in `ca_file` has signed the certificate.
    Ca,
    /// Accepts any certificate. An attacker on the network can then read the password and the messages.
    None,
}

impl Tls {
    /// Fills the fields that are not set from `defaults`.
    pub(crate) fn or(self, defaults: Self) -> Self {
        Self {
            ca_file: self.ca_file.or(defaults.ca_file),
            certificate_file: self.certificate_file.or(defaults.certificate_file),
            key_file: self.key_file.or(defaults.key_file),
            server_name: self.server_name.or(defaults.server_name),
            verify: self.verify.or(defaults.verify),
        }
    }
}
