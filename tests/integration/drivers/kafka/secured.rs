//! A shared broker with logins, certificates and permissions. It creates topics for any client that asks for that.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::OnceCell;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, Error, ErrorKind, MessageSource, Result};

use crate::ack_next;
use crate::gate::Gate;
use crate::support::kafka::Kafka;
use crate::support::{Authority, Ports, Proxy, receive, until_some};

/// Each listener has a proxy, whose address it advertises. A test that disturbs a proxy needs its own listener.
const LISTENERS: [(&str, &str); 15] = [
    ("login", "SASL_PLAINTEXT"),
    ("tls", "SASL_SSL"),
    ("mutual", "SSL"),
    ("newpassword", "SASL_PLAINTEXT"),
    ("newcertificate", "SSL"),
    ("handshake", "SASL_PLAINTEXT"),
    ("late", "PLAINTEXT"),
    ("lost", "PLAINTEXT"),
    ("silent", "PLAINTEXT"),
    ("down", "PLAINTEXT"),
    ("distant", "PLAINTEXT"),
    ("closing", "PLAINTEXT"),
    ("counted", "PLAINTEXT"),
    ("waiting", "PLAINTEXT"),
    ("slow", "PLAINTEXT"),
];

/// Further listeners with logins, which have a [`Gate`] behind their proxy.
const GATED: [&str; 17] = [
    "extensions",
    "outlast",
    "expired",
    "soon",
    "quota",
    "quotacloses",
    "blame",
    "cutnew",
    "cutone",
    "cutmany",
    "cutmanynew",
    "cutjoin",
    "lagging",
    "laggingnew",
    "crawling",
    "idle",
    "newer",
];

/// Short sessions for the new protocol. A heartbeat times out after its interval, so that is near the default of 5 s.
const SESSIONS: &str = "group.consumer.min.session.timeout.ms=10000
    group.consumer.session.timeout.ms=10000
    group.consumer.heartbeat.interval.ms=4000";

fn all_listeners() -> impl Iterator<Item = (&'static str, &'static str)> {
    LISTENERS.into_iter().chain(GATED.map(|name| (name, "SASL_PLAINTEXT")))
}

/// A login for `PLAIN`. This user, the client certificates and clients without a login have all permissions.
pub(crate) const ROOT: &str = "r00t:s3cr3t";

/// The runtime of the proxies, which outlive that of a test.
static NETWORK: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

pub(crate) struct Secured {
    pub(crate) kafka: Kafka,
    folder: String,
    listeners: HashMap<&'static str, (Ports, Proxy)>,
    gates: HashMap<&'static str, Gate>,
    /// Ends with its input.
    operator: Mutex<Child>,
}

impl Secured {
    pub(crate) async fn shared() -> &'static Self {
        static SHARED: OnceCell<Secured> = OnceCell::const_new();
        SHARED.get_or_init(Self::start).await
    }

    async fn start() -> Self {
        let ports = Ports::claim().unwrap();
        let folder = format!("{}/kafka-{}", env!("CARGO_TARGET_TMPDIR"), ports.plain);
        write_certificates(&folder);
        let mut gates = HashMap::new();
        let listeners = HashMap::from_iter(all_listeners().map(|(name, _)| {
            let (ports, _runtime) = (Ports::claim().unwrap(), NETWORK.enter());
            gates.extend(GATED.contains(&name).then(|| (name, Gate::start(ports.plain))));
            let proxy = Proxy::start(gates.get(name).map_or(ports.plain, |gate| gate.port));
            (name, (ports, proxy))
        }));
        let settings = [addresses(&ports, &listeners), security(&folder), logins(), SESSIONS.into()];
        let kafka =
            Kafka::start(ports, &settings.iter().flat_map(|text| text.lines()).collect::<Vec<_>>()).await;
        let mut operator = Command::new(std::env::var("KAFKA_SERVER").unwrap());
        operator.args(["java", "drivers/kafka/Operator.java", &kafka.address()]);
        let operator = Mutex::new(operator.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        Self { kafka, folder, listeners, gates, operator }
    }

    pub(crate) fn proxy(&self, listener: &str) -> &Proxy {
        &self.listeners[listener].1
    }

    pub(crate) fn gate(&self, listener: &str) -> &Gate {
        &self.gates[listener]
    }

    /// Returns the port behind the proxy of a listener.
    pub(crate) fn direct_port(&self, listener: &str) -> u16 {
        self.listeners[listener].0.plain
    }

    /// Returns the path of `ca`, `client` or `client-key`. With `other-` before it, the file is from another authority.
    pub(crate) fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.folder)
    }

    /// Returns a URL. `login` may be empty.
    pub(crate) fn url(&self, listener: &str, login: &str, parameters: &str) -> String {
        let at = if login.is_empty() { "" } else { "@" };
        format!("kafka://{login}{at}127.0.0.1:{}?{parameters}", self.proxy(listener).port())
    }

    /// Runs a command of `Operator.java`.
    pub(crate) fn run(&self, command: &str) {
        let mut operator = self.operator.lock().unwrap();
        writeln!(operator.stdin.as_mut().unwrap(), "{command}").unwrap();
        let answer = BufReader::new(operator.stdout.as_mut().unwrap()).lines().next();
        assert_eq!(answer.expect(command).unwrap(), "done");
    }

    /// Connects as a new user, with permissions such as `Read topic orders`.
    pub(crate) async fn user(&self, name: &str, group: &str, permissions: &[&str]) -> Broker {
        self.run(&format!("password {name} SCRAM-SHA-256 s3cr3t"));
        permissions.iter().for_each(|permission| self.run(&format!("allow {name} {permission}")));
        let parameters = format!("sasl.mechanism=SCRAM-SHA-256&session.timeout.ms=6000&group={group}");
        windlass::open(&self.url("login", &format!("{name}:s3cr3t"), &parameters)).await.unwrap()
    }
}

fn write_certificates(folder: &str) {
    std::fs::create_dir_all(folder).unwrap();
    for prefix in ["", "other-"] {
        let write = |name, text: String| std::fs::write(format!("{folder}/{prefix}{name}"), text).unwrap();
        let authority = Authority::new(&format!("{prefix}authority"));
        let (server, client) = (authority.server(&["127.0.0.1"]), authority.client("client"));
        write("ca", authority.certificate());
        write("server", server.key + &server.certificate);
        write("client", client.certificate);
        write("client-key", client.key);
    }
}

fn addresses(ports: &Ports, listeners: &HashMap<&str, (Ports, Proxy)>) -> String {
    let mut advertised = format!("PLAINTEXT://127.0.0.1:{}", ports.plain);
    let mut bound = format!("{advertised},CONTROLLER://127.0.0.1:{}", ports.distribution);
    let mut protocols = "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned();
    for (name, protocol) in all_listeners() {
        let ((ports, proxy), name) = (&listeners[name], name.to_uppercase());
        bound += &format!(",{name}://127.0.0.1:{}", ports.plain);
        advertised += &format!(",{name}://127.0.0.1:{}", proxy.port());
        protocols += &format!(",{name}:{protocol}");
    }
    format!(
        "listeners={bound}
         advertised.listeners={advertised}
         listener.security.protocol.map={protocols}
         num.network.threads=1"
    )
}

fn security(folder: &str) -> String {
    // With `connections.max.reauth.ms`, a session ends with its token.
    format!(
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
         super.users=User:ANONYMOUS;User:r00t;User:CN=client
         auto.create.topics.enable=true
         connections.max.reauth.ms=3600000
         sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
         listener.name.handshake.sasl.enabled.mechanisms=PLAIN
         ssl.client.auth=required
         ssl.keystore.type=PEM
         ssl.keystore.location={folder}/server
         ssl.truststore.type=PEM
         ssl.truststore.location={folder}/ca"
    )
}

fn logins() -> String {
    let modules = [
        ("plain", r#"plain.PlainLoginModule required user_r00t="s3cr3t""#),
        ("scram-sha-256", "scram.ScramLoginModule required"),
        ("scram-sha-512", "scram.ScramLoginModule required"),
        ("oauthbearer", "oauthbearer.OAuthBearerLoginModule required"),
    ];
    let listeners = all_listeners().filter(|(_, protocol)| protocol.starts_with("SASL"));
    let lines = listeners.flat_map(|(name, _)| {
        modules.map(|(mechanism, module)| {
            format!("listener.name.{name}.{mechanism}.sasl.jaas.config=org.apache.kafka.common.security.{module};\n")
        })
    });
    lines.collect()
}

/// Uses each kind of client: publishes, counts, retries, dead-letters, redrives and acks a record of an empty queue.
pub(crate) async fn exercise(broker: &Broker, queue: &str) {
    broker.publish(queue, "lamp").await.unwrap();
    assert_eq!(broker.stats(queue).await.unwrap().ready, 1);
    let source = broker.source(queue).await.unwrap();
    for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    assert_eq!(DeadLetters::new(broker, queue).redrive().await.unwrap().done, 1);
    assert_eq!(ack_next(&source).await.body(), "lamp");
    source.close().await.unwrap();
}

/// Asserts that a call has failed with this kind, with these words, and without a login.
#[track_caller]
pub(crate) fn assert_fails<T>(result: Result<T>, kind: ErrorKind, words: &str) -> Error {
    let Err(error) = result else { panic!("no error with {words:?}") };
    assert!(
        error.kind() == kind && error.to_string().contains(words),
        "no {kind:?} with {words:?}: {error:?}"
    );
    assert_no_login(&format!("{error:?}"));
    error
}

#[track_caller]
pub(crate) fn assert_no_login(text: &str) {
    assert_eq!(text.lines().find(|line| ROOT.split(':').any(|secret| line.contains(secret))), None);
}

/// Acks the next record, and returns its body. Errors must be transient, so that a consumer would go on.
pub(crate) async fn ack_after_outage(source: &Arc<dyn MessageSource>) -> bytes::Bytes {
    let next =
        async || source.receive().await.inspect_err(|error| assert!(error.is_transient(), "{error:?}")).ok();
    let delivery = until_some("a record arrives", next).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message.body().clone()
}
