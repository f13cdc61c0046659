//! Builds an SQS broker: from the [`Sqs`] builder, or from a URL, the settings and the AWS environment ([`connect`]).

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use aws_config::meta::credentials::CredentialsProviderChain;
use aws_config::profile::ProfileFileCredentialsProvider;
use aws_config::provider_config::ProviderConfig;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_sdk_sqs::config::{SharedCredentialsProvider, SharedHttpClient};
use aws_types::service_config::ServiceConfigKey;

use super::backend::SqsBackend;
use super::connection::{CALL_TIMEOUT, Connection, has_login};
use super::http;
use super::publisher::Features;
use crate::broker::Broker;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Tls;
use crate::network::url::{Host, Url, invalid, split_scheme, wrong_value};

/// The options of a connection to Amazon SQS.
///
/// Prefer [`Connector`](crate::Connector), which works for every broker. Use this builder if you already have an
/// AWS SDK configuration.
///
/// ```no_run
/// # fn connect(sdk_config: aws_config::SdkConfig) -> windlass::Result<()> {
/// use std::time::Duration;
/// use windlass::sqs::Sqs;
///
/// let broker = Sqs::new(sdk_config).visibility_timeout(Duration::from_mins(2)).broker()?;
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Sqs {
    config: SdkConfig,
    endpoint: Endpoint,
    features: Features,
}

impl Sqs {
    /// Uses the region, the credentials, the endpoint and the HTTP client of this configuration.
    pub fn new(config: SdkConfig) -> Self {
        Self { config, endpoint: Endpoint::default(), features: Features::default() }
    }

    /// Sets the time after which the messages of a dead process are delivered again. Default: 60 s.
    ///
    /// Rounded down to whole seconds, and limited to 4 s to 12 hours. Consumers renew it while a handler runs.
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.endpoint.lease = Some(timeout);
        self
    }

    /// Sends headers as [message attributes](crate::guide::reference::sqs#stored-format), for other programs. Default: false.
    pub fn native_attributes(mut self, on: bool) -> Self {
        self.features.native_attributes = on;
        self
    }

    /// Lets FIFO queues with `ContentBasedDeduplication` drop a published message whose body they have seen in the last
    /// 5 minutes. Default: false.
    pub fn content_deduplication(mut self, on: bool) -> Self {
        self.features.content_deduplication = on;
        self
    }

    /// Lets idle sources wait for 20 s in each receive, instead of 2 s. Default: true. See [Requests](crate::guide::reference::sqs#requests).
    pub fn long_polls(mut self, on: bool) -> Self {
        self.features.only_short_polls = !on;
        self
    }

    /// Creates the broker. It connects when it is used.
    ///
    /// # Errors
    ///
    /// `Invalid` if the configuration has no region.
    pub fn broker(self) -> Result<Broker> {
        self.backend().map(Broker::new)
    }

    fn backend(self) -> Result<SqsBackend> {
        let Some(region) = self.config.region().cloned() else {
            let text = "the AWS region is missing; write it in the URL, as in `sqs://eu-central-1`, or set \
                        `AWS_REGION`";
            return Err(Error::new(ErrorKind::Invalid, "open").with_message(text));
        };
        let (lease, publish_timeout) = (self.lease(), self.endpoint.publish_timeout.unwrap_or(CALL_TIMEOUT));
        Ok(SqsBackend::new(
            Connection::new(self.config, region, self.endpoint),
            self.features,
            lease,
            publish_timeout,
        ))
    }

    fn lease(&self) -> Duration {
        Duration::from_secs(self.endpoint.lease.map_or(60, |lease| lease.as_secs().clamp(4, 43_200)))
    }
}

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs").field("visibility_timeout", &self.lease()).finish_non_exhaustive()
    }
}

/// Creates a broker. Waits for SQS only if the settings have a time for the startup.
pub(crate) async fn connect(mut endpoint: Endpoint) -> Result<Broker> {
    let mut flag = |name| endpoint.url.take_as::<bool>(name, "`true` or `false`");
    let features = Features {
        native_attributes: flag("native_attributes")?.unwrap_or(false),
        content_deduplication: flag("content_deduplication")?.unwrap_or(false),
        only_short_polls: flag("long_polls")? == Some(false),
    };
    let (config, waits) = (load_config(&mut endpoint).await?, endpoint.startup_timeout.is_some());
    let backend = Sqs { config, endpoint, features }.backend()?;
    backend.connection.prepare().await?;
    if waits {
        backend.connection.wait_for_sqs().await?;
    }
    Ok(Broker::new(backend))
}

/// Completes the settings from the environment. The result has no HTTP client, because each session creates one.
async fn load_config(endpoint: &mut Endpoint) -> Result<SdkConfig> {
    let (region, address, profile) =
        (region(&endpoint.url)?, address(endpoint)?, endpoint.url.take("profile"));
    endpoint.url.refuse_unknown("docs/reference/sqs.md")?;
    let requested = endpoint.tls.take();
    let bundle = Tls { ca_file: ca_bundle(profile.as_deref()).await?, ..Tls::default() };
    let http = http::for_credentials(endpoint.tls.insert(requested.clone().unwrap_or_default().or(bundle)))?;
    let mut loader = aws_config::defaults(BehaviorVersion::latest()).http_client(http.clone());
    if let Some(region) = region {
        loader = loader.region(region);
    }
    if let Some(address) = address {
        loader = loader.endpoint_url(address);
    }
    if let Some(profile) = &profile {
        loader = loader.profile_name(profile);
    }
    if has_login(endpoint) {
        loader = loader.no_credentials();
    }
    let config = Box::pin(loader.load()).await;
    requested.iter().try_for_each(|tls| check_encryption(tls, &config))?;
    let mut builder = config.to_builder();
    if let Some(profile) = &profile {
        builder.set_credentials_provider(profile_first(profile, &config, http));
    }
    builder.set_http_client(None);
    Ok(builder.build())
}

/// Returns the region, which stands in the place of the host.
pub(super) fn region(url: &Url) -> Result<Option<Region>> {
    let is_region = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    match (&url.written_hosts[..], &*url.path) {
        ([], "") => Ok(None),
        ([Host { name, port: None }], "") if is_region(name) => Ok(Some(Region::new(name.to_lowercase()))),
        _ => Err(invalid(
            "an SQS URL can contain only a region and parameters, not a queue or a database; write `sqs:`, \
             `sqs://eu-central-1` or `sqs://eu-central-1?endpoint=http://localhost:4566`",
        )),
    }
}

/// Returns the parameter `endpoint`, with the host and the port of the settings.
pub(super) fn address(endpoint: &mut Endpoint) -> Result<Option<String>> {
    let (text, url) = (endpoint.url.take("endpoint"), &endpoint.url);
    let given = text.as_deref().map(Url::parse).transpose()?;
    if given
        .as_ref()
        .is_some_and(|given| !matches!((&*given.scheme, &given.hosts[..]), ("http" | "https", [_])))
    {
        return Err(wrong_value("endpoint", "a URL that starts with `http://` or `https://`"));
    }
    // `written_hosts` is the region in the URL. `hosts` differs from it only if the setting `host` or `port` is set.
    let mut host = match &url.hosts[..] {
        hosts if hosts == url.written_hosts => return Ok(text),
        [host] => host.clone(),
        _ => return Err(invalid("SQS does not support multiple hosts; set `host` to a single name")),
    };
    let base = given.as_ref().and_then(|given| given.hosts.first());
    // With only a port set, the name is empty or still the region, so the host comes from `endpoint`.
    if host.name.is_empty() || url.written_hosts.iter().any(|region| region.name == host.name) {
        host.name = base
            .ok_or_else(|| invalid("a port is set without a host; set `host` or `endpoint`"))?
            .name
            .clone();
    }
    host.port = host.port.or(base.and_then(|base| base.port));
    let is_local = host.name == "localhost" || host.name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let (scheme, path) = match &given {
        Some(given) => (&*given.scheme, &*given.path),
        None if endpoint.tls.is_some() || !is_local => ("https", ""),
        None => ("http", ""),
    };
    let address = host.address(if scheme == "https" { 443 } else { 80 });
    Ok(Some(format!("{scheme}://{address}/{path}")))
}

/// Returns the file of `AWS_CA_BUNDLE` or of the profile, which the SDK ignores. Refuses a chosen profile that is missing.
async fn ca_bundle(profile: Option<&str>) -> Result<Option<PathBuf>> {
    let (disk, variables, files) = Default::default();
    let loaded =
        aws_config::profile::load(&disk, &variables, &files, profile.map(|name| name.to_owned().into()));
    // The SDK logs the cause if a file is invalid.
    let profiles = loaded.await.unwrap_or_default();
    if profile.is_some_and(|name| profiles.get_profile(name).is_none()) {
        return Err(wrong_value("profile", "a profile that `aws configure list-profiles` shows"));
    }
    let variable = std::env::var_os("AWS_CA_BUNDLE").filter(|file| !file.is_empty());
    Ok(variable.map(PathBuf::from).or_else(|| profiles.get("ca_bundle").map(PathBuf::from)))
}

/// Prefers the credentials of a profile, like `aws --profile`. The SDK prefers those in variables.
fn profile_first(
    profile: &str,
    config: &SdkConfig,
    http: SharedHttpClient,
) -> Option<SharedCredentialsProvider> {
    let context =
        ProviderConfig::without_region().with_region(config.region().cloned()).with_http_client(http);
    let first = ProfileFileCredentialsProvider::builder().configure(&context).profile_name(profile).build();
    let chain = CredentialsProviderChain::first_try("Profile", first);
    Some(SharedCredentialsProvider::new(chain.or_else("Default", config.credentials_provider()?)))
}

/// Refuses TLS settings that SQS cannot honour, and an endpoint without `https://`, also one from the environment.
fn check_encryption(tls: &Tls, config: &SdkConfig) -> Result<()> {
    if tls.server_name.is_some() {
        return Err(invalid(
            "SQS does not support `tls_server_name`; use that name in `endpoint`, or set `tls_verify=ca`",
        ));
    }
    let of_environment = || {
        let key =
            ServiceConfigKey::builder().service_id("SQS").env("AWS_ENDPOINT_URL").profile("endpoint_url");
        config.service_config()?.load_config(key.build().ok()?)
    };
    let of_environment = of_environment().filter(|_| !config.get_origin("endpoint_url").is_client_config());
    if of_environment.as_deref().or(config.endpoint_url()).is_some_and(|url| split_scheme(url).0 != "https") {
        return Err(invalid(
            "the settings require TLS, but the endpoint is not encrypted; use an endpoint that starts \
             with `https://`",
        ));
    }
    Ok(())
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["SQS", &time(CALL_TIMEOUT), &time(Sqs::new(SdkConfig::builder().build()).lease())]);
}
