//! Reads the URL and the other settings.

use std::path::PathBuf;
use std::time::Duration;

use fe2o3_amqp::sasl_profile::SaslProfile;

use crate::drivers::rabbitmq::rules::url::Parameters;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::Result;
use crate::network::tls::{Encryption, Trust};
use crate::network::url::Address;

/// The timeout for one reply of the broker, and the default for connecting to a host and for publishing.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The default time between two signs of life.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(10);

/// The settings, with their defaults.
pub(super) struct Options {
    pub(super) hosts: Vec<Address>,
    pub(super) virtual_host: String,
    pub(super) name: String,
    /// A connection is lost after twice this time without a frame. Zero turns the check off.
    pub(super) heartbeat: Duration,
    pub(super) connect_timeout: Duration,
    pub(super) publish_timeout: Duration,
    certificate_login: bool,
    endpoint: Endpoint,
}

impl Options {
    pub(super) fn new(mut endpoint: Endpoint) -> Result<Self> {
        // A connection uses one channel, which is within each `channel_max`.
        let Parameters { heartbeat_seconds, connect_timeout_ms, name, certificate_login, channel_max: _ } =
            Parameters::take(&mut endpoint)?;
        if let Some(file) = endpoint.tls.as_mut().and_then(|tls| tls.ca_file.as_mut()) {
            // In this parameter, `+` can also stand for a space.
            let spaced = PathBuf::from(file.to_string_lossy().replace('+', " "));
            if !file.exists() && spaced.exists() {
                *file = spaced;
            }
        }
        let (url, port) = (&endpoint.url, if endpoint.tls.is_some() { 5671 } else { 5672 });
        let mut hosts: Vec<_> = url.hosts.iter().map(|host| host.address(port)).collect();
        if hosts.is_empty() {
            hosts.push(Address { name: "localhost".to_owned(), port });
        }
        let virtual_host = url.path.get(url.extra_slashes..).filter(|name| !name.is_empty());
        Ok(Self {
            hosts,
            virtual_host: virtual_host.unwrap_or("/").to_owned(),
            name: name.unwrap_or_else(|| "windlass".to_owned()),
            heartbeat: heartbeat_seconds.map_or(HEARTBEAT, |seconds| Duration::from_secs(seconds.into())),
            connect_timeout: connect_timeout_ms.map_or(REPLY_TIMEOUT, Duration::from_millis),
            publish_timeout: endpoint.publish_timeout.unwrap_or(REPLY_TIMEOUT),
            certificate_login,
            endpoint,
        })
    }

    /// Returns the current login.
    pub(super) async fn login(&self) -> Result<SaslProfile> {
        if self.certificate_login {
            return Ok(SaslProfile::External);
        }
        let login = self.endpoint.login().await?;
        let or_guest =
            |text: Option<String>| text.filter(|text| !text.is_empty()).unwrap_or_else(|| "guest".into());
        Ok(SaslProfile::Plain { username: or_guest(login.user), password: or_guest(login.password) })
    }

    /// Reads the current certificates.
    pub(super) fn encryption(&self) -> Result<Option<Encryption>> {
        self.endpoint.tls.as_ref().map(|tls| Encryption::load(tls, Trust::FileAndSystem)).transpose()
    }
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::network::connection::Settings;
    use crate::testing::defaults_page::{assert_row, time};

    let options = Options::new(Endpoint::new(Settings::new("amqp10://host")).unwrap()).unwrap();
    assert_row(&["AMQP 1.0", &time(options.publish_timeout), "none"]);
    assert_row(&["AMQP 1.0", "`heartbeat`", &time(options.heartbeat)]);
    assert_row(&["AMQP 1.0", "`connection_timeout`", &time(options.connect_timeout)]);
}
