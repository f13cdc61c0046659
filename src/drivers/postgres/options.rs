//! Reads the settings of a connection as libpq does, and refuses those that cannot be kept.

mod client;
mod files;
mod foreign;
mod hosts;
mod parameters;
mod security;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use tokio_postgres::Config;
use tokio_postgres::config::ChannelBinding;

pub(super) use self::client::{APPLICATION_NAME, url_of};
use self::hosts::Host;
pub(super) use self::hosts::is_socket;
#[cfg(unix)]
pub(super) use self::hosts::socket_folder;
use self::parameters::{Parameters, Variables};
use self::security::Security;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::connection::Credentials;
use crate::network::url::{Address, invalid};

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
        let mut config = client::configure(base, &parameters)?;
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
            hosts: hosts::read_hosts(&parameters)?,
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
