//! Reads the settings of a connection as libpq does, and refuses those that cannot be kept.
//!
//! `parameters` collects the values from the URL, the service file and the environment. This file turns them into the
//! list of hosts and the [`Config`] of tokio-postgres, and `security` into the TLS settings. `files` parses the files
//! of libpq.

mod files;
mod parameters;
mod security;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{
    self, ChannelBinding, LoadBalanceHosts, SslMode, SslNegotiation, TargetSessionAttrs,
};

use self::parameters::{Parameters, Variables};
use self::security::Security;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::KEEPALIVE;
use crate::network::connection::Credentials;
use crate::network::url::{self, Address, Url, invalid};

/// The parameters for features that tokio-postgres lacks, each with its harmless values and its fix.
const UNSUPPORTED: [(&str, &[&str], &str); 7] = [
    ("gssencmode", &["disable", "allow", "prefer"], "encrypt with `sslmode=verify-full`"),
    ("min_protocol_version", &["3.0"], "make sure that the server accepts protocol version 3.0"),
    ("oauth_issuer", &[], "log in with a password or a client certificate"),
    (
        "replication",
        &["0", "false", "no", "off"],
        "use an ordinary connection instead of a replication \
                                                   connection",
    ),
    ("scram_client_key", &[], "log in with a password"),
    (
        "sslcertmode",
        &["disable", "allow"],
        "require the client certificate in the server's `pg_hba.conf` \
                                            instead",
    ),
    ("sslidentity", &[], "set `sslcert` and `sslkey` to files in PEM format"),
];

/// The default number of connections that the sources of a broker share.
const SOURCE_CONNECTIONS: usize = 4;

const PORT: u16 = 5432;

/// The folders of the default socket. libpq has one of them, depending on its build.
const SOCKET_FOLDERS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

pub(super) const APPLICATION_NAME: &str = "windlass";

const BINDINGS: [(&str, ChannelBinding); 3] = [
    ("disable", ChannelBinding::Disable),
    ("prefer", ChannelBinding::Prefer),
    ("require", ChannelBinding::Require),
];

const NEGOTIATIONS: [(&str, SslNegotiation); 2] =
    [("postgres", SslNegotiation::Postgres), ("direct", SslNegotiation::Direct)];

/// A queue needs writes, so each value that allows a primary selects one.
const TARGETS: [(&str, TargetSessionAttrs); 6] = [
    ("any", TargetSessionAttrs::ReadWrite),
    ("read-write", TargetSessionAttrs::ReadWrite),
    ("primary", TargetSessionAttrs::ReadWrite),
    ("prefer-standby", TargetSessionAttrs::ReadWrite),
    ("read-only", TargetSessionAttrs::ReadOnly),
    ("standby", TargetSessionAttrs::ReadOnly),
];

/// The settings of all connections of a broker.
pub(super) struct Options {
    /// Its URL has the user and the password from any of the sources.
    pub(super) endpoint: Endpoint,
    pub(super) security: Security,
    /// The part of the configuration that is the same for each connect.
    pub(super) config: Config,
    /// The largest number of connections that the sources share.
    pub(super) source_connections: usize,
    hosts: Vec<Host>,
    passfile: Option<PathBuf>,
}

impl Options {
    /// Reads the settings. `base` has the defaults.
    pub(super) fn read(mut endpoint: Endpoint, base: &Config, variables: Variables<'_>) -> Result<Self> {
        let parameters = Parameters::collect(endpoint.url.clone(), variables)?;
        endpoint.url.user = parameters.get("user").map(Into::into);
        endpoint.url.password = parameters.get("password").map(Into::into);
        let mut config = configure(base, &parameters)?;
        if let Some(password) = &endpoint.url.binary_password {
            config.password(password);
        }
        let passfile = parameters.get("passfile").map(Into::into).or_else(|| parameters.at_home(".pgpass"));
        let source_connections = parameters.number("source_connections")?.unwrap_or(SOURCE_CONNECTIONS);
        if source_connections == 0 {
            return Err(parameters.refuse("source_connections", "`source_connections` must be at least 1"));
        }
        let options = Self {
            source_connections,
            security: Security::read(&parameters, endpoint.tls.clone())?,
            hosts: read_hosts(&parameters)?,
            passfile: passfile.filter(|_| config.get_password().is_none()),
            config,
            endpoint,
        };
        options.refuse_unsupported(&parameters)?;
        Ok(options)
    }

    /// Returns true if the program has chosen the durability of its commits, in the parameter `options`.
    pub(super) fn sets_synchronous_commit(&self) -> bool {
        let options = self.config.get_options().unwrap_or_default();
        options.to_ascii_lowercase().replace('-', "_").contains("synchronous_commit=")
    }

    fn refuse_unsupported(&self, parameters: &Parameters) -> Result<()> {
        let refuse = |name, fix| {
            Err(parameters.refuse(name, &format!("`{name}` is not supported; remove it, and {fix}")))
        };
        for (name, harmless, fix) in UNSUPPORTED {
            if parameters.get(name).is_some_and(|value| !harmless.contains(&value)) {
                return refuse(name, fix);
            }
        }
        if parameters.get("requirepeer").is_some()
            && self.hosts.iter().any(|host| is_socket(&host.address.name))
        {
            return refuse("requirepeer", "keep the socket in a directory that only the server can write to");
        }
        // Channel binding rules out each method except SCRAM.
        let methods = parameters.list("require_auth");
        let forbids_another = |method: &&str| method.starts_with('!') && *method != "!scram-sha-256";
        let allows_scram = methods.contains(&"scram-sha-256") || methods.iter().all(forbids_another);
        if methods.is_empty() || allows_scram && self.config.get_channel_binding() == ChannelBinding::Require
        {
            return Ok(());
        }
        refuse("require_auth", "enforce SCRAM with `channel_binding=require`")
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.hosts.iter().map(|host| host.address.clone()).collect()
    }

    fn name_of<'a>(&'a self, address: &'a Address) -> &'a str {
        self.hosts.iter().find(|host| host.address == *address).map_or(&address.name, |host| &host.name)
    }

    /// Returns the name that the certificate of a host must have.
    pub(super) fn server_name<'a>(&'a self, address: &'a Address) -> &'a str {
        self.security.server_name().unwrap_or(self.name_of(address))
    }

    /// Returns the configuration for one connect. Without a password, reads the password file.
    pub(super) fn config_for(&self, address: &Address, login: &Credentials) -> Result<Config> {
        let user = login.user.clone().or_else(|| whoami::username().ok());
        let user =
            user.ok_or_else(|| invalid("the user name is missing; add it to the URL, or set `PGUSER`"))?;
        let mut config = self.config.clone();
        let password = login.password.clone().or_else(|| {
            let (port, database) = (address.port.to_string(), config.get_dbname().unwrap_or(&user));
            files::password(self.passfile.as_ref()?, [self.name_of(address), &port, database, &user])
        });
        if let Some(password) = password {
            config.password(password);
        }
        config.user(user).port(address.port);
        #[cfg(unix)]
        if let Some(folder) = socket_folder(&address.name) {
            config.host_path(folder);
            return Ok(config);
        }
        config.host(&address.name);
        Ok(config)
    }
}

struct Host {
    address: Address,
    /// The name in the certificate and in the password file.
    name: String,
}

/// Returns true for the folder of a Unix socket, and for an abstract socket.
pub(super) fn is_socket(host: &str) -> bool {
    host.starts_with(['/', '@'])
}

/// Returns the folder of a socket in the form of the system.
#[cfg(unix)]
pub(super) fn socket_folder(host: &str) -> Option<String> {
    is_socket(host)
        .then(|| host.strip_prefix('@').map_or_else(|| host.to_owned(), |name| format!("\0{name}")))
}

/// Returns the hosts in the order in which they are tried.
fn read_hosts(parameters: &Parameters) -> Result<Vec<Host>> {
    let [names, ips, ports] = ["host", "hostaddr", "port"].map(|name| parameters.list(name));
    let count = names.len().max(ips.len()).max(1);
    if !names.is_empty() && !ips.is_empty() && names.len() != ips.len() {
        return Err(parameters.refuse("hostaddr", "`hostaddr` must have one address for each host"));
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(
            parameters.refuse("port", "`port` must have either a single port or one port for each host")
        );
    }
    let items =
        |index| [&names, &ips, &ports].map(|list| *list.get::<usize>(index).or(list.first()).unwrap_or(&""));
    let mut hosts =
        (0..count).map(|index| parse_host(parameters, items(index))).collect::<Result<Vec<_>>>()?;
    if is_random(parameters)? {
        fastrand::shuffle(&mut hosts);
    }
    Ok(hosts)
}

fn is_random(parameters: &Parameters) -> Result<bool> {
    Ok(parameters.choice("load_balance_hosts", &[("random", true), ("disable", false)])?.unwrap_or(true))
}

fn parse_host(parameters: &Parameters, [name, ip, port]: [&str; 3]) -> Result<Host> {
    let port = match port {
        "" => PORT,
        _ => port.parse().map_err(|_| parameters.refuse("port", "`port` must be a number up to 65535"))?,
    };
    if !ip.is_empty() && ip.parse::<IpAddr>().is_err() {
        return Err(parameters.refuse("hostaddr", "`hostaddr` must be an IP address"));
    }
    let Address { name, port } = match (name, ip) {
        ("", "") => Address { name: default_host(port).to_owned(), port },
        ("", _) => Address { name: ip.to_owned(), port },
        _ if is_socket(name) => Address { name: name.to_owned(), port },
        _ => url::Host::parse(name)?.address(port),
    };
    let address = Address { name: if ip.is_empty() { name.clone() } else { ip.to_owned() }, port };
    Ok(Host { address, name: if SOCKET_FOLDERS.contains(&&*name) { "localhost".into() } else { name } })
}

/// Returns the default host.
fn default_host(port: u16) -> &'static str {
    let has_socket = |folder: &&str| Path::new(&format!("{folder}/.s.PGSQL.{port}")).exists();
    SOCKET_FOLDERS.into_iter().find(has_socket).unwrap_or("localhost")
}

/// Returns the parts of a configuration that [`configure`] leaves out.
pub(super) fn url_of(config: &Config) -> Url {
    let name = |host: &config::Host| match host {
        config::Host::Tcp(name) => name.clone(),
        #[cfg(unix)]
        config::Host::Unix(folder) => match folder.to_string_lossy().strip_prefix('\0') {
            Some(name) => format!("@{name}"),
            None => std::path::absolute(folder).as_ref().unwrap_or(folder).display().to_string(),
        },
    };
    let mode = match config.get_ssl_mode() {
        SslMode::Prefer => None,
        SslMode::Disable => Some("disable"),
        _ => Some("require"),
    };
    let mut url = Url::default();
    url.user = config.get_user().map(Into::into);
    url.hosts = config.get_hosts().iter().map(|host| url::Host { name: name(host), port: None }).collect();
    url.parameters.extend(config.get_hostaddrs().iter().map(|ip| ("hostaddr".into(), ip.to_string())));
    url.parameters.extend(config.get_ports().iter().map(|port| ("port".into(), port.to_string())));
    url.parameters.extend(mode.map(|mode| ("sslmode".into(), mode.into())));
    url
}

/// Returns `base` with the parameters, and without its hosts, its user and its `sslmode`.
fn configure(base: &Config, parameters: &Parameters) -> Result<Config> {
    let mut config = configure_socket(base, parameters)?;
    let name = parameters.get("application_name").or(base.get_application_name());
    let target = match base.get_target_session_attrs() {
        TargetSessionAttrs::Any => TargetSessionAttrs::ReadWrite,
        target => target,
    };
    config
        .application_name(name.or(parameters.get("fallback_application_name")).unwrap_or(APPLICATION_NAME))
        .target_session_attrs(parameters.choice("target_session_attrs", &TARGETS)?.unwrap_or(target))
        .channel_binding(
            parameters.choice("channel_binding", &BINDINGS)?.unwrap_or(base.get_channel_binding()),
        )
        .ssl_negotiation(
            parameters.choice("sslnegotiation", &NEGOTIATIONS)?.unwrap_or(base.get_ssl_negotiation()),
        );
    if let Some(database) = parameters.get("dbname").or(base.get_dbname()) {
        config.dbname(database);
    }
    if let Some(options) = parameters.get("options").or(base.get_options()) {
        config.options(options);
    }
    if let Some(password) = base.get_password() {
        config.password(password);
    }
    Ok(config)
}

fn configure_socket(base: &Config, parameters: &Parameters) -> Result<Config> {
    // Zero and negative numbers select the default.
    let positive = |name| -> Result<_> {
        Ok(parameters.number::<i32>(name)?.filter(|number| *number > 0).map(i32::unsigned_abs))
    };
    let seconds = |name| positive(name).map(|number| number.map(|number| Duration::from_secs(number.into())));
    let timeout = seconds("connect_timeout")?.or(base.get_connect_timeout().copied());
    let mut config = Config::new();
    // A configuration does not show whether its default of two hours was chosen.
    let idle = Some(base.get_keepalives_idle()).filter(|idle| *idle != config.get_keepalives_idle());
    config
        .connect_timeout(timeout.unwrap_or(Duration::from_secs(2)))
        .keepalives(parameters.number::<i64>("keepalives")?.map_or(base.get_keepalives(), |on| on != 0))
        .keepalives_idle(seconds("keepalives_idle")?.or(idle).unwrap_or(KEEPALIVE));
    if let Some(interval) = seconds("keepalives_interval")?.or(base.get_keepalives_interval()) {
        config.keepalives_interval(interval);
    }
    if let Some(count) = positive("keepalives_count")?.or(base.get_keepalives_retries()) {
        config.keepalives_retries(count);
    }
    let timeout = positive("tcp_user_timeout")?.map(|number| Duration::from_millis(number.into()));
    if let Some(timeout) = timeout.or(base.get_tcp_user_timeout().copied()) {
        config.tcp_user_timeout(timeout);
    }
    if is_random(parameters)? {
        // This applies to the addresses of one name.
        config.load_balance_hosts(LoadBalanceHosts::Random);
    }
    Ok(config)
}
