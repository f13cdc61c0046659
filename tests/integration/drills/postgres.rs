//! The events of PostgreSQL, alone and with a standby.

use std::process::Command;

use tokio_postgres::{Client, NoTls};

use crate::drill::{Drill, LEASE, Load, QUEUE};
use crate::server;
use crate::support::{Logs, Server, until, until_some};
use crate::table::drills;

drills! {
    "PostgreSQL", logs;
    long late_start "the service starts before its broker" => alone(async |node, url| server::late_start(node, url, logs).await);
    short restart "the server crashes and restarts" => alone(async |node, url| server::restart(node, url, logs, Load::Busy).await);
    long idle_restart "the same, while idle" => alone(async |node, url| server::restart(node, url, logs, Load::Idle).await);
    long freeze "the server freezes" => alone(async |node, url| server::freeze(node, url, logs).await);
    long killed_primary "the primary dies, and a replica takes over" => kill_primary(logs);
    short switchover "a planned switchover" => switch_over(logs, Load::Busy);
    long idle_switchover "a planned switchover, while idle" => switch_over(logs, Load::Idle);
    long demoted "the first server of the URL is demoted by hand" => demote(logs, Load::Busy);
    long idle_demoted "the first server of the URL is demoted by hand, while idle" => demote(logs, Load::Idle);
    long read_only "the only server of the URL is read-only for a while" => forbid_writes(logs, Load::Busy);
    long fenced "the primary is set to read-only, and a replica takes over, while idle" => fence(logs);
    long idle_read_only "the only server of the URL is read-only for a while, while idle" => forbid_writes(logs, Load::Idle);
    long full_disk "the disk is full" => fill_disk(logs);
    long clock_jump "the server's clock jumps forward" => jump_clock(logs);
    long permission "a permission goes and returns" => revoke(logs);
    long emptied "an operator empties the queue" => empty(logs);
    short recreated "the queue is deleted and created again" => recreate(logs);
    long edited "an operator ends all leases" => go_on(logs, "UPDATE windlass.messages SET leased_until = now()");
    long rewritten "an operator runs `VACUUM FULL`" => rewrite(logs);
    long stale_statistics "the statistics are stale" => go_on(logs, "VACUUM ANALYZE windlass.messages");
    long old_snapshot "a transaction stays open" => go_on(logs, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()");
}

fn url(user: &str, servers: &[&Server]) -> String {
    let hosts: Vec<_> = servers.iter().map(|server| format!("127.0.0.1:{}", server.port())).collect();
    format!("postgres://{user}@{}/postgres?{LEASE}", hosts.join(","))
}

/// Connects as the owner, as soon as the server is ready.
async fn connect(server: &Server) -> Client {
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", server.port());
    let (client, connection) =
        until_some("the server is ready", async || tokio_postgres::connect(&url, NoTls).await.ok()).await;
    tokio::spawn(connection);
    client
}

async fn run(server: &Server, sql: &str) {
    connect(server).await.batch_execute(sql).await.unwrap();
}

async fn ask(server: &Server, value: &str) -> String {
    connect(server).await.query_one(&format!("SELECT ({value})::text"), &[]).await.unwrap().get(0)
}

async fn start(first_options: &[&str]) -> Server {
    let server = Server::start("POSTGRES_SERVER", &[first_options, &["-c", "fsync=off"]].concat()).await;
    run(&server, "").await;
    server
}

async fn alone(event: impl AsyncFnOnce(&Server, &str) -> String) -> String {
    let server = start(&[]).await;
    event(&server, &url("postgres", &[&server])).await
}

async fn with_standby(logs: &Logs, load: Load) -> (Server, Server, Drill) {
    let primary = start(&[]).await;
    let standby = start(&["--standby-of", &primary.port().to_string()]).await;
    let drill = Drill::start(&url("postgres", &[&primary, &standby]), logs, load).await;
    (primary, standby, drill)
}

async fn kill_primary(logs: &Logs) -> String {
    let (primary, standby, mut drill) = with_standby(logs, Load::Busy).await;
    drill.stops(async { primary.kill() }).await;
    drill.may_have_lost();
    run(&standby, "SELECT pg_promote()").await;
    drill.finish().await
}

/// A fast shutdown sends all changes to the standby.
async fn shut_down(server: &Server) {
    let file = server.data().join("postmaster.pid");
    let pid = std::fs::read_to_string(&file).unwrap().lines().next().unwrap().to_owned();
    assert!(Command::new("sh").args(["-c", r#"kill -s INT "$0""#, &pid]).status().unwrap().success());
    until("the server has stopped", async || !file.exists()).await;
}

async fn switch_over(logs: &Logs, load: Load) -> String {
    let (primary, standby, mut drill) = with_standby(logs, load).await;
    drill.stops(shut_down(&primary)).await;
    run(&standby, "SELECT pg_promote()").await;
    drill.finish().await
}

/// The old primary returns before the promotion, so for a while both servers accept connections, and neither a write.
async fn demote(logs: &Logs, load: Load) -> String {
    let (first, second, mut drill) = with_standby(logs, load).await;
    let source = format!("host=127.0.0.1 port={} user=postgres", second.port());
    run(&first, &format!("ALTER SYSTEM SET primary_conninfo = '{source}'")).await;
    drill.stops(shut_down(&first)).await;
    std::fs::write(first.data().join("standby.signal"), "").unwrap();
    first.restart().await;
    assert_eq!(ask(&first, "pg_is_in_recovery()").await, "true");
    run(&second, "SELECT pg_promote()").await;
    let seen = drill.finish().await;
    until("the old primary follows the new one", async || {
        ask(&second, "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'").await == "1"
    })
    .await;
    seen
}

/// Some hosts do this when the disk is nearly full. It also applies to open sessions.
async fn forbid_writes(logs: &Logs, load: Load) -> String {
    let server = start(&[]).await;
    let set = async |value: &str| {
        run(&server, &format!("ALTER SYSTEM SET default_transaction_read_only = {value}")).await;
        run(&server, "SELECT pg_reload_conf()").await;
        until("the setting applies", async || {
            ask(&server, "current_setting('transaction_read_only')").await == value
        })
        .await;
    };
    let mut drill = Drill::start(&url("postgres", &[&server]), logs, load).await;
    drill.stops(Box::pin(set("on"))).await;
    drill.names("write").await;
    set("off").await;
    drill.finish().await
}

/// The old primary keeps its connections, and gets none of the new messages.
async fn fence(logs: &Logs) -> String {
    let (primary, standby, mut drill) = with_standby(logs, Load::Idle).await;
    run(&primary, "ALTER SYSTEM SET default_transaction_read_only = on").await;
    drill.stops(run(&primary, "SELECT pg_reload_conf()")).await;
    run(&standby, "SELECT pg_promote()").await;
    drill.finish().await
}

async fn jump_clock(logs: &Logs) -> String {
    let server = start(&["--movable-clock"]).await;
    server::jump_clock(&server, &url("postgres", &[&server]), logs).await
}

/// The table cannot grow. The consumer works as long as its rows fit into their pages.
async fn fill_disk(logs: &Logs) -> String {
    let server = start(&["--fillable-disk"]).await;
    let mut drill = Drill::start(&url("postgres", &[&server]), logs, Load::Busy).await;
    // A vacuum would free space in the table.
    run(&server, "ALTER TABLE windlass.messages SET (autovacuum_enabled = off)").await;
    server::set_disk_full(&server, true);
    drill.refuses(server::NO_SPACE).await;
    server::set_disk_full(&server, false);
    drill.finish().await
}

/// Each run locks the table, and moves all rows, including those of the messages in flight.
async fn rewrite(logs: &Logs) -> String {
    let server = start(&[]).await;
    let drill = Drill::start(&url("postgres", &[&server]), logs, Load::Busy).await;
    let (backlog, file) = (drill.add_backlog().await, "pg_relation_filenode('windlass.messages')");
    for _ in 0..10 {
        let before = ask(&server, file).await;
        run(&server, "VACUUM FULL windlass.messages").await;
        assert_ne!(ask(&server, file).await, before);
    }
    drill.until_handled(backlog).await;
    drill.finish().await
}

async fn revoke(logs: &Logs) -> String {
    let server = start(&[]).await;
    windlass::open(&url("postgres", &[&server])).await.unwrap().create_queue(QUEUE).await.unwrap();
    let grant = "GRANT USAGE ON SCHEMA windlass TO worker; GRANT SELECT ON windlass.queues TO worker;
        GRANT SELECT, INSERT, UPDATE, DELETE ON windlass.messages TO worker";
    run(&server, &format!("CREATE ROLE worker LOGIN; {grant}")).await;
    let mut drill = Drill::start(&url("worker", &[&server]), logs, Load::Busy).await;
    drill.stops(run(&server, "REVOKE DELETE ON windlass.messages FROM worker")).await;
    run(&server, grant).await;
    drill.finish().await
}

/// Runs SQL in a session that stays open, and then sends many messages through the queue.
async fn go_on(logs: &Logs, sql: &str) -> String {
    let server = start(&[]).await;
    let (drill, session) =
        (Drill::start(&url("postgres", &[&server]), logs, Load::Busy).await, connect(&server).await);
    session.batch_execute(sql).await.unwrap();
    drill.burst().await;
    drill.finish().await
}

async fn empty(logs: &Logs) -> String {
    let server = start(&[]).await;
    let mut drill = Drill::start(&url("postgres", &[&server]), logs, Load::Busy).await;
    run(&server, "TRUNCATE windlass.messages RESTART IDENTITY").await;
    drill.may_have_lost();
    drill.finish().await
}

async fn recreate(logs: &Logs) -> String {
    let server = start(&[]).await;
    let mut drill = Drill::start(&url("postgres", &[&server]), logs, Load::Busy).await;
    let broker = drill.broker.clone();
    drill.stops(async { broker.delete_queue(QUEUE).await.unwrap() }).await;
    drill.may_have_lost();
    broker.create_queue(QUEUE).await.unwrap();
    drill.finish().await
}
