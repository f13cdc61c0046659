//! The settings of a connection, and how they are read from a URI and from environment variables.

use std::fmt;
use std::time::Duration;

use crate::drivers::rabbitmq::rules::url::Parameters;
use crate::drivers::shared::connecting::endpoint::{Endpoint, read_password};
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::{Compression, Credentials, Settings, Tls, environment, with_prefix};
use crate::network::url::{Address, Host};

/// The settings of a connection to RabbitMQ.
///
/// Prefer [`Settings`](crate::connection::Settings) with a [`Connector`](crate::Connector), which work for every broker.
///
/// Read these settings from a [URI](Self::from_uri), from [environment variables](Self::from_env) or with serde, or set them:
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
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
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
    /// The limit for the channels of one connection. Further channels use another one. Default: that of the broker.
    pub channel_max: Option<u16>,
    /// True if the client certificate is the login, with the mechanism `EXTERNAL`. Default: false.
    pub certificate_login: bool,
    #[serde(skip)]
    startup_timeout: Option<Duration>,
    #[serde(skip)]
    compression: Compression,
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
            channel_max: None,
            certificate_login: false,
            startup_timeout: None,
            compression: Compression::None,
        }
    }
}

impl Config {
    /// Reads a URI such as `amqps://user:password@host-1,host-2:5671/virtual-host`.
    ///
    /// Missing parts have their defaults, but a user without a password has an empty one. Special characters are
    /// percent-encoded: the virtual host `a/b` is `a%2Fb`.
    ///
    /// These parameters work besides those of [`Settings`], also for `amqp10://`:
    ///
    /// | parameter | meaning |
    /// |---|---|
    /// | `heartbeat` | the time between two heartbeats, in seconds |
    /// | `connection_timeout` | the time limit for connecting to one host, in milliseconds |
    /// | `channel_max`, `connection_name` | the limit for the channels of a connection, and its name |
    /// | `cacertfile`, `certfile`, `keyfile`, `server_name_indication` | the fields of [`Tls`]; each turns on encryption |
    /// | `verify` | `verify_peer` turns on encryption; `verify_none` accepts any certificate |
    /// | `auth_mechanism` | `external` logs in with the client certificate; `plain` and `amqplain` use `PLAIN` |
    /// | `frame_max`, `depth`, `fail_if_no_peer_cert`, `locale`, and the retries and time limits of pika | ignored |
    ///
    /// # Errors
    ///
    /// `Invalid`, with the part that is wrong, and without the password.
    pub fn from_uri(uri: &str) -> Result<Self> {
        let mut endpoint = Endpoint::new(Settings::new(uri))?;
        endpoint.retention.check_broker(Some("rabbitmq"))?;
        let config = Self::from_endpoint(&mut endpoint)?;
        let of_file = endpoint.password_file.as_deref().map(read_password).transpose()?;
        let config = config
            .with_login(Credentials { user: endpoint.url.user, password: of_file.or(endpoint.url.password) });
        config.check()?;
        Ok(config)
    }

    /// Reads everything except the login.
    pub(in crate::drivers::rabbitmq) fn from_endpoint(endpoint: &mut Endpoint) -> Result<Self> {
        if !matches!(&*endpoint.url.scheme, "amqp" | "amqps") {
            return Err(invalid("the URI must start with `amqp://` or `amqps://`"));
        }
        let (parameters, default) = (Parameters::take(endpoint)?, Self::default());
        let url = &endpoint.url;
        let text =
            |host: &Host| host.port.map_or_else(|| host.name.clone(), |port| host.address(port).to_string());
        Ok(Self {
            hosts: if url.hosts.is_empty() { default.hosts } else { url.hosts.iter().map(text).collect() },
            virtual_host: if url.path.is_empty() { default.virtual_host } else { url.path.clone() },
            tls: endpoint.tls.clone(),
            name: parameters.name.unwrap_or(default.name),
            heartbeat_seconds: parameters.heartbeat_seconds.unwrap_or(default.heartbeat_seconds),
            connect_timeout_ms: parameters.connect_timeout_ms.unwrap_or(default.connect_timeout_ms),
            publish_timeout_ms: endpoint
                .publish_timeout
                .map_or(default.publish_timeout_ms, |limit| limit.as_millis() as u64),
            channel_max: parameters.channel_max,
            certificate_login: parameters.certificate_login,
            startup_timeout: endpoint.startup_timeout,
            compression: endpoint.compression,
            ..default
        })
    }

    /// Returns the settings that apply to the broker as a whole, and not to each connection.
    pub(in crate::drivers::rabbitmq) fn endpoint(&self) -> Endpoint {
        Endpoint {
            startup_timeout: self.startup_timeout,
            compression: self.compression,
            ..Endpoint::default()
        }
    }

    pub(in crate::drivers::rabbitmq) fn with_login(self, login: Credentials) -> Self {
        match login {
            Credentials { user: None, password: None } => self,
            Credentials { user, password } => {
                Self { user: user.unwrap_or(self.user), password: password.unwrap_or_default(), ..self }
            }
        }
    }

    /// Reads the environment variables that start with `prefix`, such as `ORDERS_RABBITMQ_URI` for `ORDERS_RABBITMQ`.
    ///
    /// After `<prefix>_`, the names are `URI`, `HOST` or `HOSTS` (separated by commas), `PORT` (for hosts without one),
    /// `VIRTUAL_HOST`, `USER`, `PASSWORD`, `PASSWORD_FILE`, `NAME`, `HEARTBEAT_SECONDS`, `CONNECT_TIMEOUT_MS`,
    /// `PUBLISH_TIMEOUT_MS` and `TLS` (`true` or `false`). `TLS_CA_FILE` and so on set the fields of [`Tls`], and turn
    /// on encryption. The others override parts of `URI`. Variables that Kubernetes adds for a service named
    /// `rabbitmq`, such as `RABBITMQ_PORT=tcp://10.0.0.1:5672`, are ignored.
    ///
    /// # Errors
    ///
    /// `Invalid`, with the variable. An unknown name with this prefix is an error, too.
    pub fn from_env(prefix: &str) -> Result<Self> {
        Self::from_variables(prefix, environment())
    }

    fn from_variables(prefix: &str, variables: impl Iterator<Item = (String, String)>) -> Result<Self> {
        let mut ours = with_prefix(prefix, variables);
        // `URI` replaces the whole configuration, so it goes first. The others stay sorted by name, which puts `PORT`
        // after the `HOST` or `HOSTS` to which it applies.
        ours.sort_by_key(|(name, _)| name != "URI");
        let mut config = Self::default();
        for (name, value) in ours {
            let set = match &*name {
                "URI" => Self::from_uri(&value).map(|from_uri| config = from_uri),
                name => config.set(name, &value),
            };
            set.map_err(|error| error.with_context("variable", format!("{prefix}_{name}")))?;
        }
        config.check()?;
        Ok(config)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<()> {
        let number = || value.parse().map_err(|_| invalid("the value must be a whole number"));
        match name {
            "HOST" | "HOSTS" => self.hosts = value.split(',').map(|host| host.trim().to_owned()).collect(),
            // A value that is not a port number belongs to another program, and is ignored.
            "PORT" => {
                if let Ok(port) = value.parse() {
                    self.hosts = self.addresses(port)?.iter().map(Address::to_string).collect();
                }
            }
            "VIRTUAL_HOST" => value.clone_into(&mut self.virtual_host),
            "USER" => value.clone_into(&mut self.user),
            "PASSWORD" => value.clone_into(&mut self.password),
            "PASSWORD_FILE" => self.password = read_password(value.as_ref())?,
            "NAME" => value.clone_into(&mut self.name),
            "HEARTBEAT_SECONDS" => {
                self.heartbeat_seconds =
                    value.parse().map_err(|_| invalid("the value must be a number up to 65535"))?;
            }
            "CONNECT_TIMEOUT_MS" => self.connect_timeout_ms = number()?,
            "PUBLISH_TIMEOUT_MS" => self.publish_timeout_ms = number()?,
            _ => {
                let mut shared = Settings { tls: self.tls.take(), ..Settings::default() };
                if !name.starts_with("TLS") || !shared.set(&name.to_lowercase(), value)? {
                    return Err(invalid(
                        "unknown environment variable; for the valid names, see the API docs of \
                         `rabbitmq::Config::from_env`",
                    ));
                }
                self.tls = shared.tls;
            }
        }
        Ok(())
    }

    pub(in crate::drivers::rabbitmq) fn check(&self) -> Result<()> {
        if self.hosts.is_empty() {
            return Err(invalid("`hosts` is empty; list at least one host"));
        }
        self.hosts()?;
        for (field, text) in
            [("user", &self.user), ("virtual_host", &self.virtual_host), ("name", &self.name)]
        {
            if !(1..=255).contains(&text.len()) || text.contains('\0') {
                return Err(invalid(format!(
                    "`{field}` must be 1 to 255 bytes long, without NUL characters"
                )));
            }
        }
        if self.connect_timeout_ms == 0 || self.publish_timeout_ms == 0 {
            return Err(invalid("`connect_timeout_ms` and `publish_timeout_ms` must be at least 1"));
        }
        Ok(())
    }

    /// Returns the names and ports of the hosts.
    pub(super) fn hosts(&self) -> Result<Vec<Address>> {
        self.addresses(if self.tls.is_some() { 5671 } else { 5672 })
    }

    fn addresses(&self, default_port: u16) -> Result<Vec<Address>> {
        let address = |host: &String| match &**host {
            "" => Err(invalid("a host name is empty; use `host` or `host:port`")),
            host => Ok(Host::parse(host)?.address(default_port)),
        };
        self.hosts.iter().map(address).collect()
    }

    /// Returns the JSON schema of a document with these fields.
    #[cfg(feature = "schemars")]
    pub fn json_schema() -> serde_json::Value {
        schemars::schema_for!(Self).to_value()
    }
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
        let hosts: Vec<_> = config.hosts().unwrap().iter().map(Address::to_string).collect();
        assert_eq!(hosts, ["one:5671", "two:99", "[::1]:98"]);
        assert_eq!(config.tls.unwrap().ca_file.unwrap().to_str(), Some("/ca.pem"));
    }

    #[cfg(feature = "schemars")]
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
        assert!(error("amqp://user:secret@host:port").contains("the host is invalid"));
        assert!(error("amqp://user:secret@host?hartbeat=1").contains("`hartbeat`"));
        assert!(error("amqp://host?heartbeat=x").contains("`heartbeat` must be"));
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
        assert!(error.contains("MQ_USR") && error.contains("unknown environment variable"), "{error}");
        assert!(read(&[("MQ_URI", "host")]).unwrap_err().to_string().contains("MQ_URI"));
        assert_eq!(read(&[("MQ_PORT", "7"), ("MQ_HOST", "a,b:8")]).unwrap().hosts, ["a:7", "b:8"]);
        let named = read(&[("MQ_VIRTUAL_HOST", "shop"), ("MQ_NAME", "billing")]).unwrap();
        assert_eq!((named.virtual_host.as_str(), named.name.as_str()), ("shop", "billing"));
        let of_kubernetes =
            ["MQ_PORT", "MQ_PORT_5672_TCP_ADDR", "MQ_SERVICE_HOST"].map(|name| (name, "10.0.0.1"));
        assert_eq!(read(&of_kubernetes).unwrap(), Config::default());
    }
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    let config = Config::default();
    assert_row(&["RabbitMQ", &time(Duration::from_millis(config.publish_timeout_ms)), "none"]);
    assert_row(&["RabbitMQ", "`heartbeat`", &time(Duration::from_secs(config.heartbeat_seconds.into()))]);
    assert_row(&[
        "RabbitMQ",
        "`connection_timeout`",
        &time(Duration::from_millis(config.connect_timeout_ms)),
    ]);
}
