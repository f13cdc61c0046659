//! Converts between the parameters and the configuration of tokio-postgres.

use std::time::Duration;

use tokio_postgres::Config;
use tokio_postgres::config::{
    self, ChannelBinding, LoadBalanceHosts, SslMode, SslNegotiation, TargetSessionAttrs,
};

use super::hosts::is_random;
use super::parameters::Parameters;
use crate::error::Result;
use crate::network::KEEPALIVE;
use crate::network::url::{self, Url};

pub(crate) const APPLICATION_NAME: &str = "windlass";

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

/// Returns the parts of a configuration that [`configure`] leaves out.
pub(crate) fn url_of(config: &Config) -> Url {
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
pub(super) fn configure(base: &Config, parameters: &Parameters) -> Result<Config> {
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
