//! Collects the parameters of libpq from the URL, the service file and the environment, in this order of precedence.
//!
//! URLs are often written for other clients or by hosting companies, so their parameters are translated or ignored.

use std::collections::HashMap;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::{files, is_socket};
use crate::error::{Error, Escaped, Result};
use crate::network::url::{Url, invalid};

/// The parameters that have an effect, each with its environment variable, if it has one.
const KNOWN: [(&str, &str); 43] = [
    ("application_name", "PGAPPNAME"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("dbname", "PGDATABASE"),
    ("fallback_application_name", ""),
    ("gssencmode", "PGGSSENCMODE"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("keepalives", ""),
    ("keepalives_count", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("min_protocol_version", "PGMINPROTOCOLVERSION"),
    ("oauth_issuer", ""),
    ("options", "PGOPTIONS"),
    ("passfile", "PGPASSFILE"),
    ("password", "PGPASSWORD"),
    ("port", "PGPORT"),
    ("replication", ""),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("requiressl", "PGREQUIRESSL"),
    ("scram_client_key", ""),
    ("service", "PGSERVICE"),
    ("servicefile", "PGSERVICEFILE"),
    ("source_connections", ""),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslaccept", ""),
    ("sslcert", "PGSSLCERT"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslidentity", ""),
    ("sslkey", "PGSSLKEY"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslsni", "PGSSLSNI"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("tcp_user_timeout", ""),
    ("user", "PGUSER"),
];

/// The parameters of other clients that choose neither the server nor the login, and protect nothing.
const IGNORED: [&str; 7] = [
    // libpq. Some only refine a parameter that is refused.
    "authtype client_encoding gssdelegation gsslib krbsrvname max_protocol_version oauth_client_id oauth_client_secret \
     oauth_scope scram_server_key sslcompression sslkeylogfile sslpassword tty",
    // Prisma.
    "connection_limit max_connection_lifetime max_idle_connection_lifetime pgbouncer pool_timeout schema socket_timeout \
     statement_cache_size",
    // JDBC.
    "assumeMinServerVersion autosave binaryTransfer cancelSignalTimeout characterEncoding currentSchema \
     defaultRowFetchSize hostRecheckSeconds loggerFile loggerLevel loginTimeout preferQueryMode prepareThreshold \
     preparedStatementCacheQueries preparedStatementCacheSizeMiB reWriteBatchedInserts stringtype tcpNoDelay useUnicode",
    // pgx, lib/pq, sqlx and golang-migrate.
    "binary_parameters default_query_exec_mode description_cache_capacity pool_health_check_period \
     pool_max_conn_idle_time pool_max_conn_lifetime pool_max_conn_lifetime_jitter pool_max_conns pool_min_conns \
     pool_min_idle_conns prefer_simple_protocol statement_cache_capacity statement_cache_mode x-migrations-table",
    // Rails, Ecto, Doctrine, SQLAlchemy and the clients for Node.js.
    "advisory_locks charset checkout_timeout encoding idle_timeout max max_lifetime pool pool_size prepare \
     prepared_statement_cache_size prepared_statements query_timeout reconnect schema_search_path serverVersion \
     timeout uselibpqcompat",
    // Supabase and Vercel.
    "pool_mode supa workaround",
    // Settings that some clients send to the server.
    "datestyle extra_float_digits idle_in_transaction_session_timeout lock_timeout search_path statement_timeout timezone",
];

/// Returns the value of an environment variable.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Each value has the name of its variable, if it comes from one.
type Values = HashMap<&'static str, (String, Option<&'static str>)>;

/// The values of the parameters. An empty value selects the default, and hides values of lower precedence.
pub(super) struct Parameters {
    values: Values,
    home: Option<PathBuf>,
}

impl Parameters {
    pub(super) fn collect(mut url: Url, variables: Variables<'_>) -> Result<Self> {
        let home = variables(if cfg!(windows) { "APPDATA" } else { "HOME" }).filter(|home| !home.is_empty());
        let mut all = Self { values: HashMap::new(), home: home.map(PathBuf::from) };
        all.add_query(&mut url)?;
        all.add_address(url);
        let found = KNOWN
            .into_iter()
            .filter(|(name, variable)| !variable.is_empty() && !all.values.contains_key(name));
        let mut from_variables = HashMap::new();
        for (name, variable) in found {
            let Some(value) = variables(variable).filter(|value| !value.is_empty()) else { continue };
            if let Some(reason) = all.reason_to_ignore(name, &value) {
                let fix = format!("unset the variable, or add `{name}` to the URL");
                tracing::warn!(
                    target: "windlass::postgres",
                    "ignoring the environment variable `{variable}`, because {reason}; {fix}",
                    variable = Escaped(&variable), reason = Escaped(&reason), fix = Escaped(&fix)
                );
            } else {
                from_variables.insert(name, (value, Some(variable)));
            }
        }
        all.add_service(&from_variables, variables)?;
        // The values from the URL and the service file overwrite those from the environment.
        from_variables.extend(all.values);
        Ok(Self { values: from_variables, ..all })
    }

    /// Keeps a variable that is meant for another program from redirecting, weakening or breaking the URL.
    fn reason_to_ignore(&self, name: &str, value: &str) -> Option<&'static str> {
        let has = |name| self.get(name).is_some();
        let is_complete = (has("host") || has("hostaddr")) && has("user");
        let of_url = is_complete.then_some(
            "the URL already specifies a host and a user, so the variable \
                                            may be meant for another application",
        );
        match name {
            "dbname" | "hostaddr" | "options" | "port" | "service" | "target_session_attrs" => of_url,
            "sslmode" if is_same(value, "disable") || is_same(value, "allow") => {
                of_url.or((has("sslrootcert") || has("sslaccept"))
                    .then_some("the URL asks for certificate verification"))
            }
            "sslrootcert" if value != "system" && !Path::new(value).exists() => {
                Some("it points to a file that does not exist")
            }
            _ => None,
        }
    }

    /// Sets a parameter, unless it has a value.
    fn add(&mut self, name: &'static str, value: String) {
        self.values.entry(name).or_insert((value, None));
    }

    fn add_query(&mut self, url: &mut Url) -> Result<()> {
        let mut options = Vec::new();
        for (name, value) in take(&mut url.parameters) {
            if let Some(option) = server_option(&name, &value) {
                options.push(option);
            } else if let Some((name, value)) = translate(&name, &value) {
                self.add(name, value.to_owned());
            } else if let Some(name) = known(&name) {
                // Several clients repeat these parameters for a list.
                let start = self.get(name).filter(|_| matches!(name, "host" | "hostaddr" | "port"));
                let value = start.map(|start| format!("{start},{value}")).unwrap_or(value);
                self.values.insert(name, (value, None));
            } else if !is_ignored(&name, &value) {
                url.parameters.push((name, value));
            }
        }
        if !options.is_empty() {
            let all: Vec<_> = self.get("options").map(String::from).into_iter().chain(options).collect();
            self.values.insert("options", (all.join(" "), None));
        }
        url.refuse_unknown("docs/reference/postgres.md")
    }

    fn add_address(&mut self, url: Url) {
        let hosts = url.hosts.into_iter();
        let (names, ports): (Vec<_>, Vec<_>) =
            hosts.map(|host| (host.name, host.port.map(|port| port.to_string()).unwrap_or_default())).unzip();
        self.join_hosts(&names, &ports);
        let parts = [
            ("host", names.join(",")),
            ("port", ports.join(",")),
            ("dbname", url.path),
            ("user", url.user.unwrap_or_default()),
            ("password", url.password.unwrap_or_default()),
        ];
        for (name, value) in parts.into_iter().filter(|(_, value)| !value.is_empty()) {
            self.add(name, value);
        }
        if url.binary_password.is_some() {
            self.add("password", String::new()); // hides `PGPASSWORD`
        }
    }

    /// Puts the hosts of the address before those of `host`, if the lists of ports and IP addresses fit the result.
    ///
    /// Beside a socket, the address is only a placeholder, because many URL parsers demand a host.
    fn join_hosts(&mut self, names: &[String], ports: &[String]) {
        let [added, added_ports, ips] = ["host", "port", "hostaddr"].map(|name| self.list(name));
        let ports_fit = added_ports.len() == added.len() || added_ports.is_empty() && names.len() == 1;
        let ips_fit = ips.is_empty() || ips.len() == names.len() + added.len();
        let is_placeholder = names.iter().all(String::is_empty) || added.into_iter().any(is_socket);
        if is_placeholder || !ports_fit || !ips_fit {
            return;
        }
        for (name, start) in [("host", names), ("port", ports)] {
            if let Some(rest) = self.get(name) {
                self.values.insert(name, (format!("{},{rest}", start.join(",")), None));
            }
        }
    }

    fn add_service(&mut self, from_variables: &Values, variables: Variables<'_>) -> Result<()> {
        let get =
            |name| self.get(name).or(from_variables.get(name).map(|(value, _)| &**value)).map(String::from);
        let Some(service) = get("service") else { return Ok(()) };
        let own = get("servicefile").map(PathBuf::from);
        let own = own.or_else(|| self.at_home(".pg_service.conf").filter(|file| file.exists()));
        let folder = variables("PGSYSCONFDIR").unwrap_or_else(|| "/etc/postgresql-common".into());
        let shared = Some(PathBuf::from(folder).join("pg_service.conf")).filter(|file| file.exists());
        for (line, text) in files::service(&service, own.into_iter().chain(shared))? {
            let (name, value) = text.split_once('=').unwrap_or_default();
            match known(name.trim()) {
                Some(name) => self.add(name, value.trim().to_owned()),
                None if is_ignored(name.trim(), value) => {}
                None => {
                    let fix = "write `name=value`, where the name is a libpq parameter";
                    return Err(invalid(format!("line {line} of the service file is invalid; {fix}")));
                }
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|(value, _)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// Returns true if the URL or its service sets a parameter.
    pub(super) fn is_explicit(&self, name: &str) -> bool {
        matches!(self.values.get(name), Some((_, None)))
    }

    /// Returns the items of a value with commas.
    pub(super) fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).into_iter().flat_map(|list| list.split(',')).map(str::trim).collect()
    }

    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let number = self.get(name).map(|value| value.trim().parse()).transpose();
        number.map_err(|_| self.refuse(name, &format!("`{name}` must be a whole number")))
    }

    /// Returns the meaning of a value that must be one of `choices`.
    pub(super) fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(value) = self.get(name) else { return Ok(None) };
        let found = choices.iter().find(|(word, _)| is_same(word, value));
        found.map(|(_, meaning)| Some(*meaning)).ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
            self.refuse(name, &format!("`{name}` must be one of {}", words.join(", ")))
        })
    }

    /// Returns the default place of a file, from its path in a home folder on Unix.
    pub(super) fn at_home(&self, path: &str) -> Option<PathBuf> {
        let home = self.home.as_ref()?;
        Some(match path {
            _ if !cfg!(windows) => home.join(path),
            ".pgpass" => home.join("postgresql/pgpass.conf"),
            _ => home.join("postgresql").join(path.trim_start_matches(".postgresql/")),
        })
    }

    /// Returns an error about a parameter, with the environment variable that has set it, if any.
    pub(super) fn refuse(&self, name: &str, text: &str) -> Error {
        match self.values.get(name) {
            Some((_, Some(variable))) => invalid(text).with_context("variable", *variable),
            _ => invalid(text),
        }
    }
}

fn known(name: &str) -> Option<&'static str> {
    KNOWN.into_iter().map(|(known, _)| known).find(|known| is_same(known, name))
}

/// Removes the differences between `application_name`, `application-name` and `ApplicationName`.
fn normalize(word: &str) -> String {
    word.replace(['_', '-'], "").to_ascii_lowercase()
}

fn is_same(first: &str, second: &str) -> bool {
    normalize(first) == normalize(second)
}

fn is_ignored(name: &str, value: &str) -> bool {
    match (&*normalize(name), &*normalize(value)) {
        ("ssl", "false" | "0") => true,
        ("sslfactory", "org.postgresql.ssl.libpqfactory") => true,
        _ => IGNORED.iter().flat_map(|names| names.split(' ')).any(|ignored| is_same(ignored, name)),
    }
}

/// Converts `options[name]=value`, as sqlx writes it, to a part of `options`.
fn server_option(name: &str, value: &str) -> Option<String> {
    let name = name.strip_prefix("options[")?.strip_suffix(']').filter(|name| !name.is_empty())?;
    let mut option = "-c ".to_owned();
    for c in format!("{name}={value}").chars() {
        // The server splits the options at white space.
        if c == '\\' || c.is_whitespace() {
            option.push('\\');
        }
        option.push(c);
    }
    Some(option)
}

/// Returns the usual name and value of a parameter that has another form.
fn translate<'a>(name: &str, value: &'a str) -> Option<(&'static str, &'a str)> {
    Some(match (&*normalize(name), &*normalize(value)) {
        ("database", _) => ("dbname", value),
        ("username", _) => ("user", value),
        ("keepalivesretries", _) => ("keepalives_count", value),
        ("tcpkeepalive", "true") => ("keepalives", "1"),
        ("tcpkeepalive", "false") => ("keepalives", "0"),
        ("loadbalancehosts", "true") => ("load_balance_hosts", "random"),
        ("loadbalancehosts", "false") => ("load_balance_hosts", "disable"),
        ("targetservertype", "secondary" | "slave") => ("target_session_attrs", "standby"),
        ("targetservertype", _) => ("target_session_attrs", "primary"),
        ("sslca", _) => ("sslrootcert", value),
        ("ssl", "false" | "0") => return None,
        ("ssl", "" | "true" | "1") | ("requiressl", "1") => ("sslmode", "require"),
        ("ssl", _) => ("sslmode", value),
        ("sslfactory", "org.postgresql.ssl.defaultjavasslfactory") => ("sslaccept", "strict"),
        ("sslfactory", "org.postgresql.ssl.nonvalidatingfactory") => ("sslaccept", "accept_invalid_certs"),
        _ => return None,
    })
}
