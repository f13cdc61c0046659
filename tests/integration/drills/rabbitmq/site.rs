//! The cluster on which the drills of RabbitMQ take turns, because it starts slowly.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Mutex;

use crate::drill::{Drill, Load, QUEUE};
use crate::support::Logs;
use crate::support::rabbit::{Cluster, Node, Options};

/// Is empty after a drill has failed, because that may have left nodes dead.
static CLUSTER: Mutex<Option<Cluster>> = Mutex::const_new(None);
static COUNT: AtomicU32 = AtomicU32::new(1);

/// A virtual host with the queue of one drill.
pub(super) struct Site {
    cluster: Cluster,
    scheme: &'static str,
    pub(super) vhost: String,
}

impl Site {
    /// Runs a drill, which must leave all nodes running.
    pub(super) async fn visit(scheme: &'static str, drill: impl AsyncFnOnce(&Self) -> String) -> String {
        let mut turn = CLUSTER.lock().await;
        let cluster = match turn.take() {
            Some(cluster) => cluster,
            // The others give up a frozen node, and then return its deliveries. By default, each step takes 60 s.
            None => {
                let options = Options::new().config("net_ticktime = 20");
                Cluster::start(options.config("consumer_disconnected_timeout = 10000")).await
            }
        };
        let site =
            Self { cluster, scheme, vhost: format!("drill-{}", COUNT.fetch_add(1, Ordering::Relaxed)) };
        let management = site.cluster.nodes[0].management();
        management.put_vhost(&site.vhost).await;
        let broker = windlass::open(&site.url(&[site.first()])).await.unwrap();
        broker.create_queue(QUEUE).await.unwrap();
        drop(broker);
        assert_eq!(site.cluster.leader(&site.vhost, QUEUE).await.name(), site.first().name());
        let seen = drill(&site).await;
        site.cluster.until_whole().await;
        management.delete_vhost(&site.vhost).await;
        *turn = Some(site.cluster);
        seen
    }

    /// Returns the node that leads the queue at first, and that clients try first.
    pub(super) fn first(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    pub(super) fn nodes(&self) -> [&Node; 3] {
        self.cluster.nodes.each_ref()
    }

    pub(super) fn url(&self, nodes: &[&Node]) -> String {
        let hosts: Vec<_> = nodes.iter().map(|node| format!("127.0.0.1:{}", node.amqp_port())).collect();
        format!("{}://guest:guest@{}/{}", self.scheme, hosts.join(","), self.vhost)
    }

    /// Starts a drill whose URL names all nodes.
    pub(super) async fn start(&self, logs: &Logs, load: Load) -> Drill {
        Drill::start(&self.url(&self.nodes()), logs, load).await
    }

    /// Starts a drill whose URL names only the first node.
    pub(super) async fn start_on_first(&self, logs: &Logs, load: Load) -> Drill {
        Drill::start(&self.url(&[self.first()]), logs, load).await
    }

    /// Sends a request to the management API. `{}` in the path stands for the virtual host.
    pub(super) async fn manage(&self, method: &str, path: &str, body: Option<serde_json::Value>) {
        let path = path.replace("{}", &self.vhost);
        let (status, reply) = self.first().management().request(method, &path, body.as_ref()).await;
        assert!((200..300).contains(&status), "{method} {path}: {status} {reply}");
    }
}
