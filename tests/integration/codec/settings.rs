//! Credentials, TLS and invalid settings.

use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use windlass::ErrorKind;
use windlass::codec::{ConfluentAvro, ConfluentJson, ConfluentProtobuf, SchemaRegistry};
use windlass::error::BoxError;

use crate::server::{Server, failure};
use crate::support::Authority;
use crate::{Item, assert_fails, assert_invalid, decode, lamp, record};

async fn read(registry: &SchemaRegistry) -> Result<Item, BoxError> {
    decode(&ConfluentAvro::new(registry)?, &record("avro")).await
}

#[tokio::test]
async fn credentials_are_sent() {
    let server = Server::start().await;
    let in_url = SchemaRegistry::new(server.url.replace("//", "//key:a%2Fb@") + "/prefix/");
    for (login, registry) in [
        ("Basic a2V5OmEvYg==", server.registry().basic_auth("key", "a/b")),
        ("Bearer token", server.registry().bearer_token("token\n")),
        ("Basic a2V5OmEvYg==", in_url),
    ] {
        server.state().login = Some(login);
        assert_fails(read(&server.registry()).await, ErrorKind::Unauthorized, "401");
        assert_eq!(read(&registry).await.unwrap(), lamp());
    }
    assert_eq!(server.state().requests.last().unwrap(), "GET /prefix/schemas/ids/1");
}

#[tokio::test]
async fn no_output_has_a_secret() {
    let server = Server::start().await;
    let host = server.url.trim_start_matches("http://");
    let mut registries =
        vec![server.registry().basic_auth("us3r", "s3cr3t"), server.registry().bearer_token("s3cr3t")];
    for (name, value) in [("Authorization", "Bearer s3cr3t"), ("X-Key: s3cr3t", ""), ("X-Key", "s3cr3t\0")] {
        registries.push(server.registry().header(name, value));
    }
    registries.push(server.registry().client_certificate("s3cr3t", "s3cr3t"));
    for password in
        ["s3cr3t", "a@s3cr3t", "s3cr3t%ff", "s3cr3t/", "1/s3cr3t", "1?s3cr3t", "1#s3cr3t", "1\\s3cr3t"]
    {
        // Even a parser that takes the user for the host stays on this machine.
        registries.push(SchemaRegistry::new(format!("http://127.0.0.1:{password}@{host}")));
    }
    registries.push(SchemaRegistry::new(format!("us3r:s3cr3t@{host}")));
    for login in [Some("Bearer other"), Some("Bearer s3cr3t")] {
        // The server repeats a wrong header, and then the right token.
        server.state().login = login;
        server.state().reply = Some(failure(500, "s3cr3t"));
        for registry in &registries {
            let codecs = (
                ConfluentAvro::new(registry),
                ConfluentJson::new(registry),
                ConfluentProtobuf::new(registry, "A"),
            );
            let text = format!("{registry:?} {codecs:?} {:?}", read(registry).await.unwrap_err());
            assert!(!["s3cr3t", "us3r", "Basic "].iter().any(|secret| text.contains(secret)), "{text}");
        }
    }
}

#[test]
fn invalid_settings_are_refused_with_the_fix() {
    let valid = || SchemaRegistry::new("http://127.0.0.1:1");
    for (registry, text) in [
        (SchemaRegistry::new("localhost:8081"), "the URL is invalid; write `https://"),
        (SchemaRegistry::new("http://127.0.0.1:1/x@localhost"), "percent-encode"),
        (valid().timeout(Duration::ZERO), "`timeout` must be greater than 0"),
        (valid().client_certificate("client.pem", "client.key"), "the contents of the PEM files"),
        (valid().header("a b", "c"), "a `header` name"),
        (valid().header("a", "b\nc"), "the header `a` contains control characters"),
        (valid().header("Authorization", "a").bearer_token("b"), "remove one"),
        (valid().context(":.staging:"), "pass only the context's name"),
        (valid().ca("ca.pem"), "the contents of the PEM files"),
        (valid().bearer_token("a\nb"), "control characters"),
    ] {
        assert_invalid(ConfluentAvro::new(&registry), text);
    }
}

/// Serves the API of `server` over TLS, and returns the URL.
async fn secure(server: &Server, authority: &Authority, checks_clients: bool) -> String {
    let acceptor = authority.acceptor(checks_clients.then_some(authority));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, target) =
        (format!("https://{}", listener.local_addr().unwrap()), server.url.replace("http://", ""));
    tokio::spawn(async move {
        loop {
            let Ok(mut client) = acceptor.accept(listener.accept().await.unwrap().0).await else { continue };
            let mut server = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    url
}

#[tokio::test]
async fn https_needs_the_private_authority() {
    let (server, authority) = (Server::start().await, Authority::new("shop"));
    let registry =
        SchemaRegistry::new(secure(&server, &authority, false).await).timeout(crate::support::LIMIT);
    for registry in [registry.clone(), registry.clone().ca(Authority::new("other").certificate())] {
        assert_fails(read(&registry).await, ErrorKind::Disconnected, "`SchemaRegistry::ca`");
    }
    assert_eq!(read(&registry.ca(authority.certificate())).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_client_certificate_and_further_headers_are_sent() {
    let server = Server::start().await;
    let authority = Authority::new("shop");
    let registry = SchemaRegistry::new(secure(&server, &authority, true).await)
        .timeout(crate::support::LIMIT)
        .ca(authority.certificate())
        .header("X-Api-Key", "key\n");
    // With TLS 1.3, the client may see the closed connection before the reason.
    assert_fails(read(&registry).await, ErrorKind::Disconnected, "check");
    let identity = authority.client("consumer");
    assert_eq!(read(&registry.client_certificate(identity.certificate, identity.key)).await.unwrap(), lamp());
    assert_eq!(server.state().headers["x-api-key"], "key");
}
