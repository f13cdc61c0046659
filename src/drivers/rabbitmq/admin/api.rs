//! The client of the management API. Every request is bounded in time and size, and no error contains a secret.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::header::HeaderMap;
use reqwest::{Client, Method, StatusCode, Url};
use serde_json::{Value, json};

use super::{Admin, Deployment, Hidden};
use crate::clock::{Clock, within};
use crate::error::text::shorten;
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::network::http::{self, Failure, MAX_BYTES, MAX_REASON};
use crate::network::passwords::Passwords;

/// A connection to the management API for one call of [`Admin`].
pub(super) struct Api {
    client: Client,
    url: Url,
    user: Hidden,
    password: Hidden,
    /// Texts that no error may contain. A server can repeat what it was sent.
    secrets: Passwords,
    timeout: Duration,
    clock: Arc<dyn Clock>,
    operation: &'static str,
}

/// A request that changes something.
#[derive(Debug, Clone)]
pub(super) struct Request {
    method: Method,
    path: Vec<String>,
    body: Value,
}

impl Api {
    pub(super) fn new(admin: &Admin, deployment: &Deployment, operation: &'static str) -> Result<Self> {
        let invalid = |text: &str| Error::new(ErrorKind::Invalid, operation).with_message(text);
        // A URL with an `@` may contain a password, so its text appears nowhere.
        let url = Url::parse(&admin.url)
            .ok()
            .filter(|url| url.has_host() && matches!(url.scheme(), "http" | "https"))
            .filter(|url| !admin.url.contains(['@', '?', '#']) && !url.cannot_be_a_base())
            .ok_or_else(|| {
                invalid(
                    "the management API URL must look like http://host:15672 or https://host:15671, without \
                     credentials, `?` or `#`",
                )
            })?;
        let identity = admin.client_certificate.as_ref().map(|(chain, key)| (&chain[..], &*key.0));
        let tls = http::tls_config(admin.ca.as_deref(), identity)
            .map_err(|error| invalid("the TLS settings are invalid").with_source(error))?;
        let client = http::client(tls, HeaderMap::new()).map_err(|error| {
            Error::new(ErrorKind::Other, operation)
                .with_message("cannot create the HTTP client")
                .with_source(error)
        })?;
        let (user, password) = (&admin.user.0, &admin.password.0);
        let header = BASE64.encode(format!("{user}:{password}"));
        let service = [&deployment.password, &deployment.user].into_iter().flatten();
        let secrets = [&header, password, user].into_iter().chain(service.map(|hidden| &hidden.0));
        let secrets = Vec::from_iter(secrets.flat_map(|secret| [secret.clone(), in_json(secret)]));
        Ok(Self {
            client,
            url,
            secrets: Passwords::new(secrets.iter()),
            user: admin.user.clone(),
            password: admin.password.clone(),
            timeout: admin.timeout,
            clock: Arc::clone(&admin.clock),
            operation,
        })
    }

    pub(super) fn user(&self) -> &str {
        &self.user.0
    }

    pub(super) fn invalid(&self, text: &str) -> Error {
        Error::new(ErrorKind::Invalid, self.operation).with_message(text)
    }

    /// Returns the description of a resource, or `None` if it does not exist.
    pub(super) async fn get(&self, path: &[&str]) -> Result<Option<Value>> {
        self.get_with(path, None).await
    }

    pub(super) async fn get_with(&self, path: &[&str], query: Option<&str>) -> Result<Option<Value>> {
        let mut url = self.url_of(path);
        url.set_query(query);
        let (status, body) = self.send(Method::GET, url, None).await?;
        let response = serde_json::from_slice::<Value>(&body).ok();
        match response {
            Some(response) if status.is_success() => Ok(Some(response)),
            // Only RabbitMQ's 404 has this field. That of another server means a wrong URL, and not a missing resource.
            Some(response) if status == StatusCode::NOT_FOUND && response.get("error").is_some() => Ok(None),
            _ => Err(self.refusal(status, &body)),
        }
    }

    pub(super) async fn change(&self, request: &Request) -> Result<()> {
        let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
        let (status, body) =
            self.send(request.method.clone(), self.url_of(&path), Some(&request.body)).await?;
        if status.is_success() { Ok(()) } else { Err(self.refusal(status, &body)) }
    }

    fn url_of(&self, path: &[&str]) -> Url {
        let path: String =
            path.iter().map(|part| format!("/{}", utf8_percent_encode(part, NON_ALPHANUMERIC))).collect();
        let mut url = self.url.clone();
        url.set_path(&format!("{}/api{path}", self.url.path().trim_end_matches('/')));
        url
    }

    async fn send(&self, method: Method, url: Url, body: Option<&Value>) -> Result<(StatusCode, Vec<u8>)> {
        match within(&*self.clock, self.timeout, self.exchange(method, url, body)).await {
            Some(response) => response,
            None => {
                let text = format!("the management API did not respond within {:?}", self.timeout);
                Err(self.error(ErrorKind::Timeout).with_message(text))
            }
        }
    }

    async fn exchange(
        &self,
        method: Method,
        url: Url,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Vec<u8>)> {
        let mut request = self.client.request(method, url).basic_auth(&self.user.0, Some(&self.password.0));
        if let Some(body) = body {
            request = request.json(body);
        }
        http::send(request).await.map_err(|failure| self.transport_error(failure))
    }

    pub(super) fn error(&self, kind: ErrorKind) -> Error {
        Error::new(kind, self.operation).with_context("url", self.url.as_str())
    }

    fn transport_error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Certificate(error) => {
                let refused = self.error(ErrorKind::Refused).with_transient(false).with_source(error);
                refused.with_fix(http::rejected_certificate(), Fix::CheckAdminCertificates)
            }
            Failure::Disconnected(error) => {
                let error = self.error(ErrorKind::Disconnected).with_source(error);
                if error.is_unreachable() {
                    return error;
                }
                error.with_message(format!("received no valid HTTP response; {NOT_RABBITMQ}"))
            }
            Failure::TooLarge => {
                let text = format!("the response exceeds the limit of {MAX_BYTES} bytes; {NOT_RABBITMQ}");
                self.error(ErrorKind::Other).with_message(text).with_transient(false)
            }
        }
    }

    /// Maps a response other than 2xx to an error, with the broker's reason.
    fn refusal(&self, status: StatusCode, response: &[u8]) -> Error {
        let response = serde_json::from_slice::<Value>(response).unwrap_or_default();
        let (kind, transient) = match status {
            // RabbitMQ 3.10 to 4.3 write this with an `s` only if the login is correct, but lacks rights.
            StatusCode::UNAUTHORIZED if response["error"] == "not_authorised" => (ErrorKind::Refused, false),
            StatusCode::UNAUTHORIZED => (ErrorKind::Unauthorized, false),
            _ if status.is_client_error() => (ErrorKind::Refused, false),
            _ => (ErrorKind::Other, status.is_server_error()),
        };
        let reason = match (&response["reason"], &response["error"]) {
            (Value::Null, Value::Null) if self.url.path().trim_end_matches('/').ends_with("/api") => {
                "remove `/api` from the end of the management API URL".to_owned()
            }
            (Value::Null, Value::Null) => NOT_RABBITMQ.to_owned(),
            (Value::Null, reason) | (reason, _) => {
                let reason = reason.as_str().map_or_else(|| reason.to_string(), str::to_owned);
                shorten(&self.secrets.hide(&reason), MAX_REASON)
            }
        };
        let (error, cause) = (self.error(kind).with_transient(transient), format!("{status}: {reason}"));
        match kind {
            ErrorKind::Unauthorized => error.with_fix(cause, Fix::CheckAdminLogin),
            _ => error.with_message(cause),
        }
    }
}

const NOT_RABBITMQ: &str =
    "check that the URL points to the RabbitMQ management API, usually on port 15672 or 15671";

impl Request {
    pub(super) fn put<const N: usize>(path: [&str; N], body: Value) -> Self {
        Self { method: Method::PUT, path: path.map(str::to_owned).to_vec(), body }
    }

    pub(super) fn bind(vhost: &str, exchange: &str, queue: &str, key: &str) -> Self {
        let path = ["bindings", vhost, "e", exchange, "q", queue];
        Self { method: Method::POST, ..Self::put(path, json!({"routing_key": key, "arguments": {}})) }
    }
}

/// Returns a secret as the body of a request spells it.
fn in_json(secret: &str) -> String {
    let quoted = Value::from(secret).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}
