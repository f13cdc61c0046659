//! URLs, logins, and warnings about the settings of a server.

use std::path::Path;
use std::time::Duration;

use windlass::connection::{Credentials, Settings};
use windlass::error::Chain;
use windlass::redis::Redis;
use windlass::{Connector, ErrorKind};

use crate::support::{Logs, Ports, Server, log_to, until};
use crate::{after, assert_works, plain, run, start, url};

#[tokio::test]
async fn a_wrong_password_is_an_error_that_hides_it() {
    let server = start(&["--requirepass", "right"]).await;
    for login in ["", ":wrong-secret@", "somebody:wrong-secret@"] {
        let error = windlass::open(&format!("redis://{login}127.0.0.1:{}", server.port())).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", Chain(&error));
        let text = format!("{} {error:?}", Chain(&error));
        assert!(!text.contains("secret") && !text.contains("somebody"), "{text}");
    }
    windlass::open(&format!("redis://:right@127.0.0.1:{}", server.port())).await.unwrap();
}

#[tokio::test]
async fn a_missing_permission_is_an_error_that_hides_the_user() {
    let server = start(&[]).await;
    run::<()>(&plain(&server).await, "ACL SETUSER somebody on >secret ~* +@all -xadd").await;
    let broker =
        windlass::open(&format!("redis://somebody:secret@127.0.0.1:{}", server.port())).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let error = broker.publish("orders", "").await.unwrap_err();
    let text = format!("{} {error:?}", Chain(&error));
    assert_eq!(error.kind(), ErrorKind::Refused, "{text}");
    assert!(text.contains("'xadd'") && !text.contains("somebody"), "{text}");
}

#[tokio::test]
async fn connecting_fails_at_once_if_waiting_cannot_help() {
    let server = start(&[]).await;
    let error = windlass::open(&format!("{}/99", url(&server))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{}", Chain(&error));
    run::<()>(&plain(&server).await, "ACL SETUSER somebody on >secret ~* +@all -select").await;
    let refused = windlass::open(&format!("redis://somebody:secret@127.0.0.1:{}/1", server.port())).await;
    let error = refused.unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false), "{}", Chain(&error));
}

#[tokio::test]
async fn invalid_options_are_named() {
    let error = Redis::new("redis://host").lease(Duration::ZERO).connect().await.unwrap_err().to_string();
    assert!(error.contains("lease"), "{error}");
    let error = Redis::new("rediss://host").ca_file("/missing.pem").connect().await.unwrap_err().to_string();
    assert!(error.contains("/missing.pem"), "{error}");
    let error = Redis::new("redis://user:secret@host:port").connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(!format!("{} {error:?}", Chain(&error)).contains("secret"));
}

#[tokio::test]
async fn a_server_that_may_lose_messages_causes_one_warning() {
    for (options, expected) in [
        (&[][..], 0),
        (&["--appendonly", "no"], 1),
        // Without a memory limit, nothing is evicted.
        (&["--maxmemory-policy", "allkeys-lru"], 0),
        // Only keys with a time to live.
        (&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"], 0),
    ] {
        let server = start(options).await;
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let broker = windlass::open(&url(&server)).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        broker.source("orders").await.unwrap().close().await.unwrap();
        assert_eq!(logs.text().matches("WARN").count(), expected, "{options:?}");
    }
}

#[tokio::test]
async fn a_server_that_evicts_queues_is_refused() {
    let server = start(&["--maxmemory", "5mb", "--maxmemory-policy", "allkeys-lru"]).await;
    let error = windlass::open(&url(&server)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false));
    assert!(error.to_string().contains("`maxmemory-policy noeviction`"), "{error}");
    run::<()>(&plain(&server).await, "CONFIG SET maxmemory-policy noeviction").await;
    assert_works(&windlass::open(&url(&server)).await.unwrap(), "orders").await;
}

#[tokio::test]
async fn urls_of_hosts_and_other_clients_reach_their_database() {
    let (server, redis, _) = after(&["ACL SETUSER worker on >secret ~* +@all", "SELECT 2"]).await;
    for url in [
        " REDIS://HOST/2\n",
        "valkey://HOST/2/",
        "redis://:unneeded@HOST/2",
        "redis://HOST/2?db=2&protocol=resp3&username=worker&password=secret",
        "redis://HOST/2?family=0&socket_timeout=5&ssl=False&ssl_cert_reqs=none#insecure",
        "redis://HOST/2?maxRetriesPerRequest=3&pool_size=5",
    ] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let broker = windlass::open(&url.replace("HOST", &format!("127.0.0.1:{}", server.port()))).await;
        broker.unwrap().create_queue("orders").await.unwrap();
        assert_eq!(run::<u32>(&redis, "DEL orders").await, 1, "{url}");
        assert_eq!(logs.count("WARN"), 0, "{url}");
    }
}

#[tokio::test]
async fn a_parameter_that_would_be_ignored_is_refused() {
    let server = start(&[]).await;
    for (query, fix) in [
        ("tsl=true", "`tsl` is unknown"),
        ("wait_for_replica=1", "`wait_for_replica` is unknown"),
        ("sslmode=require", "`rediss://`"),
        ("db=2", "remove the parameter"),
        ("database=shop", "remove the parameter"),
        ("pass=top&secret", "%26"),
        ("password=top&secret", "%26"),
    ] {
        let url = format!("{}?{query}", url(&server));
        let error = windlass::open(&url).await.unwrap_err();
        let text = format!("{error} {error:?}");
        assert_eq!(error.kind(), ErrorKind::Invalid, "{url}");
        assert!(text.contains(fix) && !text.contains("secret"), "{url}: {text}");
    }
}

#[tokio::test]
async fn a_unix_socket_works() {
    let ports = Ports::claim().unwrap();
    let socket = Server::folder(ports.plain).join("redis.sock");
    let socket = socket.to_str().unwrap();
    let server =
        Server::start_on(ports, "REDIS_SERVER", &["--unixsocket", socket, "--requirepass", "a b"]).await;
    for url in [
        format!("unix://{socket}?pass=a+b&db=1"),
        format!("redis+unix:{socket}?user=default&pass=a%20b"),
        format!("redis://:a%20b@{}", socket.replace('/', "%2F")),
    ] {
        assert_works(&Redis::new(url).connect().await.unwrap(), "orders").await;
    }
    let second = windlass::open(&format!("redis://:a%20b@127.0.0.1:{}/1", server.port())).await.unwrap();
    assert_eq!(second.stats("orders").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_server_without_resp3_and_commands_for_administration_works() {
    let removed = ["HELLO", "INFO", "CLIENT", "CONFIG", "SCRIPT"].map(|name| ["--rename-command", name, ""]);
    let server = start(&[removed.as_flattened(), &["--requirepass", "secret"]].concat()).await;
    let broker = windlass::open(&format!("redis://:secret@127.0.0.1:{}", server.port())).await.unwrap();
    assert_works(&broker, "orders").await;
}

#[tokio::test]
async fn the_primary_is_found_among_several_hosts() {
    let primary = start(&[]).await;
    let replica = start(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    let broker = windlass::open(&format!("{},127.0.0.1:{}", url(&replica), primary.port())).await.unwrap();
    assert_works(&broker, "orders").await;
}

#[tokio::test]
async fn a_changed_password_is_used_after_a_lost_connection() {
    for has_function in [false, true] {
        let (server, redis, _) =
            after(&["ACL SETUSER worker on >first ~* +@all", "XADD orders * body a"]).await;
        let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("redis-{}-password", server.port()));
        std::fs::write(&file, "first").unwrap();
        let mut settings = Settings::new(format!("redis://worker@127.0.0.1:{}", server.port()));
        settings.password_file = (!has_function).then(|| file.clone());
        let mut connector = Connector::new(settings);
        if has_function {
            let file = file.clone();
            let read = move || Credentials::new(std::fs::read_to_string(&file).unwrap());
            connector = connector.credentials(move || std::future::ready(Ok(read())));
        }
        let source = connector.connect().await.unwrap().source("orders").await.unwrap();
        std::fs::write(&file, "second").unwrap();
        run::<()>(&redis, "ACL SETUSER worker resetpass >second").await;
        run::<()>(&redis, "ACL SETUSER default >unknown").await;
        assert!(run::<u32>(&redis, "CLIENT KILL USER worker").await > 0);
        until("the message arrives", async || source.receive().await.is_ok()).await;
    }
}
