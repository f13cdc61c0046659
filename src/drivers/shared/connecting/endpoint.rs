//! Combines a URL, the other settings and the functions of the user for a driver.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::clock::{SystemClock, within};
use crate::drivers::shared::retention::Retention;
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::{Compression, ConnectionEvent, Credentials, Settings, Tls};
use crate::network::small_file;
use crate::network::url::{Host, Url, invalid};

/// The timeout for the credentials function.
const CREDENTIALS_LIMIT: Duration = Duration::from_secs(10);

pub(crate) type GetCredentials = Arc<dyn Fn() -> BoxFuture<'static, Result<Credentials>> + Send + Sync>;
pub(crate) type OnEvent = Arc<dyn Fn(ConnectionEvent) + Send + Sync>;

/// The default timeout for the first connection. It is long, because services often start with their broker.
pub(crate) const STARTUP_LIMIT: Duration = Duration::from_secs(30);

/// What a SQL driver does when it connects, and finds an old schema.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum OldSchema {
    /// Migrates it where that is possible and quick, and otherwise does the same as `Report`.
    #[default]
    Migrate,
    /// Refuses it if the driver cannot run on it, and otherwise warns.
    Report,
    /// Connects anyway, because a migration follows.
    Ignore,
}

/// The input from which a driver connects. `None` stands for a default.
#[derive(Clone, Default)]
pub(crate) struct Endpoint {
    /// The URL with the overrides of the settings. Only the parameters for the driver are left.
    pub(crate) url: Url,
    /// If set, the driver must encrypt the connection or return an error.
    pub(crate) tls: Option<Tls>,
    /// Zero means no limit.
    pub(crate) startup_timeout: Option<Duration>,
    pub(crate) publish_timeout: Option<Duration>,
    pub(crate) lease: Option<Duration>,
    pub(crate) compression: Compression,
    pub(crate) retention: Retention,
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code))]
    pub(crate) old_schema: OldSchema,
    pub(crate) password_file: Option<PathBuf>,
    pub(crate) credentials: Option<GetCredentials>,
    pub(crate) on_event: Option<OnEvent>,
}

impl Endpoint {
    pub(crate) fn new(settings: Settings) -> Result<Self> {
        let mut url = Url::parse(&settings.url)?;
        let mut of_url = Settings::default();
        for name in Settings::PARAMETERS {
            if let Some(value) = url.take(name) {
                of_url.set(name, &value)?;
            }
        }
        url.parameters.retain(|(name, _)| !is_overridden(name, &settings));
        override_hosts(&mut url.hosts, settings.host.as_deref(), settings.port)?;
        // A password file wins over a password, but the settings win over the URL. So the setting `password` also
        // overrides the URL's `password_file`.
        let password_file =
            settings.password_file.or(of_url.password_file.filter(|_| settings.password.is_none()));
        if let Some(database) = settings.database {
            (url.path, url.extra_slashes) = (database, 0);
        }
        url.user = settings.user.or(url.user);
        url.password = settings.password.or(url.password);
        let time = |first: Option<u64>, second| first.or(second).map(Duration::from_millis);
        let mut endpoint = Self {
            url,
            tls: settings.tls,
            startup_timeout: time(settings.startup_timeout_ms, of_url.startup_timeout_ms),
            publish_timeout: time(settings.publish_timeout_ms, of_url.publish_timeout_ms),
            lease: time(settings.lease_ms, of_url.lease_ms),
            compression: settings.payload_compression.or(of_url.payload_compression).unwrap_or_default(),
            retention: Retention::new(
                settings.dead_letter_max_age_days.or(of_url.dead_letter_max_age_days),
                settings.dead_letter_max_messages.or(of_url.dead_letter_max_messages),
            )?,
            old_schema: OldSchema::default(),
            password_file,
            credentials: None,
            on_event: None,
        };
        if let Some(tls) = of_url.tls {
            endpoint.encrypt(tls);
        }
        if endpoint.publish_timeout == Some(Duration::ZERO) {
            return Err(invalid("`publish_timeout_ms` must be at least 1"));
        }
        endpoint.compression.check()?;
        Ok(endpoint)
    }

    /// Turns on encryption. `defaults` apply to the fields that are not set yet.
    pub(crate) fn encrypt(&mut self, defaults: Tls) {
        self.tls = Some(self.tls.take().unwrap_or_default().or(defaults));
    }

    /// Returns the current login. Call it for each connect.
    pub(crate) async fn login(&self) -> Result<Credentials> {
        let user = self.url.user.clone();
        let Some(credentials) = &self.credentials else {
            let of_file = self.password_file.as_deref().map(read_password).transpose()?;
            return Ok(Credentials { user, password: of_file.or_else(|| self.url.password.clone()) });
        };
        let login = within(&SystemClock, CREDENTIALS_LIMIT, credentials()).await.ok_or_else(|| {
            Error::new(ErrorKind::Timeout, "connect").with_message(
                "the function that supplies the credentials did not return within 10 s; check the service \
                 from which it fetches them",
            )
        })??;
        Ok(Credentials { user: login.user.or(user), ..login })
    }
}

/// Returns true if a setting replaces this parameter. Some URLs have their address and their login in parameters.
fn is_overridden(parameter: &str, settings: &Settings) -> bool {
    match parameter {
        "host" | "hostaddr" => settings.host.is_some(),
        "port" => settings.port.is_some(),
        "database" | "dbname" => settings.database.is_some(),
        "user" | "username" => settings.user.is_some(),
        "password" => settings.password.is_some(),
        _ => false,
    }
}

fn override_hosts(hosts: &mut Vec<Host>, list: Option<&str>, port: Option<u16>) -> Result<()> {
    if let Some(list) = list {
        // The errors of a connection name its hosts, and one of the pairs can be a password.
        if list.split(',').any(|host| host.contains('=') && !host.trim().starts_with('/')) {
            return Err(invalid(
                "the setting `host` contains a connection string; write only `name:port` there, and use the \
                 settings `user`, `password` and `tls` for the rest",
            ));
        }
        let port = port.or(hosts.first().and_then(|host| host.port));
        *hosts =
            Host::list(list)?.into_iter().map(|host| Host { port: host.port.or(port), ..host }).collect();
    } else if port.is_some() {
        hosts.resize(hosts.len().max(1), Host { name: String::new(), port });
        hosts.iter_mut().for_each(|host| host.port = port);
    }
    Ok(())
}

/// Reads a password. The error lacks the path, which could be the password itself, set by mistake.
pub(crate) fn read_password(file: &Path) -> Result<String> {
    let text = small_file::read_text(file, Charset::UTF_8);
    let text =
        text.map_err(|error| invalid("cannot read the file set in `password_file`").with_source(error))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

#[test]
fn settings_override_the_url() {
    let read = |url, host: Option<&str>, port| {
        let settings = Settings { host: host.map(Into::into), port, lease_ms: Some(2), ..Settings::new(url) };
        Endpoint::new(settings).unwrap()
    };
    for (url, host, port, expected) in [
        ("a://one:1,two", None, Some(2), "one:2,two:2"),
        ("a://one:1", Some("two, three:3"), None, "two:1,three:3"),
        ("a://one:1", Some("::1"), Some(2), "[::1]:2"),
        ("a://", None, Some(2), "localhost:2"),
    ] {
        let hosts = read(url, host, port).url.hosts.into_iter().map(|host| host.address(9).to_string());
        assert_eq!(hosts.collect::<Vec<_>>().join(","), expected);
    }
    let endpoint = read("a://?lease_ms=1&tls_verify=none&other=1", None, None);
    assert_eq!((endpoint.lease, endpoint.url.parameters.len()), (Some(Duration::from_millis(2)), 1));
    assert!(endpoint.tls.is_some());
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["any", "`startup_timeout_ms`", &time(STARTUP_LIMIT)]);
}
