//! URLs, logins, TLS, Sentinels and clusters. The tests of Redis cover the shared code in depth.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind};

use crate::support::redis::{cluster, encrypted};
use crate::support::{Authority, Logs, log_to, receive};
use crate::{Shop, ack_next, plain, run, start, url};

/// Sends a job through a delay, a retry, the dead letters and a redrive.
async fn assert_works(broker: &Broker, queue: &str) {
    broker.create_queue(queue).await.unwrap();
    broker.publish_after(queue, "lamp", Duration::from_millis(1)).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    for nack in [Nack::retry("test"), Nack::dead_letter("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    assert_eq!(DeadLetters::new(broker, queue).redrive().await.unwrap().done, 1);
    assert_eq!(ack_next(&source).await.body(), "lamp");
    source.close().await.unwrap();
    broker.delete_queue(queue).await.unwrap();
}

#[tokio::test]
async fn a_prefix_and_a_database_can_be_chosen() {
    let mut shop = Shop::open(6).await;
    let add = "await (await open('Bestellungen ä', { prefix: 'shop:{eu}', connection: { ...connection, db: 2 } })).add('job', 7)";
    shop.node.run(add).await;
    let broker = windlass::open(&format!("{}/2?prefix=shop:{{eu}}", url(&shop.server))).await.unwrap();
    assert_eq!(ack_next(&broker.source("Bestellungen ä").await.unwrap()).await.body(), "7");
    assert_eq!(broker.stats("orders").await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_wrong_url_is_refused_with_the_fix() {
    for (url, fix) in [
        ("bullmq://", "such as `bullmq://"),
        ("bullmq://127.0.0.1/bull", "such as `bullmq://"),
        ("bullmq+sentinel://127.0.0.1", "such as `bullmq+sentinel://"),
        ("bullmq://127.0.0.1?prefix=", "`prefix` must be"),
        ("bullmq://127.0.0.1?keep_completed=all", "a number"),
        ("bullmq://127.0.0.1?use_tls=1", "`bullmqs://`"),
    ] {
        let error = windlass::open(url).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(fix), "{url}: {error}");
    }
}

#[tokio::test]
async fn a_misspelled_parameter_is_refused() {
    let server = start(&[]).await;
    for (name, value) in [("tsl", "true"), ("wait_for_replica", "1")] {
        let error = windlass::open(&format!("{}?{name}={value}", url(&server))).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains(&format!("`{name}` is unknown")), "{error}");
    }
}

#[tokio::test]
async fn a_server_that_evicts_jobs_is_refused() {
    let server = start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).await;
    let error = windlass::open(&url(&server)).await.unwrap_err();
    assert!(!error.is_transient() && error.to_string().contains("`maxmemory-policy noeviction`"), "{error}");
    run::<()>(&plain(&server).await, "CONFIG SET maxmemory 0").await;
    windlass::open(&url(&server)).await.unwrap();
}

#[tokio::test]
async fn an_encrypted_connection_with_a_login_works() {
    let authority = Authority::new("windlass");
    let options = ["--tls-auth-clients", "no", "--requirepass", "s3cr3t"];
    let redis = encrypted(&authority.certificate(), &authority.server(&["localhost"]), &options).await;
    let url = |password| format!("bullmqs://:{password}@localhost:{}", redis.ports.tls);
    let trusting = |password| format!("{}?tls_ca_file={}", url(password), redis.ca_file);
    assert_works(&windlass::open(&trusting("s3cr3t")).await.unwrap(), "orders").await;
    assert_eq!(windlass::open(&trusting("wrong")).await.unwrap_err().kind(), ErrorKind::Unauthorized);
    let error = format!("{:?}", windlass::open(&url("s3cr3t")).await.unwrap_err());
    assert!(error.contains("tls_ca_file") && !error.contains("s3cr3t"), "{error}");
}

#[tokio::test]
async fn a_sentinel_names_the_server() {
    let primary = start(&[]).await;
    let sentinel =
        start(&["--sentinel", &format!("sentinel monitor shop 127.0.0.1 {} 1", primary.port())]).await;
    let url = format!("bullmq+sentinel://127.0.0.1:{}/shop", sentinel.port());
    assert_works(&windlass::open(&url).await.unwrap(), "orders").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_needs_braces() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[0])).await.unwrap();
    let error = broker.create_queue("orders").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("braces"), "{error}");
    // Each is on another server.
    for queue in ["{a}", "{b}", "{c}"] {
        assert_works(&broker, queue).await;
    }
    assert_works(&windlass::open(&format!("{}?prefix={{bull}}", url(&servers[0]))).await.unwrap(), "orders")
        .await;
}

#[tokio::test]
async fn a_server_that_evicts_locks_causes_a_warning() {
    let (server, logs) =
        (start(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]).await, Logs::default());
    let _guard = log_to(logs.clone());
    windlass::open(&url(&server)).await.unwrap();
    assert!(logs.text().contains("may evict job locks"), "{}", logs.text());
}
