//! The settings for a schema registry.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use reqwest::Url;

use crate::clock::{Clock, SystemClock};

/// The address and the credentials of Confluent's Schema Registry, or of a server with the same API.
///
/// Pass it to `ConfluentAvro`, `ConfluentProtobuf` or `ConfluentJson`. A consumer needs no subject, and starts while the
/// registry is down, because each record names its schema. The id can be at the start of the body, or in the header
/// `__value_schema_id`, as newer clients can write it. Published records have it in the body.
///
/// ```
/// use windlass::codec::SchemaRegistry;
///
/// let registry = SchemaRegistry::new("https://registry.example.com").basic_auth("key", "secret");
/// ```
///
/// # When the registry fails
///
/// A codec and its clones request each schema once, and keep the 1,000 that they used last. Records with those schemas
/// never wait for the registry. If the schema of another record cannot be fetched:
///
/// | the registry | the record |
/// |---|---|
/// | is unreachable, too slow or overloaded, refuses the login, or is not at this URL | is postponed until the registry works, and keeps its attempt |
/// | does not have the schema, which a replica can get late | is [retried](crate::codec#errors), and then dead-lettered |
///
/// Both count like failures of the handler toward a [stall](crate::guide::reference::outages#stalls) or a circuit breaker.
///
/// A failure is remembered for a second. After a timeout, only one record at a time waits for the registry, so that
/// the other workers stay free. [`Codec::decode`](crate::codec::Codec::decode) cannot wait: it returns `NotFound` until
/// `decode_async` has fetched the schema.
///
/// The rules of data contracts, such as the encryption of fields, are not applied.
#[derive(Clone)]
#[must_use]
pub struct SchemaRegistry {
    /// The URL without credentials. `None` if it is invalid, because any part of it may then be a password.
    pub(super) url: Option<Url>,
    pub(super) login: Option<Login>,
    pub(super) ca: Option<Vec<u8>>,
    pub(super) client_certificate: Option<(Vec<u8>, String)>,
    pub(super) headers: Vec<(String, String)>,
    pub(super) context: Option<String>,
    pub(super) timeout: Duration,
    pub(super) clock: Arc<dyn Clock>,
}

#[derive(Clone)]
pub(super) enum Login {
    Basic { user: String, password: String },
    Bearer(String),
}

impl SchemaRegistry {
    /// Describes the registry at `url`, such as `http://localhost:8081` or `https://key:secret@example.com/registry`.
    /// Apicurio has this API at a path such as `/apis/ccompat/v6`.
    ///
    /// Proxies and redirects are not followed, because they would receive the credentials.
    pub fn new(url: impl Into<String>) -> Self {
        let (url, login) = split_login(&url.into()).map_or((None, None), |(url, login)| (Some(url), login));
        Self {
            url,
            login,
            ca: None,
            client_certificate: None,
            headers: Vec::new(),
            context: None,
            timeout: Duration::from_secs(5),
            clock: Arc::new(SystemClock),
        }
    }

    /// Logs in with a user and a password. On Confluent Cloud, these are an API key and its secret.
    pub fn basic_auth(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.login = Some(Login::Basic { user: user.into(), password: password.into() });
        self
    }

    /// Logs in with a bearer token. The token is not renewed.
    pub fn bearer_token(mut self, token: impl Into<String>) -> Self {
        self.login = Some(Login::Bearer(token.into()));
        self
    }

    /// Trusts these certificate authorities, in PEM format, in addition to those of the system.
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca = Some(pem.into());
        self
    }

    /// Sets the certificate and the key for a registry that demands one, both in PEM format.
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<String>) -> Self {
        self.client_certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Sends a header with each request, such as the API key of a gateway. Replaces an earlier one with this name.
    /// No error or log contains its value.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Looks up ids and subjects in a schema context, such as `.staging`. Default: the default context.
    ///
    /// A consumer needs the context of its producers, because the same id means another schema in each context. A codec
    /// with a subject such as `:.staging:orders-value` reads and writes in the context of that subject.
    pub fn context(mut self, name: impl Into<String>) -> Self {
        self.context = Some(name.into());
        self
    }

    /// Sets the time limit for fetching or registering one schema, with its references. Default: 5 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Measures time with this clock. For tests.
    pub fn clock(mut self, clock: impl Clock) -> Self {
        self.clock = Arc::new(clock);
        self
    }
}

impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchemaRegistry")
            .field("url", &self.url.as_ref().map_or("<invalid>", Url::as_str))
            .field("context", &self.context)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

fn split_login(text: &str) -> Option<(Url, Option<Login>)> {
    let mut url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    // After a `/` in a password, its start is parsed as the host and its end as the path.
    let after_host = text.split_once("://")?.1.split_once(['/', '\\']).map_or("", |(_, path)| path);
    if after_host.contains('@') || text.contains(['?', '#']) {
        return None;
    }
    let decode = |part| percent_decode_str(part).decode_utf8().ok().map(String::from);
    let (user, password) = (decode(url.username())?, decode(url.password().unwrap_or_default())?);
    let login = (!user.is_empty() || !password.is_empty()).then_some(Login::Basic { user, password });
    url.set_username("").and(url.set_password(None)).ok()?;
    Some((url, login))
}
