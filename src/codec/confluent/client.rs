//! The settings of a schema registry, and the client of its API. Every call is bounded in time and size, and no error
//! contains a secret.
//!
//! The client keeps no schemas: `cache.rs` does. `docs/reference/design.md` says why this is not schema_registry_converter.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use percent_encoding::percent_decode_str;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use reqwest::{RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::schema::{Registered, Schema};
use crate::clock::{Clock, SystemClock, within};
use crate::codec::SchemaId;
use crate::error::text::shorten;
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::network::http::{self, Failure, MAX_BYTES, MAX_REASON};
use crate::network::passwords::Passwords;

const OPERATION: &str = "use schema registry";
const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
/// The fix for a reply that no registry would send. `is_wrong_url` recognizes such an error by this ending.
const NO_REGISTRY: &str =
    "check that the URL points to a schema registry (for Apicurio, add a path such as `/apis/ccompat/v6`)";

/// The longest chain of schemas that refer to each other.
const MAX_REFERENCE_DEPTH: usize = 32;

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
    url: Option<Url>,
    login: Option<Login>,
    ca: Option<Vec<u8>>,
    client_certificate: Option<(Vec<u8>, String)>,
    headers: Vec<(String, String)>,
    context: Option<String>,
    timeout: Duration,
    clock: Arc<dyn Clock>,
}

#[derive(Clone)]
enum Login {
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

    /// Trusts these certificate authorities, in PEM format, in addition to the system trust store.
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

    /// Sets the timeout for fetching or registering one schema, with its references. Default: 5 s.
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

/// A client with the validated settings of a [`SchemaRegistry`].
#[derive(Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    pub(super) url: Url,
    /// Texts that no error may contain. A server can repeat what it was sent.
    secrets: Arc<Passwords>,
    /// The prefix for subjects that name no context, such as `:.staging:`.
    context: Option<String>,
    pub(super) timeout: Duration,
    pub(super) clock: Arc<dyn Clock>,
}

/// A schema as the API returns it.
#[derive(Deserialize)]
struct Stored {
    schema: String,
    /// Missing for Avro.
    #[serde(rename = "schemaType")]
    format: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize, Clone, PartialEq, Eq, Hash)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

#[derive(Deserialize)]
struct Version {
    id: u32,
    #[serde(flatten)]
    stored: Stored,
}

/// The references of a schema that have been requested, and the names and texts of those that are complete.
#[derive(Default)]
struct References {
    seen: HashSet<Reference>,
    texts: Vec<(String, String)>,
    bytes: usize,
}

impl Client {
    pub(super) fn new(registry: &SchemaRegistry) -> Result<Self> {
        let invalid = |text: &str| Error::new(ErrorKind::Invalid, OPERATION).with_message(text);
        let url = registry.url.clone().ok_or_else(|| {
            invalid(
                "the URL is invalid; write `https://host:8081` or `https://user:password@host`, and \
                 percent-encode special characters in the password",
            )
        })?;
        if registry.timeout.is_zero() {
            return Err(invalid("`timeout` must be greater than 0"));
        }
        if registry.context.as_ref().is_some_and(|name| name.contains(':')) {
            return Err(invalid(
                "`context` contains a colon; pass only the context's name, such as `.staging`",
            ));
        }
        let context =
            registry.context.as_ref().map(|name| format!(":.{}:", name.strip_prefix('.').unwrap_or(name)));
        let (headers, secrets) = headers(registry).map_err(|text| invalid(&text))?;
        let identity = registry.client_certificate.as_ref().map(|(chain, key)| (&chain[..], &**key));
        let tls = http::tls_config(registry.ca.as_deref(), identity).map_err(|error| {
            let text = "`ca` or `client_certificate` is invalid; pass the contents of the PEM files";
            invalid(text).with_source(error)
        })?;
        let http = http::client(tls, headers)
            .map_err(|error| Error::new(ErrorKind::Other, OPERATION).with_source(error))?;
        let secrets = Arc::new(Passwords::new(secrets.iter()));
        Ok(Self {
            http,
            url,
            secrets,
            context,
            timeout: registry.timeout,
            clock: Arc::clone(&registry.clock),
        })
    }

    /// Returns a client for the context that `subject` names, if that is another one.
    #[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
    pub(super) fn in_context_of(&self, subject: &str) -> Option<Self> {
        let context = context_of(subject).filter(|context| self.context.as_deref() != Some(context))?;
        Some(Self { context: Some(context.into()), ..self.clone() })
    }

    /// Returns the schema with this id. The caller sets the timeout, with [`with_timeout`](Self::with_timeout).
    #[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
    pub(super) async fn fetch<S: Schema>(&self, id: SchemaId) -> Result<S> {
        let context = self.context.as_deref();
        match self.get(id, context).await {
            // Any body that starts with the byte 1 seems to have a GUID, and older registries lack that route. If the
            // route for numbers works, the URL is right, and the record must not be postponed forever.
            Err(error) if matches!(id, SchemaId::Guid(_)) && is_wrong_url(&error) => {
                let probe = self.get(SchemaId::Number(i32::MAX.unsigned_abs()), context).await;
                let text = "the record identifies its schema by a GUID, which the registry does not support; \
                            check that the producer uses this registry";
                Err(probe.err().filter(is_outage).unwrap_or_else(|| self.error(ErrorKind::NotFound, text)))
            }
            stored => self.parse(stored?, context).await,
        }
    }

    /// Requests a schema. `subject` chooses the context of the id, and can be just the prefix of one.
    async fn get(&self, id: SchemaId, subject: Option<&str>) -> Result<Stored> {
        let folder = if matches!(id, SchemaId::Guid(_)) { "guids" } else { "ids" };
        let mut url = self.url_of(&["schemas", folder, &id.to_string()]);
        if let Some(subject) = subject {
            url.query_pairs_mut().append_pair("subject", subject);
        }
        let missing = "the schema does not exist; check that the producer uses this registry";
        self.send(self.http.get(url), missing).await
    }

    /// Returns the newest schema of a subject.
    pub(super) async fn latest<S: Schema>(&self, subject: &str) -> Result<Registered<S>> {
        let subject = &*qualify(subject, self.context.as_deref());
        let work = async {
            let request = self.http.get(self.url_of(&["subjects", subject, "versions", "latest"]));
            let missing =
                "the subject does not exist; check its name, or register a schema with `with_schema`";
            let Version { id, stored } = self.send(request, missing).await?;
            Ok(Registered { id, schema: self.parse(stored, context_of(subject)).await? })
        };
        self.with_timeout(work).await.map_err(|error| error.with_context("subject", subject))
    }

    /// Returns a schema of a subject, and registers it if it is new. Looks it up first, which needs no write permission.
    pub(super) async fn register<S: Schema>(&self, subject: &str, text: &str) -> Result<Registered<S>> {
        #[derive(Deserialize)]
        struct Reply {
            id: u32,
        }
        let subject = &*qualify(subject, self.context.as_deref());
        let body = json!({ "schemaType": S::TYPE, "schema": text }).to_string();
        let post =
            |path| self.http.post(self.url_of(path)).header(CONTENT_TYPE, MEDIA_TYPE).body(body.clone());
        let path = ["subjects", subject, "versions"];
        let work = async {
            let Reply { id } = match self.send(post(&path[..2]), NO_REGISTRY).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    self.send(post(&path), NO_REGISTRY).await?
                }
                found => found?,
            };
            // Consumers get the registry's version of the text, so publish with that one.
            let stored = self.get(SchemaId::Number(id), Some(subject)).await?;
            Ok(Registered { id, schema: self.parse(stored, context_of(subject)).await? })
        };
        self.with_timeout(work).await.map_err(|error| error.with_context("subject", subject))
    }

    pub(super) async fn with_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        within(&*self.clock, self.timeout, Box::pin(work)).await.unwrap_or_else(|| {
            let text = format!(
                "the registry did not respond within {:?}; check the registry, or raise `timeout`",
                self.timeout
            );
            Err(self.error(ErrorKind::Timeout, text))
        })
    }

    pub(super) fn error(&self, kind: ErrorKind, text: impl Into<String>) -> Error {
        self.bare_error(kind).with_message(text)
    }

    fn bare_error(&self, kind: ErrorKind) -> Error {
        Error::new(kind, OPERATION).with_context("url", self.url.as_str())
    }

    async fn parse<S: Schema>(&self, stored: Stored, context: Option<&str>) -> Result<S> {
        let format = stored.format.as_deref().unwrap_or("AVRO");
        if format != S::TYPE {
            let text = format!(
                "the schema has the type {format}, expected {}; use the codec for that type",
                S::TYPE
            );
            return S::of_other_type(format).ok_or_else(|| self.error(ErrorKind::Invalid, text));
        }
        let mut references = References::default();
        if S::NEEDS_REFERENCES {
            self.collect(stored.references, context, 0, &mut references).await?;
        }
        S::parse(&stored.schema, &references.texts).map_err(|reason| {
            self.error(
                ErrorKind::Invalid,
                format!("the schema cannot be used: {reason}; register a corrected schema"),
            )
        })
    }

    /// Fetches each reference once, and lists it after its own references.
    async fn collect(
        &self,
        wanted: Option<Vec<Reference>>,
        context: Option<&str>,
        depth: usize,
        found: &mut References,
    ) -> Result<()> {
        for mut reference in wanted.into_iter().flatten() {
            reference.subject = qualify(&reference.subject, context);
            if !found.seen.insert(reference.clone()) {
                continue;
            }
            let Reference { name, subject, version } = reference;
            let mut url = self.url_of(&["subjects", &subject, "versions", &version.to_string()]);
            // Old records still need a version that has been deleted softly.
            url.set_query(Some("deleted=true"));
            let missing = format!(
                "the schema refers to version {version} of {subject:?}, which does not exist; restore that \
                 version in the registry"
            );
            let stored: Stored = self.send(self.http.get(url), &missing).await?;
            found.bytes += stored.schema.len();
            if depth == MAX_REFERENCE_DEPTH || found.bytes > MAX_BYTES {
                let text = format!(
                    "the schema's references exceed {MAX_REFERENCE_DEPTH} levels or {MAX_BYTES} bytes; use \
                     fewer references"
                );
                return Err(self.error(ErrorKind::Invalid, text));
            }
            Box::pin(self.collect(stored.references, context_of(&subject), depth + 1, found)).await?;
            found.texts.push((name, stored.schema));
        }
        Ok(())
    }

    fn url_of(&self, path: &[&str]) -> Url {
        let mut url = self.url.clone();
        // Every URL of HTTP has segments.
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path);
        }
        url
    }

    /// Sends a request. `missing` explains a reply with 404.
    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder, missing: &str) -> Result<T> {
        let (status, body) = http::send(request).await.map_err(|failure| self.transport_error(failure))?;
        if !status.is_success() {
            return Err(self.refusal(status, &body, missing));
        }
        // The error of serde would quote the reply, which may repeat a secret.
        serde_json::from_slice(&body).map_err(|_| {
            self.error(ErrorKind::Other, format!("the response contains no schema; {NO_REGISTRY}"))
        })
    }

    fn transport_error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Certificate(error) => {
                let refused = self.bare_error(ErrorKind::Disconnected).with_source(error);
                refused.with_fix(http::rejected_certificate(), Fix::CheckRegistryCertificates)
            }
            Failure::Disconnected(error) => {
                let text =
                    "the registry is unreachable; check that it is running, and that the URL is correct";
                self.error(ErrorKind::Disconnected, text).with_source(error)
            }
            Failure::TooLarge => {
                let text = format!("the response is larger than {MAX_BYTES} bytes; {NO_REGISTRY}");
                self.error(ErrorKind::Other, text)
            }
        }
    }

    fn refusal(&self, status: StatusCode, body: &[u8], missing: &str) -> Error {
        #[derive(Deserialize)]
        struct Refusal {
            error_code: u32,
            message: String,
        }
        let refusal = serde_json::from_slice::<Refusal>(body).ok();
        let code = refusal.as_ref().map(|refusal| refusal.error_code);
        let reason = refusal
            .filter(|refusal| self.secrets.hide(&refusal.message) == refusal.message)
            .map(|refusal| format!(" ({:?})", shorten(&refusal.message, MAX_REASON)));
        let cause = format!("the registry replied {status}{}", reason.unwrap_or_default());
        let (kind, fix) = match (status.as_u16(), code) {
            (401, _) => {
                return self.bare_error(ErrorKind::Unauthorized).with_fix(cause, Fix::CheckRegistryLogin);
            }
            (403, _) => (ErrorKind::Unauthorized, "give these credentials access to the subject"),
            (404, Some(40400..=40499)) => (ErrorKind::NotFound, missing),
            // A registry also has a code for a path that it does not know.
            (404, _) => (ErrorKind::NotFound, NO_REGISTRY),
            (409, Some(_)) => {
                (ErrorKind::Invalid, "change the schema so that it is compatible with earlier versions")
            }
            (422, Some(42201)) => (ErrorKind::Invalid, "correct the schema"),
            (429, _) => (ErrorKind::Other, "try again later, or raise the quota of the registry"),
            (300..=399, _) => {
                (ErrorKind::Other, "redirects are not followed, so set the URL to the redirect target")
            }
            _ => (ErrorKind::Other, "check the registry's health and logs"),
        };
        self.error(kind, format!("{cause}; {fix}"))
    }
}

/// Returns true if a lookup has failed because of the registry, and not because of the schema.
#[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
pub(super) fn is_outage(error: &Error) -> bool {
    match error.kind() {
        ErrorKind::Invalid => false,
        // A proxy replies like this while nothing runs behind it.
        ErrorKind::NotFound => is_wrong_url(error),
        _ => true,
    }
}

#[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
fn is_wrong_url(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound && error.message().is_some_and(|text| text.ends_with(NO_REGISTRY))
}

/// Returns `:.staging:` for the subject `:.staging:orders-value`.
///
/// <https://docs.confluent.io/platform/current/schema-registry/schema-contexts-cp.html>
fn context_of(subject: &str) -> Option<&str> {
    let (_, name) = subject.strip_prefix(":.")?.split_once(':')?;
    subject.strip_suffix(name)
}

/// Puts a subject into `context`, unless it names its own.
fn qualify(subject: &str, context: Option<&str>) -> String {
    [context.filter(|_| context_of(subject).is_none()).unwrap_or_default(), subject].concat()
}

/// Returns the headers of each request, and the secrets in them.
fn headers(registry: &SchemaRegistry) -> Result<(HeaderMap, Vec<String>), String> {
    let mut headers = HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MEDIA_TYPE))]);
    let mut secrets = Vec::new();
    for (name, value) in &registry.headers {
        // An invalid name may be a whole line with its secret, so the error does not quote it.
        let name = HeaderName::try_from(name)
            .map_err(|_| "a `header` name is invalid; remove any colons and spaces from it")?;
        // A server can repeat a token without its scheme.
        secrets.extend(value.split_whitespace().map(str::to_owned));
        let value = sensitive(value.trim(), &format!("the header `{name}`"))?;
        headers.insert(name, value);
    }
    let (scheme, token) = match &registry.login {
        None => return Ok((headers, secrets)),
        Some(Login::Bearer(token)) => ("Bearer", token.trim().to_owned()),
        Some(Login::Basic { user, password }) => {
            secrets.extend([user.clone(), password.clone()]);
            ("Basic", BASE64.encode(format!("{user}:{password}")))
        }
    };
    if headers.insert(AUTHORIZATION, sensitive(&format!("{scheme} {token}"), "`bearer_token`")?).is_some() {
        return Err("both a login and the header `Authorization` are set; remove one of them".into());
    }
    secrets.push(token);
    Ok((headers, secrets))
}

fn sensitive(text: &str, setting: &str) -> Result<HeaderValue, String> {
    let mut value = HeaderValue::try_from(text)
        .map_err(|_| format!("{setting} contains control characters; remove them"))?;
    value.set_sensitive(true);
    Ok(value)
}
