//! Redis servers for tests, and a plain client.

use std::ops::RangeInclusive;

use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, cmd};

use super::wait::LIMIT;
use super::{Identity, Ports, Server, until};

pub async fn start(options: &[&str]) -> Server {
    Server::start("REDIS_SERVER", options).await
}

pub fn url(server: &Server) -> String {
    format!("redis://127.0.0.1:{}", server.port())
}

/// Connects without windlass.
pub async fn plain(server: &Server) -> MultiplexedConnection {
    // The default limits of 1 s and less are too short for a busy machine.
    let config =
        AsyncConnectionConfig::new().set_connection_timeout(Some(LIMIT)).set_response_timeout(Some(LIMIT));
    let client = redis::Client::open(url(server)).unwrap();
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

/// Runs a command, whose parts are separated by spaces.
pub async fn run<T: FromRedisValue>(redis: &MultiplexedConnection, command: &str) -> T {
    let (name, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let arguments: Vec<_> = arguments.split(' ').filter(|argument| !argument.is_empty()).collect();
    cmd(name).arg(arguments).query_async(&mut redis.clone()).await.unwrap()
}

/// Gives these slots of a cluster to a server. Redis 6 has no command for a range.
pub async fn add_slots(redis: &MultiplexedConnection, slots: RangeInclusive<u16>) {
    let slots = Vec::from_iter(slots);
    cmd("CLUSTER").arg("ADDSLOTS").arg(slots).exec_async(&mut redis.clone()).await.unwrap();
}

/// Joins the cluster of `other`, whose clients use `port`. The server names the port of its bus, because Redis 6 chooses it.
pub async fn meet(redis: &MultiplexedConnection, other: &Server, port: u16) {
    let nodes: String = run(&plain(other).await, "CLUSTER NODES").await;
    let own = nodes.lines().find(|line| line.contains("myself")).unwrap();
    let bus = own.split(['@', ',', ' ']).nth(2).unwrap();
    run::<()>(redis, &format!("CLUSTER MEET 127.0.0.1 {port} {bus}")).await;
}

/// The slots of each server of a [`cluster`].
pub const SLOTS: [RangeInclusive<u16>; 3] = [0..=5460, 5461..=10922, 10923..=16383];

/// Starts three servers that share the slots.
pub async fn cluster() -> (Ports, Vec<Server>) {
    let ports = Ports::claim().unwrap();
    let buses = [ports.plain, ports.tls, ports.management].map(|port| port.to_string());
    let start = |bus| async move { start(&["--cluster-enabled", "yes", "--cluster-port", bus]).await };
    let servers = join_all(buses.iter().map(|bus| start(bus))).await;
    for (server, slots) in servers.iter().zip(SLOTS) {
        let redis = plain(server).await;
        add_slots(&redis, slots).await;
        meet(&redis, &servers[0], servers[0].port()).await;
    }
    for server in &servers {
        let redis = plain(server).await;
        until("the cluster is ready", async || {
            run::<String>(&redis, "CLUSTER INFO").await.contains("cluster_state:ok")
        })
        .await;
    }
    (ports, servers)
}

/// A server with a second port for TLS.
pub struct Encrypted {
    pub server: Server,
    pub ports: Ports,
    pub ca_file: String,
}

pub fn write(ports: &Ports, name: &str, text: &str) -> String {
    let file = crate::scratch_folder().join(format!("redis-{}-{name}.pem", ports.tls));
    std::fs::write(&file, text).unwrap();
    file.to_str().unwrap().to_owned()
}

pub async fn encrypted(authority: &str, identity: &Identity, options: &[&str]) -> Encrypted {
    let ports = Ports::claim().unwrap();
    let ca_file = write(&ports, "ca", authority);
    let (certificate, key) =
        (write(&ports, "certificate", &identity.certificate), write(&ports, "key", &identity.key));
    let files = ["--tls-ca-cert-file", &ca_file, "--tls-cert-file", &certificate, "--tls-key-file", &key];
    let server = start(&[options, &["--tls-port", &ports.tls.to_string()], &files].concat()).await;
    Encrypted { server, ports, ca_file }
}
