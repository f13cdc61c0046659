//! The settings of a connection, with those for TLS and compression, and their names in URLs and environment variables.
//!
//! A new setting needs a field, an arm in [`Settings::set`], a row in the table of [`Settings`], and, if a URL can have it,
//! an entry in [`Settings::PARAMETERS`]. The doc comments of the fields are also their descriptions in the JSON schema.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use crate::error::{Error, ErrorKind, Fix, Result};

/// The settings of a connection to any broker. The other fields override parts of `url`.
///
/// | field | environment variable | parameter of the URL |
/// |---|---|---|
/// | `url` | `<PREFIX>_URL` | |
/// | `host`, `port`, `database`, `user`, `password` | `<PREFIX>_HOST` and so on | |
/// | `password_file`, `startup_timeout_ms`, `publish_timeout_ms`, `lease_ms`, `payload_compression` | `<PREFIX>_PASSWORD_FILE` and so on | the same name |
/// | `dead_letter_max_age_days`, `dead_letter_max_messages` | `<PREFIX>_DEAD_LETTER_MAX_MESSAGES` and so on | the same name |
/// | `tls` | `<PREFIX>_TLS=true` | `tls=true` |
/// | `tls.ca_file` and the other fields of [`Tls`] | `<PREFIX>_TLS_CA_FILE` and so on | `tls_ca_file` and so on |
///
/// ```
/// # #[cfg(feature = "cli")]
/// # fn main() -> Result<(), toml::de::Error> {
/// let settings: windlass::connection::Settings = toml::from_str(r#"
///     url = "redis://orders@redis.internal"
///     password_file = "/run/secrets/redis"
///     tls.ca_file = "/etc/ssl/internal.pem"
/// "#)?;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "cli"))]
/// # fn main() {}
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(deny_unknown_fields))]
#[cfg_attr(
    feature = "schemars",
    derive(schemars::JsonSchema),
    schemars(description = "The settings of a connection. The other fields override parts of `url`.")
)]
#[non_exhaustive]
pub struct Settings {
    /// The URL of the broker. The scheme is enough, such as `postgres://`.
    pub url: String,
    /// The host, or several with commas between them. Each can have a port, such as `db-1:5433`.
    pub host: Option<String>,
    /// The port, unless `host` has one.
    pub port: Option<u16>,
    /// The database, the file of SQLite, or the virtual host of RabbitMQ.
    pub database: Option<String>,
    /// The user.
    pub user: Option<String>,
    /// The password, without percent-encoding.
    pub password: Option<String>,
    /// A file with the password. It is read again at each connect, and overrides `password`. On Kafka and SQS, a running
    /// client reads it again only after a refused login.
    pub password_file: Option<PathBuf>,
    /// Encrypts the connection, also if the URL does not ask for it.
    pub tls: Option<Tls>,
    /// The time for which the first connect is repeated while the broker does not answer. 0 means no limit. Default:
    /// 30,000 ms.
    pub startup_timeout_ms: Option<u64>,
    /// The time limit for publishing a message. It starts again while the message waits behind others that the broker
    /// confirms. Default: 5,000 ms, 8,000 ms on PostgreSQL, 9,000 ms on SQS, and 30,000 ms on Kafka and SQLite.
    pub publish_timeout_ms: Option<u64>,
    /// The time after which the messages of a crashed consumer are delivered again, on brokers with leases. Default:
    /// 30,000 ms, and 60,000 ms on SQS. On NATS, it applies only to new queues.
    pub lease_ms: Option<u64>,
    /// The algorithm that compresses new payloads above 1 KiB. Upgrade all consumers before you set it. BullMQ refuses
    /// it. Default: `none`.
    pub payload_compression: Option<Compression>,
    /// The time for which a dead letter is kept, from 1 to 3650 days. Only for PostgreSQL, SQLite and Redis. Default: no
    /// limit.
    pub dead_letter_max_age_days: Option<u32>,
    /// The number of messages that each dead-letter queue keeps, at least 1. The oldest are deleted first. Only for
    /// PostgreSQL, SQLite and Redis. Default: no limit.
    pub dead_letter_max_messages: Option<u32>,
}

impl Settings {
    /// The settings that each URL can have as parameters.
    pub(crate) const PARAMETERS: [&str; 13] = [
        "password_file",
        "startup_timeout_ms",
        "publish_timeout_ms",
        "lease_ms",
        "payload_compression",
        "dead_letter_max_age_days",
        "dead_letter_max_messages",
        "tls",
        "tls_ca_file",
        "tls_certificate_file",
        "tls_key_file",
        "tls_server_name",
        "tls_verify",
    ];

    /// Creates settings with only a URL.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }

    /// Overrides settings with the environment variables that start with `prefix`, such as `QUEUE_HOST` for `QUEUE`.
    ///
    /// Ignores empty variables, and those that Kubernetes adds for a service, such as `QUEUE_PORT=tcp://10.0.0.1:6379`.
    /// Logs a warning for an unknown name.
    ///
    /// ```
    /// let settings = windlass::connection::Settings::new("redis://localhost").with_env("QUEUE")?;
    /// # Ok::<(), windlass::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid`, with the name of the variable: for a wrong value, and for an unknown name that is about encryption.
    pub fn with_env(self, prefix: &str) -> Result<Self> {
        self.with_variables(prefix.trim_end_matches('_'), environment())
    }

    fn with_variables(mut self, prefix: &str, all: impl Iterator<Item = (String, String)>) -> Result<Self> {
        // The CLI has further variables with its prefix.
        let is_for_cli = |name: &str| {
            prefix == "WINDLASS"
                && ["ADMIN_", "DASHBOARD_", "READ_ONLY", "REGISTRY_", "TO_"]
                    .iter()
                    .any(|start| name.starts_with(start))
        };
        let is_setting = |(name, value): &(String, String)| !value.is_empty() && !is_for_cli(name);
        for (name, value) in with_prefix(prefix, all).into_iter().filter(is_setting) {
            let variable = format!("{prefix}_{name}");
            let known = self.set(&name.to_lowercase(), &value);
            if !known.map_err(|error| error.with_context("variable", &variable))? {
                // The connection could stay unencrypted.
                if name
                    .split('_')
                    .any(|word| ["TLS", "TSL", "SSL"].iter().any(|start| word.starts_with(start)))
                {
                    let error =
                        Error::new(ErrorKind::Invalid, "read settings").with_context("variable", variable);
                    return Err(error.with_fix("unknown environment variable", Fix::LookUpVariables));
                }
                tracing::warn!(
                    target: "windlass::connection::settings",
                    variable,
                    "ignoring an unknown environment variable; for the valid names, see `windlass --help` or \
                     the API docs of `Settings`"
                );
            }
        }
        Ok(self)
    }

    /// Sets a field from a text. Returns false if the name is unknown.
    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<bool> {
        let invalid = |expected: &str| {
            Error::new(ErrorKind::Invalid, "read settings")
                .with_message(format!("`{name}` must be {expected}"))
        };
        let time = || value.trim().parse().map(Some).map_err(|_| invalid("a whole number of milliseconds"));
        let count = || value.trim().parse().map(Some).map_err(|_| invalid("a whole number up to 4294967295"));
        let (text, file) = (Some(value.to_owned()), Some(PathBuf::from(value)));
        match name {
            "url" => value.clone_into(&mut self.url),
            "host" => self.host = text,
            "port" => {
                self.port = Some(value.trim().parse().map_err(|_| invalid("a number up to 65535"))?);
            }
            "database" => self.database = text,
            "user" => self.user = text,
            "password" => self.password = text,
            "password_file" => self.password_file = file,
            "startup_timeout_ms" => self.startup_timeout_ms = time()?,
            "publish_timeout_ms" => self.publish_timeout_ms = time()?,
            "lease_ms" => self.lease_ms = time()?,
            "payload_compression" => {
                let unknown = || invalid("`gzip`, `deflate`, `zstd`, `lz4` or `none`");
                self.payload_compression = Some(Compression::parse(value).ok_or_else(unknown)?);
            }
            "dead_letter_max_age_days" => self.dead_letter_max_age_days = count()?,
            "dead_letter_max_messages" => self.dead_letter_max_messages = count()?,
            "tls" => match value {
                "true" => drop(self.tls.get_or_insert_default()),
                "false" => self.tls = None,
                _ => return Err(invalid("`true` or `false`")),
            },
            "tls_ca_file" => self.tls.get_or_insert_default().ca_file = file,
            "tls_certificate_file" => self.tls.get_or_insert_default().certificate_file = file,
            "tls_key_file" => self.tls.get_or_insert_default().key_file = file,
            "tls_server_name" => self.tls.get_or_insert_default().server_name = text,
            "tls_verify" => {
                self.tls.get_or_insert_default().verify = Some(match value {
                    "full" => Verify::Full,
                    "ca" => Verify::Ca,
                    "none" => Verify::None,
                    _ => return Err(invalid("`full`, `ca` or `none`")),
                });
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the JSON schema of a document with these fields.
    #[cfg(feature = "schemars")]
    pub fn json_schema() -> serde_json::Value {
        schemars::schema_for!(Self).to_value()
    }
}

/// Hides the URL, the user and the password. Hides the host, too, because a URL can end up there by mistake.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("port", &self.port).field("tls", &self.tls).finish_non_exhaustive()
    }
}

/// Returns all environment variables.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    let text = |value: OsString| value.to_string_lossy().into_owned();
    std::env::vars_os().map(move |(name, value)| (text(name), text(value)))
}

/// Returns the variables that start with `<prefix>_`, without it. They are sorted, so `TLS` comes before its parts.
pub(crate) fn with_prefix(
    prefix: &str,
    all: impl Iterator<Item = (String, String)>,
) -> Vec<(String, String)> {
    let ours = all
        .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.strip_prefix('_')?.to_owned(), value)));
    let is_from_kubernetes = |name: &str, value: &str| {
        name == "PORT" && value.contains("://") || name.starts_with("PORT_") || name.starts_with("SERVICE_")
    };
    let mut ours: Vec<_> = ours.filter(|(name, value)| !is_from_kubernetes(name, value)).collect();
    ours.sort();
    ours
}

/// The algorithm with which a broker [compresses new payloads](crate::guide::reference::connecting#compression).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "lowercase"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Compression {
    /// Publishes each body as it is.
    #[default]
    None,
    /// gzip, which clients in all languages can read. Needs the feature `gzip`.
    Gzip,
    /// deflate with the header of zlib, as in HTTP. Needs the feature `gzip`.
    Deflate,
    /// zstd, which is about as small as gzip, and much faster. Needs the feature `zstd`.
    Zstd,
    /// lz4, in the format of the codec `Lz4`. Needs the feature `lz4`.
    Lz4,
}

impl Compression {
    fn parse(name: &str) -> Option<Self> {
        let all = [Self::None, Self::Gzip, Self::Deflate, Self::Zstd, Self::Lz4];
        all.into_iter().find(|compression| name.trim().eq_ignore_ascii_case(compression.name()))
    }

    /// Returns the value of the setting, which is also the content encoding.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
            Self::Zstd => "zstd",
            Self::Lz4 => "lz4",
        }
    }

    /// Returns an error if the feature of this algorithm is off.
    pub(crate) fn check(self) -> Result<()> {
        let feature = match self {
            Self::Gzip | Self::Deflate if !cfg!(feature = "gzip") => "gzip",
            Self::Zstd if !cfg!(feature = "zstd") => "zstd",
            Self::Lz4 if !cfg!(feature = "lz4") => "lz4",
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Invalid, "open").with_message(format!(
            "this build does not support `payload_compression={}`; enable the `{feature}` feature of \
             windlass",
            self.name()
        )))
    }
}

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

#[cfg(test)]
mod tests {
    use super::{Result, Settings};

    fn read(variables: &[(&str, &str)]) -> Result<Settings> {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        Settings::new("redis://").with_variables("MQ", variables)
    }

    #[test]
    fn variables_set_fields_and_an_error_names_its_variable() {
        let found = read(&[("MQ_HOST", "a"), ("MQ_PORT", "7"), ("MQ_TLS_CA_FILE", "/ca"), ("MQX_USER", "b")]);
        let Settings { host, port, user, tls, .. } = found.unwrap();
        assert_eq!((host.as_deref(), port, user), (Some("a"), Some(7), None));
        assert_eq!(tls.unwrap().ca_file, Some("/ca".into()));
        assert!(read(&[("MQ_PORT", "x")]).unwrap_err().to_string().contains("MQ_PORT"));
        for misspelt in ["MQ_TLS_CA", "MQ_TSL", "MQ_USE_TLS", "MQ_ENABLE_SSL"] {
            assert!(read(&[(misspelt, "true")]).is_err(), "{misspelt}");
        }
    }

    #[test]
    fn a_variable_names_the_compression() {
        assert_eq!(
            read(&[("MQ_PAYLOAD_COMPRESSION", "Zstd")]).unwrap().payload_compression,
            Some(super::Compression::Zstd)
        );
        let error = read(&[("MQ_PAYLOAD_COMPRESSION", "true")]).unwrap_err().to_string();
        assert!(error.contains("MQ_PAYLOAD_COMPRESSION") && error.contains("`gzip`"), "{error}");
    }

    #[test]
    fn empty_variables_and_those_of_other_programs_change_nothing() {
        let others =
            [("MQ_PORT", "tcp://a:1"), ("MQ_SERVICE_HOST", "a"), ("MQ_URL", ""), ("MQ_VERSION", "7")];
        assert_eq!(read(&others).unwrap(), Settings::new("redis://"));
    }

    #[cfg(feature = "schemars")]
    #[test]
    fn each_field_of_the_schema_is_a_variable() {
        let schema = Settings::json_schema();
        let fields = |of: &serde_json::Value| of["properties"].as_object().unwrap().clone().into_iter();
        let of_tls = fields(&schema["$defs"]["Tls"]).map(|(name, _)| format!("tls_{name}"));
        let names: Vec<_> = fields(&schema).map(|(name, _)| name).chain(of_tls).collect();
        assert!(Settings::PARAMETERS.iter().all(|parameter| names.iter().any(|name| name == parameter)));
        for name in names {
            assert!(!matches!(Settings::default().set(&name, "1"), Ok(false)), "{name}");
        }
    }
}
