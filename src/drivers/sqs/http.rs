//! The HTTP clients that the AWS SDK uses, built on reqwest, because the SDK's own client takes no client certificate.

use std::sync::Arc;
use std::time::Duration;

use aws_sdk_sqs::config::SharedHttpClient;
use aws_sdk_sqs::config::http::{HttpRequest, HttpResponse};
use aws_sdk_sqs::error::{BoxError, ConnectorError};
use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpConnector, http_client_fn,
};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder};

use crate::error::{Error, ErrorKind, Result};
use crate::network::connection::Tls;
use crate::network::tls::{Encryption, Trust};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a client for SQS, which uses the proxies of the environment.
pub(super) fn for_queues(tls: &Tls) -> Result<SharedHttpClient> {
    let client = build(Client::builder(), tls)?;
    let transport =
        SharedHttpConnector::new(Transport { http: client.clone(), https: client, timeout: None });
    Ok(http_client_fn(move |_, _| transport.clone()))
}

/// Returns a client for the issuers of credentials.
pub(super) fn for_credentials(tls: &Tls) -> Result<SharedHttpClient> {
    // The other settings describe the endpoint of SQS.
    let tls = Tls { ca_file: tls.ca_file.clone(), ..Tls::default() };
    // The metadata services use plain HTTP. A proxy would see the credentials, or return those of the wrong machine.
    let (http, https) = (build(Client::builder().no_proxy(), &tls)?, build(Client::builder(), &tls)?);
    Ok(http_client_fn(move |settings, _| {
        let timeout = settings.read_timeout();
        SharedHttpConnector::new(Transport { http: http.clone(), https: https.clone(), timeout })
    }))
}

fn build(builder: ClientBuilder, tls: &Tls) -> Result<Client> {
    let tls = Arc::unwrap_or_clone(Encryption::load(tls, Trust::FileAndSystem)?.config);
    let builder =
        builder.redirect(Policy::none()).connect_timeout(CONNECT_TIMEOUT).tls_backend_preconfigured(tls);
    builder.build().map_err(|error| Error::new(ErrorKind::Invalid, "connect").with_source(error))
}

/// Sends the SDK's requests, with a client for each URL scheme.
#[derive(Debug)]
struct Transport {
    http: Client,
    https: Client,
    timeout: Option<Duration>,
}

impl HttpConnector for Transport {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let client = if request.uri().starts_with("https:") { &self.https } else { &self.http };
        let exchanged = exchange(client.clone(), request, self.timeout);
        HttpConnectorFuture::new(async {
            exchanged.await.map_err(|error| match error.downcast::<reqwest::Error>() {
                Ok(error) if error.is_timeout() => ConnectorError::timeout(error.without_url().into()),
                Ok(error) => ConnectorError::io(error.without_url().into()),
                Err(error) => ConnectorError::other(error, None),
            })
        })
    }
}

async fn exchange(
    client: Client,
    request: HttpRequest,
    timeout: Option<Duration>,
) -> Result<HttpResponse, BoxError> {
    let body = request.body().bytes().ok_or("streaming request bodies are not supported")?.to_vec();
    let mut request = reqwest::Request::try_from(request.try_into_http1x()?.map(|_| body))?;
    *request.timeout_mut() = timeout;
    let mut reply = client.execute(request).await?;
    let (status, headers) = (reply.status(), std::mem::take(reply.headers_mut()));
    let mut response = HttpResponse::new(status.into(), reply.bytes().await?.into());
    *response.headers_mut() = headers.try_into()?;
    Ok(response)
}
