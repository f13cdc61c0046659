//! Servers that a Sentinel watches.

use std::time::Duration;

use windlass::ErrorKind;

use crate::support::{Direction, Logs, Ports, Proxy, Server, log_to, receive, until, until_some};
use crate::traffic::start_waiting;
use crate::{assert_works, plain, run, start, url};

async fn watch(primary: &Server, line: &str) -> Server {
    start(&["--sentinel", &format!("sentinel monitor shop 127.0.0.1 {} 1", primary.port()), line]).await
}

/// Lets a Sentinel name another primary. In one request, so that no client finds the service unknown in between.
async fn redirect(sentinel: &Server, primary: &Server) {
    let mut both = redis::pipe();
    both.cmd("SENTINEL").arg(&["REMOVE", "shop"]);
    both.cmd("SENTINEL").arg(&["MONITOR", "shop", "127.0.0.1"]).arg(primary.port()).arg(1);
    both.exec_async(&mut plain(sentinel).await).await.unwrap();
}

#[tokio::test]
async fn publishers_and_sources_follow_a_failover() {
    let primary = start(&["--repl-diskless-sync-delay", "0"]).await;
    let replica = start(&["--replicaof", "127.0.0.1", &primary.port().to_string()]).await;
    let (old, new) = (plain(&primary).await, plain(&replica).await);
    until("the replica is ready", async || run::<String>(&new, "INFO").await.contains("link_status:up"))
        .await;
    for redis in [&old, &new] {
        run::<()>(redis, "ACL SETUSER worker on >secret ~* +@all -@admin -@dangerous").await;
        run::<()>(redis, "SELECT 2").await;
    }
    let (stopped, sentinel) = (Ports::claim().unwrap(), watch(&primary, "").await);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", stopped.plain, sentinel.port());
    let broker = windlass::open(&format!("redis+sentinel://worker:secret@{hosts}/shop/2")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let subscriber = broker.subscribe("news").await.unwrap();
    broker.broadcast("news", "before").await.unwrap();
    broker.publish("orders", "before").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    until("the replica has the message", async || run::<u32>(&new, "XLEN orders").await == 1).await;
    let watcher = plain(&sentinel).await;
    until("the Sentinel knows the replica", async || {
        run::<String>(&watcher, "INFO").await.contains("slaves=1")
    })
    .await;

    primary.kill();
    run::<()>(&watcher, "SENTINEL SET shop down-after-milliseconds 2000 failover-timeout 5000").await;
    until("publishing works again", async || broker.publish("orders", "after").await.is_ok()).await;
    let first = until_some("a message arrives", async || source.receive().await.ok()).await;
    assert_eq!([first.message.body(), receive(&source).await.message.body()], ["before", "after"]);
    broker.broadcast("news", "after").await.unwrap();
    for body in ["before", "after"] {
        let delivery = until_some("a broadcast arrives", async || subscriber.receive().await.ok()).await;
        assert_eq!(delivery.message.body(), body);
    }
}

/// During a planned failover, the old primary accepts messages that the new one never gets.
#[tokio::test]
async fn a_primary_that_still_runs_is_left_when_the_sentinel_names_another() {
    let (old, new) = (start(&[]).await, start(&[]).await);
    let sentinel = watch(&old, "").await;
    let broker =
        windlass::open(&format!("redis+sentinel://127.0.0.1:{}/shop", sentinel.port())).await.unwrap();
    run::<()>(&plain(&new).await, "XADD orders * body lamp").await;
    assert_eq!(broker.stats("orders").await.unwrap_err().kind(), ErrorKind::NotFound);
    let redis = plain(&sentinel).await;
    run::<u32>(&redis, "CLIENT KILL TYPE normal").await;
    run::<()>(&redis, "SENTINEL REMOVE shop").await;
    run::<()>(&redis, &format!("SENTINEL MONITOR shop 127.0.0.1 {} 1", new.port())).await;
    until("the new primary answers", async || broker.stats("orders").await.is_ok()).await;
}

#[tokio::test]
async fn a_sentinel_has_the_login_of_its_servers_or_its_own() {
    let primary = start(&["--requirepass", "secret"]).await;
    for (password, query) in [("secret", ""), ("other", "?sentinel_password=other")] {
        let sentinel = watch(&primary, &format!("requirepass {password}")).await;
        let url = format!("redis+sentinel://:secret@127.0.0.1:{}/shop", sentinel.port());
        assert_works(&windlass::open(&format!("{url}{query}")).await.unwrap(), "orders").await;
        let error = windlass::open(&format!("{url}?sentinel_password=wrong")).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unauthorized && error.to_string().contains("sentinel_password"));
    }
}

#[tokio::test]
async fn a_wrong_service_or_scheme_is_named() {
    let primary = start(&[]).await;
    let sentinel = watch(&primary, "").await;
    for (url, kind, fix) in [
        (format!("redis+sentinel://127.0.0.1:{}/other", sentinel.port()), ErrorKind::NotFound, "\"other\""),
        (format!("redis+sentinel://127.0.0.1:{}", sentinel.port()), ErrorKind::Invalid, "/service"),
        (url(&sentinel), ErrorKind::Invalid, "redis+sentinel://"),
    ] {
        let error = windlass::open(&url).await.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(fix), "{error}");
    }
}

#[tokio::test]
async fn an_idle_source_leaves_a_primary_that_still_runs() {
    let (old, new) = (start(&[]).await, start(&[]).await);
    let sentinel = watch(&old, "").await;
    let broker =
        windlass::open(&format!("redis+sentinel://127.0.0.1:{}/shop", sentinel.port())).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let receiving = start_waiting(&old, &broker.source("orders").await.unwrap()).await;
    run::<()>(&plain(&new).await, "XADD orders * body lamp").await;
    redirect(&sentinel, &new).await;
    assert_eq!(receiving.await.unwrap().message.body(), "lamp");
}

/// Checks that the healthy Sentinel is asked while the client still waits for the silent one, and then lets it answer.
async fn expect_overtaking(silent: &Proxy, healthy: &Proxy) {
    let asked = healthy.counts().accepted;
    healthy.stall(Direction::ToClient, true);
    silent.swallow(Direction::ToClient, true);
    healthy.until(|counts| counts.accepted > asked).await;
    assert!(silent.counts().open() > 0, "the client has waited for the timeout of the silent Sentinel");
    healthy.stall(Direction::ToClient, false);
}

#[tokio::test]
async fn a_silent_sentinel_does_not_delay_connecting() {
    let primary = start(&[]).await;
    let sentinel = watch(&primary, "").await;
    let [silent, healthy] = [sentinel.port(); 2].map(Proxy::start);
    let url = format!("redis+sentinel://127.0.0.1:{},127.0.0.1:{}/shop", silent.port(), healthy.port());
    tokio::join!(expect_overtaking(&silent, &healthy), windlass::open(&url)).1.unwrap();
}

#[tokio::test]
async fn a_silent_sentinel_does_not_delay_a_failover() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let old = start(&[]).await;
    let new = start(&[]).await;
    let sentinel = watch(&old, "").await;
    let [silent, healthy] = [sentinel.port(); 2].map(Proxy::start);
    let url = format!("redis+sentinel://127.0.0.1:{},127.0.0.1:{}/shop", silent.port(), healthy.port());
    // The client must begin with the first Sentinel, however slow that is.
    healthy.refuse(true).await;
    let broker = windlass::open(&url).await.unwrap();
    run::<()>(&plain(&new).await, "XADD orders * body lamp").await;
    healthy.refuse(false).await;

    expect_overtaking(&silent, &healthy).await;
    redirect(&sentinel, &new).await;
    until("the client follows", async || broker.stats("orders").await.is_ok()).await;
    assert_eq!(logs.count("cannot ask a Sentinel"), 0, "a question has timed out");
}

#[tokio::test]
async fn a_slow_sentinel_is_used_if_no_other_answers() {
    let (primary, stopped) = (start(&[]).await, Ports::claim().unwrap());
    let sentinel = watch(&primary, "").await;
    let proxy = Proxy::start(sentinel.port());
    proxy.delay(Direction::ToClient, Duration::from_millis(500));
    let url = format!("redis+sentinel://127.0.0.1:{},127.0.0.1:{}/shop", proxy.port(), stopped.plain);
    assert_works(&windlass::open(&url).await.unwrap(), "orders").await;
}
