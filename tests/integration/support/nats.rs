//! A private NATS server, and the programs that use it without windlass.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use async_nats::jetstream::{self, Context};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use windlass::Broker;
use windlass::clock::{SystemClock, within};

use super::ports::Ports;
use super::processes::Process;
use super::server::Server;
use super::wait::{LIMIT, bounded, until, until_at_most, until_some};

/// The time limit for a question that is repeated.
const PATIENCE: Duration = Duration::from_secs(3);

/// The time after the first election in which all nodes must have joined their cluster.
const JOIN_LIMIT: Duration = Duration::from_secs(10);

pub struct Nats {
    pub server: Server,
    /// Has the configuration, and the files that it names.
    folder: PathBuf,
    monitor_port: u16,
}

impl Nats {
    pub async fn start() -> Self {
        Self::with_config("", &[]).await
    }

    /// Starts a server with a configuration, in which `FOLDER` stands for the folder of the `files`.
    pub async fn with_config(config: &str, files: &[(&str, &str)]) -> Self {
        Self::on(Ports::claim().unwrap(), config, files).await
    }

    pub async fn on(ports: Ports, config: &str, files: &[(&str, &str)]) -> Self {
        let folder = crate::scratch_folder().join(format!("nats-{}", ports.plain));
        std::fs::create_dir_all(&folder).unwrap();
        let config = config.replace("FOLDER", folder.to_str().unwrap());
        let config = format!("http: '127.0.0.1:{}'\n{config}", ports.management);
        for (name, content) in files.iter().chain([&("nats.conf", &*config)]) {
            std::fs::write(folder.join(name), content).unwrap();
        }
        let (file, pid) = (folder.join("nats.conf"), folder.join("pid"));
        Self {
            monitor_port: ports.management,
            server: Server::start_on(
                ports,
                "NATS_SERVER",
                &["--config", file.to_str().unwrap(), "--pid", pid.to_str().unwrap()],
            )
            .await,
            folder,
        }
    }

    /// Returns the path of one of the files.
    pub fn file(&self, name: &str) -> String {
        self.folder.join(name).to_str().unwrap().to_owned()
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.server.port())
    }

    pub fn url(&self) -> String {
        format!("nats://{}", self.address())
    }

    pub async fn broker(&self) -> Broker {
        windlass::open(&self.url()).await.unwrap()
    }

    pub async fn plain(&self) -> Plain {
        Plain::connect(vec![self.url()]).await
    }

    pub async fn plain_as(&self, user: &str, password: &str) -> Plain {
        let options = async_nats::ConnectOptions::with_user_and_password(user.into(), password.into());
        let client = bounded("a plain client connects", Box::pin(options.connect(self.url()))).await.unwrap();
        Plain { jetstream: jetstream::new(client.clone()), client }
    }

    /// Sends a signal to the server, and returns its process id.
    fn signal(&self, name: &str) -> u32 {
        let pid = std::fs::read_to_string(self.file("pid")).unwrap();
        assert!(
            Command::new("sh").args(["-c", r#"kill -s "$0" "$1""#, name, &pid]).status().unwrap().success()
        );
        pid.parse().unwrap()
    }

    /// Replaces a text in the configuration of a node, and waits until the node has loaded it.
    pub async fn edit_config(&self, old: &str, new: &str) {
        let file = self.file("nats.conf");
        let loaded_at = async || self.monitor("varz").await["config_load_time"].as_str().map(String::from);
        let before = until_some("the node answers", loaded_at).await;
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
        self.signal("HUP");
        until("the configuration is loaded", async || loaded_at().await.is_some_and(|time| time != before))
            .await;
    }

    /// Starts the lame duck mode, and waits until the server has ended.
    pub async fn retire(&self) {
        let pid = self.signal("USR2");
        until("the server has ended", async || Process::alive(pid).is_none()).await;
    }

    /// Returns a page of the monitoring of a node, such as `connz`. It is null while the node does not answer.
    pub async fn monitor(&self, page: &str) -> Value {
        let ask = async {
            let mut socket = TcpStream::connect(("127.0.0.1", self.monitor_port)).await.ok()?;
            socket.write_all(format!("GET /{page} HTTP/1.0\r\n\r\n").as_bytes()).await.ok()?;
            let mut answer = String::new();
            socket.read_to_string(&mut answer).await.ok()?;
            serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
        };
        within(&SystemClock, PATIENCE, ask).await.flatten().unwrap_or_default()
    }

    async fn until_healthy(&self) {
        let check = async || (self.monitor("healthz").await["status"] == "ok").then_some(());
        if until_at_most(LIMIT, check).await.is_none() {
            let health = self.monitor("healthz").await;
            let log = self.server.log();
            // Each check adds a line.
            let lines = Vec::from_iter(log.lines().filter(|line| !line.contains("Healthcheck failed")));
            panic!("a node is not healthy after {LIMIT:?}: {health}\n{}", lines.join("\n"));
        }
    }

    /// Publishes header lines that the crate `async-nats` would refuse, and waits until a stream has the message.
    pub async fn publish_raw(&self, subject: &[u8], lines: &[u8], body: &[u8]) {
        let mut socket = BufReader::new(TcpStream::connect(self.address()).await.unwrap());
        let headers = [b"NATS/1.0\r\n", lines, b"\r\n"].concat();
        let sizes = format!(" reply {} {}\r\n", headers.len(), headers.len() + body.len());
        let start = b"CONNECT {\"headers\":true}\r\nSUB reply 1\r\nHPUB ";
        socket
            .write_all(&[start, subject, sizes.as_bytes(), &headers, body, b"\r\n"].concat())
            .await
            .unwrap();
        let mut lines = socket.lines();
        loop {
            let line = bounded("the server answers", lines.next_line()).await.unwrap().unwrap();
            assert!(!line.contains("error") && !line.starts_with("-ERR"), "{line}");
            if line.contains("\"seq\"") {
                return;
            }
        }
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

/// Three servers, named `n0` to `n2`.
pub struct Cluster {
    pub nodes: Vec<Nats>,
}

impl Cluster {
    pub async fn start() -> Self {
        Self::with_config(|_| String::new(), &[]).await
    }

    /// Starts the nodes with more configuration for each number, and waits until they can store three replicas.
    pub async fn with_config(config: impl Fn(usize) -> String, files: &[(&str, &str)]) -> Self {
        // About one in 20 new clusters of NATS 2.10 settles on two members, before any client has connected. The third node
        // then stays out for minutes, so such a cluster is replaced.
        until_some("a cluster has three members", async || {
            let cluster = Self::start_unchecked(&config, files).await;
            cluster.admits_all_nodes().await.then_some(cluster)
        })
        .await
    }

    /// Waits for the first election. Returns true if the third node joins soon after it.
    async fn admits_all_nodes(&self) -> bool {
        until("there is a leader", async || self.count_followers().await > 0).await;
        let has_all = async || {
            for node in &self.nodes {
                let view = node.monitor("jsz").await["meta_cluster"].take();
                if view["cluster_size"] != self.nodes.len() || node.monitor("healthz").await["status"] != "ok"
                {
                    return None;
                }
            }
            (self.count_followers().await >= 2).then_some(())
        };
        until_at_most(JOIN_LIMIT, has_all).await.is_some()
    }

    /// Starts the nodes, and does not wait for their election.
    pub async fn start_unchecked(config: impl Fn(usize) -> String, files: &[(&str, &str)]) -> Self {
        let all = [(); 3].map(|()| Ports::claim().unwrap());
        let routes = all.each_ref().map(|ports| format!("nats://127.0.0.1:{}", ports.distribution)).join(",");
        let mut nodes = Vec::new();
        for (number, ports) in all.into_iter().enumerate() {
            let (routing, more) = (ports.distribution, config(number));
            let config = format!(
                "server_name: n{number}\n\
                 cluster {{ name: test, listen: '127.0.0.1:{routing}', routes: [{routes}] }}\n{more}"
            );
            nodes.push(Nats::on(ports, &config, files).await);
        }
        Self { nodes }
    }

    /// Waits until all nodes run, know a leader, and are up to date with their streams and consumers.
    pub async fn until_whole(&self) {
        for node in &self.nodes {
            node.until_healthy().await;
        }
        until("the leader knows all nodes", async || self.count_followers().await >= 2).await;
    }

    /// Returns the number of nodes that the leader reports as up to date.
    async fn count_followers(&self) -> usize {
        let mut known = 0;
        for node in &self.nodes {
            let peers = node.monitor("jsz").await["meta_cluster"]["replicas"].take();
            known += peers.as_array().into_iter().flatten().filter(|peer| peer["current"] == true).count();
        }
        known
    }

    /// Returns a URL with all nodes, and with these parameters.
    pub fn url(&self, parameters: &str) -> String {
        let hosts: Vec<_> = self.nodes.iter().map(Nats::address).collect();
        format!("nats://{}?{parameters}", hosts.join(","))
    }

    /// Connects another program to any node. It moves to another one if that stops.
    pub async fn plain(&self) -> Plain {
        Plain::connect(self.nodes.iter().map(Nats::url).collect()).await
    }

    /// Waits until a stream or a consumer has a leader, and returns the number of that node.
    ///
    /// `endpoint` is `STREAM.INFO.<stream>` or `CONSUMER.INFO.<stream>.<consumer>`.
    pub async fn leader(&self, endpoint: &str) -> usize {
        let plain = self.plain().await;
        until_some("there is a leader", async || {
            let info = plain.try_call(endpoint, Value::Null).await?;
            info["cluster"]["leader"].as_str()?.strip_prefix('n')?.parse().ok()
        })
        .await
    }
}

/// A server with the domain `hub`, and its leaf node with the domain `leaf`.
pub struct HubAndLeaf {
    pub hub: Nats,
    pub leaf: Nats,
}

impl HubAndLeaf {
    pub async fn start() -> Self {
        let (of_hub, of_leaf) = (Ports::claim().unwrap(), Ports::claim().unwrap());
        let link = format!("127.0.0.1:{}", of_hub.distribution);
        let config = |name: &str, leafnodes: String| {
            format!("server_name: {name}\njetstream {{ domain: {name} }}\nleafnodes {{ {leafnodes} }}")
        };
        let hub = config("hub", format!("listen: '{link}'"));
        let leaf = config("leaf", format!("remotes: [{{ url: 'nats://{link}' }}]"));
        let both = Self { hub: Nats::on(of_hub, &hub, &[]).await, leaf: Nats::on(of_leaf, &leaf, &[]).await };
        both.until_linked().await;
        both
    }

    /// Waits until each server reaches the JetStream of the other.
    pub async fn until_linked(&self) {
        for (server, other) in [(&self.leaf, "hub"), (&self.hub, "leaf")] {
            let client = server.plain().await.client;
            let ask = async || client.request(format!("$JS.{other}.API.INFO"), "".into()).await.is_ok();
            until("the leaf node is linked", ask).await;
        }
    }
}

/// The client of another program.
pub struct Plain {
    pub client: async_nats::Client,
    pub jetstream: Context,
}

impl Plain {
    pub async fn connect(urls: Vec<String>) -> Self {
        let client = bounded("a plain client connects", Box::pin(async_nats::connect(urls))).await.unwrap();
        Self { jetstream: jetstream::new(client.clone()), client }
    }

    /// Calls the API of JetStream. Returns `None` if it fails or does not answer, as in an election.
    pub async fn try_call(&self, endpoint: &str, request: Value) -> Option<Value> {
        let body = if request.is_null() { String::new() } else { request.to_string() };
        let request = async_nats::Request::new().payload(body.into()).timeout(Some(PATIENCE));
        let reply = self.client.send_request(format!("$JS.API.{endpoint}"), request).await.ok()?;
        serde_json::from_slice(&reply.payload).ok().filter(|reply: &Value| reply.get("error").is_none())
    }

    /// Calls the API of JetStream, and checks that it succeeds.
    pub async fn call(&self, endpoint: &str, request: Value) -> Value {
        let body = if request.is_null() { String::new() } else { request.to_string() };
        let request = async_nats::Request::new().payload(body.into()).timeout(None);
        let reply = bounded(endpoint, self.client.send_request(format!("$JS.API.{endpoint}"), request)).await;
        let reply: Value = serde_json::from_slice(&reply.unwrap().payload).unwrap();
        assert_eq!(reply.get("error"), None, "{endpoint}");
        reply
    }

    /// Creates a stream. `ORDERS` has the subjects `orders.>`, unless the settings have others.
    pub async fn add_stream(&self, name: &str, settings: Value) {
        let config = json!({ "name": name, "subjects": [format!("{}.>", name.to_lowercase())] });
        self.call(&format!("STREAM.CREATE.{name}"), merge(config, settings)).await;
    }

    pub async fn edit_stream(&self, name: &str, settings: Value) {
        let config = self.call(&format!("STREAM.INFO.{name}"), Value::Null).await["config"].take();
        self.call(&format!("STREAM.UPDATE.{name}"), merge(config, settings)).await;
    }

    /// Creates a durable pull consumer, with the defaults of the server.
    pub async fn add_consumer(&self, stream: &str, name: &str, settings: Value) {
        let config = merge(json!({ "name": name, "durable_name": name, "ack_policy": "explicit" }), settings);
        let request = json!({ "stream_name": stream, "config": config });
        self.call(&format!("CONSUMER.CREATE.{stream}.{name}"), request).await;
    }

    pub async fn consumer(&self, stream: &str, name: &str) -> Value {
        self.call(&format!("CONSUMER.INFO.{stream}.{name}"), Value::Null).await
    }

    /// Returns the number of messages in a stream.
    pub async fn count(&self, stream: &str) -> u64 {
        self.call(&format!("STREAM.INFO.{stream}"), Value::Null).await["state"]["messages"].as_u64().unwrap()
    }

    pub async fn publish(&self, subject: &str, body: impl Into<bytes::Bytes>) {
        let request = async_nats::Request::new().payload(body.into()).timeout(None);
        let reply = bounded(subject, self.client.send_request(subject.to_owned(), request)).await.unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&reply.payload).unwrap().get("error"), None);
    }

    /// Returns the block of headers and the body of the last message on a subject.
    pub async fn last(&self, stream: &str, subject: &str) -> (Vec<u8>, Vec<u8>) {
        use base64::Engine as _;
        let reply = self.call(&format!("STREAM.MSG.GET.{stream}"), json!({ "last_by_subj": subject })).await;
        let decode = |name: &str| {
            base64::engine::general_purpose::STANDARD
                .decode(reply["message"][name].as_str().unwrap_or(""))
                .unwrap()
        };
        (decode("hdrs"), decode("data"))
    }

    /// Returns true if the server can delay messages.
    pub fn has_schedules(&self) -> bool {
        self.client.is_server_compatible(2, 12, 0)
    }
}

fn merge(mut config: Value, settings: Value) -> Value {
    config.as_object_mut().unwrap().extend(settings.as_object().cloned().unwrap());
    config
}
