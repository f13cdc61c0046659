use std::fmt;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use crate::connection::Tls;
use crate::error::{Error, ErrorKind, Result};

/// The settings of a connection to RabbitMQ.
///
/// Read them from a [URI](Self::from_uri), from [environment variables](Self::from_env) or with serde, or set them:
///
/// ```
/// use windlass::rabbitmq::Config;
///
/// let mut config = Config::default();
/// config.hosts = vec!["rabbit-1".to_owned(), "rabbit-2:5673".to_owned()];
/// config.user = "orders".to_owned();
/// assert_eq!(config, Config::from_uri("amqp://orders:guest@rabbit-1,rabbit-2:5673")?);
/// # Ok::<(), windlass::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Config {
    /// The nodes of the broker, such as `rabbit-1` or `rabbit-2:5673`. Default: `localhost`.
    pub hosts: Vec<String>,
    /// The virtual host. Default: `/`.
    pub virtual_host: String,
    /// The user. Default: `guest`, which RabbitMQ accepts only from its own machine.
    pub user: String,
    /// The password. Default: `guest`.
    pub password: String,
    /// Encrypts the connection. Default: no encryption.
    pub tls: Option<Tls>,
    /// The name of the connections in the management UI. Default: `windlass`.
    pub name: String,
    /// The time between two heartbeats. A connection that is silent for twice this time is lost. The broker can shorten
    /// it. Default: 10 s.
    pub heartbeat_seconds: u16,
    /// The time limit for connecting to one host. Default: 5,000 ms.
    pub connect_timeout_ms: u64,
    /// The time limit for the confirmation of a published message. Default: 5,000 ms.
    pub publish_timeout_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            hosts: vec!["localhost".to_owned()],
            virtual_host: "/".to_owned(),
            user: "guest".to_owned(),
            password: "guest".to_owned(),
            tls: None,
            name: "windlass".to_owned(),
            heartbeat_seconds: 10,
            connect_timeout_ms: 5_000,
            publish_timeout_ms: 5_000,
        }
    }
}

impl Config {
    /// Reads a URI such as `amqps://user:password@host-1,host-2:5671/virtual-host`.
    ///
    /// Missing parts have their defaults, but a user without a password has an empty one. Special characters are
    /// percent-encoded: the virtual host `a/b` is `a%2Fb`.
    /// Known parameters are `heartbeat` (seconds), `connection_timeout` (milliseconds), `cacertfile`, `certfile`,
    /// `keyfile` and `server_name_indication`. The last four turn on encryption.
    ///
    /// # Errors
    ///
    /// `Invalid`, with the part that is wrong, and without the password.
    pub fn from_uri(uri: &str) -> Result<Self> {
        let mut config = Self::default();
        let (scheme, rest) = uri.split_once("://").unwrap_or_default();
        config.tls = match scheme {
            "amqp" => None,
            "amqps" => Some(Tls::default()),
            _ => return Err(invalid("the URI must start with `amqp://` or `amqps://`")),
        };
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, virtual_host) = rest.split_once('/').unwrap_or((rest, ""));
        if !authority.contains('@') && (virtual_host.contains('@') || parameters.contains('@')) {
            // Other errors would show a part of the password.
            return Err(invalid("percent-encode `/` and `?` in the login, and `@` after the hosts"));
        }
        if !virtual_host.is_empty() {
            config.virtual_host = decode("the virtual host", virtual_host)?;
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        if !login.is_empty() {
            let (user, password) = login.split_once(':').unwrap_or((login, ""));
            (config.user, config.password) = (decode("the user", user)?, decode("the password", password)?);
        }
        if !hosts.is_empty() {
            config.hosts = hosts.split(',').map(str::to_owned).collect();
        }
        for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let field = match name {
                "heartbeat" => "HEARTBEAT_SECONDS",
                "connection_timeout" => "CONNECT_TIMEOUT_MS",
                "cacertfile" => "TLS_CA_FILE",
                "certfile" => "TLS_CERTIFICATE_FILE",
                "keyfile" => "TLS_KEY_FILE",
                "server_name_indication" => "TLS_SERVER_NAME",
                _ => {
                    return Err(invalid(format!(
                        "the URI has the unknown parameter `{}`",
                        name.escape_debug()
                    )));
                }
            };
            let set = decode(name, value).and_then(|value| config.set(field, &value));
            set.map_err(|error| error.with_context("parameter", name))?;
        }
        config.check()?;
        Ok(config)
    }

    /// Reads the environment variables that start with `prefix`, such as `ORDERS_RABBITMQ_URI` for `ORDERS_RABBITMQ`.
    ///
    /// After `<prefix>_`, the names are `URI`, `HOSTS` (separated by commas), `VIRTUAL_HOST`, `USER`, `PASSWORD`,
    /// `PASSWORD_FILE`, `NAME`, `HEARTBEAT_SECONDS`, `CONNECT_TIMEOUT_MS`, `PUBLISH_TIMEOUT_MS`, `TLS` (`true` or
    /// `false`), `TLS_CA_FILE`, `TLS_CERTIFICATE_FILE`, `TLS_KEY_FILE` and `TLS_SERVER_NAME`. The others override parts
    /// of `URI`, and the last four turn on encryption. Variables that Kubernetes adds for a service named `rabbitmq`,
    /// such as `RABBITMQ_PORT`, are ignored.
    ///
    /// # Errors
    ///
    /// `Invalid`, with the variable. An unknown name with this prefix is an error, too.
    pub fn from_env(prefix: &str) -> Result<Self> {
        let text = |value: std::ffi::OsString| value.to_string_lossy().into_owned();
        Self::from_variables(prefix, std::env::vars_os().map(|(name, value)| (text(name), text(value))))
    }

    fn from_variables(prefix: &str, variables: impl Iterator<Item = (String, String)>) -> Result<Self> {
        let ours = variables.filter_map(|(name, value)| {
            Some((name.strip_prefix(prefix)?.strip_prefix('_')?.to_owned(), value))
        });
        let is_of_kubernetes =
            |name: &str| name == "PORT" || name.starts_with("PORT_") || name.starts_with("SERVICE_");
        let mut ours: Vec<_> = ours.filter(|(name, _)| !is_of_kubernetes(name)).collect();
        ours.sort_by_key(|(name, _)| (name != "URI", name.clone())); // `TLS` comes before its parts
        let mut config = Self::default();
        for (name, value) in ours {
            let set = match &*name {
                "URI" => Self::from_uri(&value).map(|from_uri| config = from_uri),
                _ => config.set(&name, &value),
            };
            set.map_err(|error| error.with_context("variable", format!("{prefix}_{name}")))?;
        }
        config.check()?;
        Ok(config)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let number = || value.parse().map_err(|_| invalid("must be a whole number"));
        let file = || Some(PathBuf::from(value));
        match name {
            "HOSTS" => self.hosts = value.split(',').map(|host| host.trim().to_owned()).collect(),
            "VIRTUAL_HOST" => value.clone_into(&mut self.virtual_host),
            "USER" => value.clone_into(&mut self.user),
            "PASSWORD" => value.clone_into(&mut self.password),
            "PASSWORD_FILE" => {
                let password = std::fs::read_to_string(value);
                let password =
                    password.map_err(|error| invalid("cannot read the file").with_source(error))?;
                self.password = password.trim_end_matches(['\r', '\n']).to_owned();
            }
            "NAME" => value.clone_into(&mut self.name),
            "HEARTBEAT_SECONDS" => {
                self.heartbeat_seconds =
                    value.parse().map_err(|_| invalid("must be a number up to 65535"))?;
            }
            "CONNECT_TIMEOUT_MS" => self.connect_timeout_ms = number()?,
            "PUBLISH_TIMEOUT_MS" => self.publish_timeout_ms = number()?,
            "TLS" => match value {
                "true" => drop(self.tls.get_or_insert_default()),
                "false" => self.tls = None,
                _ => return Err(invalid("must be `true` or `false`")),
            },
            "TLS_CA_FILE" => self.tls.get_or_insert_default().ca_file = file(),
            "TLS_CERTIFICATE_FILE" => self.tls.get_or_insert_default().certificate_file = file(),
            "TLS_KEY_FILE" => self.tls.get_or_insert_default().key_file = file(),
            "TLS_SERVER_NAME" => self.tls.get_or_insert_default().server_name = Some(value.to_owned()),
            _ => return Err(invalid("unknown variable; see `Config::from_env` for the names")),
        }
        Ok(())
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.hosts.is_empty() {
            return Err(invalid("`hosts` is empty; name at least one host"));
        }
        for host in self.hosts() {
            host?;
        }
        for (field, text) in
            [("user", &self.user), ("virtual_host", &self.virtual_host), ("name", &self.name)]
        {
            if !(1..=255).contains(&text.len()) || text.contains('\0') {
                return Err(invalid(format!("`{field}` must have 1 to 255 bytes and no NUL")));
            }
        }
        if self.connect_timeout_ms == 0 || self.publish_timeout_ms == 0 {
            return Err(invalid("`connect_timeout_ms` and `publish_timeout_ms` must be at least 1"));
        }
        Ok(())
    }

    /// Returns the names and ports of the hosts.
    pub(super) fn hosts(&self) -> impl Iterator<Item = Result<(&str, u16)>> {
        let default = if self.tls.is_some() { 5671 } else { 5672 };
        self.hosts.iter().map(move |host| {
            let wrong =
                || invalid(format!("`{}` is not a host; write `name` or `name:port`", host.escape_debug()));
            let (name, port) = match host.rsplit_once(':') {
                // An IPv6 address without brackets has no port.
                Some((name, _)) if name.contains(':') && !name.ends_with(']') => (host.as_str(), default),
                Some((name, port)) => (name, port.parse().map_err(|_| wrong())?),
                None => (host.as_str(), default),
            };
            let name = name.trim_start_matches('[').trim_end_matches(']');
            let strange = |c: char| c.is_whitespace() || c.is_control() || "/@?#%".contains(c);
            if name.is_empty() || name.contains(strange) { Err(wrong()) } else { Ok((name, port)) }
        })
    }

    /// Returns the JSON schema of a document with these fields.
    #[cfg(feature = "schema")]
    pub fn json_schema() -> serde_json::Value {
        schemars::schema_for!(Self).to_value()
    }
}

fn decode(part: &str, text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(Into::into).map_err(|_| invalid(format!("{part} is not valid UTF-8 after percent-decoding")))
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "configure RabbitMQ").with_message(text)
}

/// Hides the user and the password.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("hosts", &self.hosts)
            .field("virtual_host", &self.virtual_host)
            .field("tls", &self.tls)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(uri: &str) -> String {
        Config::from_uri(uri).unwrap_err().to_string()
    }

    #[test]
    fn a_short_uri_has_the_defaults() {
        assert_eq!(Config::from_uri("amqp://localhost/").unwrap(), Config::default());
        assert_eq!(Config::from_uri("amqp://").unwrap(), Config::default());
    }

    #[test]
    fn a_full_uri_is_read() {
        let uri = "amqps://a%40b:p%3A%2F@one,two:99,[::1]:98/x%2Fy?heartbeat=3&cacertfile=/ca.pem";
        let config = Config::from_uri(uri).unwrap();
        assert_eq!((config.user.as_str(), config.password.as_str()), ("a@b", "p:/"));
        assert_eq!((config.virtual_host.as_str(), config.heartbeat_seconds), ("x/y", 3));
        let hosts: Result<Vec<_>> = config.hosts().collect();
        assert_eq!(hosts.unwrap(), [("one", 5671), ("two", 99), ("::1", 98)]);
        assert_eq!(config.tls.unwrap().ca_file.unwrap().to_str(), Some("/ca.pem"));
    }

    #[cfg(feature = "schema")]
    #[test]
    fn a_document_and_its_schema_have_the_same_fields() {
        let document = serde_json::json!({"hosts": ["rabbit-1"], "heartbeat_seconds": 3});
        let schema = Config::json_schema();
        assert!(document.as_object().unwrap().keys().all(|key| schema["properties"].get(key).is_some()));
        let config: Config = serde_json::from_value(document).unwrap();
        assert_eq!((config.hosts, config.heartbeat_seconds), (vec!["rabbit-1".to_owned()], 3));
    }

    #[test]
    fn errors_name_the_part_and_hide_the_password() {
        assert!(error("http://host").contains("amqp://"));
        assert!(error("amqp://user:secret@host:port").contains("`host:port` is not a host"));
        assert!(error("amqp://user:secret@host?frame_max=1").contains("`frame_max`"));
        assert!(error("amqp://host?heartbeat=x").contains("parameter heartbeat"));
        for uri in ["amqp://user:secret@host:port", "amqp://user:secret/1@host", "amqp://user:1?secret@host"]
        {
            assert!(!error(uri).contains("secret"), "{uri}");
        }
        let config = Config::from_uri("amqp://user:secret@host").unwrap();
        assert!(!format!("{config:?}").contains("secret"));
    }

    #[test]
    fn variables_override_the_uri() {
        let read = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            Config::from_variables("MQ", variables)
        };
        let config = read(&[("MQ_USER", "b"), ("MQ_URI", "amqp://a:c@host"), ("OTHER", "x")]).unwrap();
        assert_eq!((config.user.as_str(), config.password.as_str()), ("b", "c"));
        let error = read(&[("MQ_USR", "b")]).unwrap_err().to_string();
        assert!(error.contains("MQ_USR") && error.contains("unknown variable"), "{error}");
        assert!(read(&[("MQ_URI", "host")]).unwrap_err().to_string().contains("MQ_URI"));
        let of_kubernetes =
            ["MQ_PORT", "MQ_PORT_5672_TCP_ADDR", "MQ_SERVICE_HOST"].map(|name| (name, "10.0.0.1"));
        assert_eq!(read(&of_kubernetes).unwrap(), Config::default());
    }
}
