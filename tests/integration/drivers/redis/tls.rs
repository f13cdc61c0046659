//! Encrypted connections.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use windlass::redis::Redis;

use crate::support::redis::{add_slots, encrypted, meet, write};
use crate::support::{Authority, Identity, Ports, until};
use crate::{assert_works, plain, run};

/// Returns a certificate as from `openssl req -x509`: an authority without a host name.
fn self_signed() -> Identity {
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Identity { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

#[tokio::test]
async fn an_unknown_issuer_is_refused_unless_it_is_trusted_or_the_check_is_off() {
    let authority = Authority::new("windlass");
    let identity = authority.server(&["localhost"]);
    let redis = encrypted(&authority.certificate(), &identity, &["--tls-auth-clients", "no"]).await;
    let (port, ca_file) = (redis.ports.tls, &redis.ca_file);
    let url = format!("rediss://localhost:{port}");
    assert_works(&Redis::new(&url).ca_file(ca_file).connect().await.unwrap(), "orders").await;
    for end in ["", "?ssl_cert_reqs=required", "?ssl=false", "?tls_verify=full#insecure"] {
        let error = windlass::open(&format!("{url}{end}")).await.unwrap_err();
        assert!(error.to_string().contains("tls_verify=none") && !error.is_transient(), "{error}");
    }
    for url in [
        format!("{url}?tls_verify=none"),
        format!("{url}/0?ssl_cert_reqs=CERT_NONE"),
        format!("{url}/#insecure"),
        format!("valkeys://127.0.0.1:{port}?tls_ca_file={ca_file}&tls_server_name=localhost"),
        format!("redis://127.0.0.1:{port}?ssl_ca_certs={ca_file}&ssl_check_hostname=False"),
        format!("redis://localhost:{port}?ssl=True&skip_verify=true"),
    ] {
        assert_works(&windlass::open(&url).await.expect(&url), "orders").await;
    }
}

#[tokio::test]
async fn a_pinned_certificate_works_and_a_missing_client_certificate_is_named() {
    let (authority, identity) = (Authority::new("clients"), self_signed());
    let redis = encrypted(&authority.certificate(), &identity, &[]).await;
    let (ports, client) = (&redis.ports, authority.client("worker"));
    let url = format!(
        "rediss://localhost:{}?tls_ca_file={}",
        ports.tls,
        write(ports, "pin", &identity.certificate)
    );
    let error = windlass::open(&url).await.unwrap_err();
    assert!(error.to_string().contains("tls_certificate_file"), "{error}");
    let (certificate, key) =
        (write(ports, "client", &client.certificate), write(ports, "client-key", &client.key));
    let url = format!("{url}&ssl_certfile={certificate}&ssl_keyfile={key}");
    assert_works(&windlass::open(&url).await.unwrap(), "orders").await;
}

#[tokio::test]
async fn each_server_of_a_cluster_gets_the_same_certificates() {
    let (identity, ports) = (self_signed(), Ports::claim().unwrap());
    let start = async |bus: u16| {
        let options =
            ["--cluster-enabled", "yes", "--tls-cluster", "yes", "--cluster-port", &bus.to_string()];
        encrypted(&identity.certificate, &identity, &options).await
    };
    let (named, other) = (start(ports.plain).await, start(ports.tls).await);
    let redis = plain(&other.server).await;
    add_slots(&redis, 0..=16383).await;
    meet(&redis, &named.server, named.ports.tls).await;
    for redis in [redis, plain(&named.server).await] {
        let is_ready = async || run::<String>(&redis, "CLUSTER INFO").await.contains("cluster_state:ok");
        until("the cluster is ready", is_ready).await;
    }
    let (pin, key) = (&named.ca_file, write(&ports, "key", &identity.key));
    let files = format!("tls_ca_file={pin}&tls_certificate_file={pin}&tls_key_file={key}");
    let broker = windlass::open(&format!("rediss://localhost:{}?{files}", named.ports.tls)).await.unwrap();
    assert_works(&broker, "orders").await;
}

/// The certificate has only the name. Redis 6 cannot announce one.
#[tokio::test]
async fn the_servers_of_a_cluster_are_reached_under_their_announced_names() {
    let (authority, ports) = (Authority::new("windlass"), Ports::claim().unwrap());
    let identity = authority.server(&["localhost"]);
    let start = async |bus: u16| {
        let options =
            ["--cluster-enabled", "yes", "--tls-auth-clients", "no", "--cluster-port", &bus.to_string()];
        encrypted(&authority.certificate(), &identity, &options).await
    };
    let (named, other) = (start(ports.plain).await, start(ports.tls).await);
    let (first, second) = (plain(&named.server).await, plain(&other.server).await);
    if run::<String>(&second, "INFO server").await.contains("redis_version:6.") {
        return crate::support::skip("Redis 6 cannot announce host names");
    }
    run::<()>(&second, "CONFIG SET cluster-announce-hostname localhost").await;
    add_slots(&second, 0..=16383).await;
    meet(&second, &named.server, named.server.port()).await;
    for redis in [&first, &second] {
        let has = async |command, text| run::<String>(redis, command).await.contains(text);
        until("the cluster is ready", async || has("CLUSTER INFO", "cluster_state:ok").await).await;
        until("the name is known", async || has("CLUSTER NODES", ",localhost").await).await;
    }
    let url = format!("rediss://localhost:{}?tls_ca_file={}", named.ports.tls, named.ca_file);
    let (redirected, deserted) = (windlass::open(&url).await.unwrap(), windlass::open(&url).await.unwrap());
    assert_works(&redirected, "orders").await;
    assert_eq!(redirected.list_queues().await.unwrap().len(), 2);
    named.server.kill();
    until("the other server is used", async || deserted.publish("orders", "lamp").await.is_ok()).await;
}
