//! A private cluster of three RabbitMQ nodes.

use super::management::segment;
use super::node::Node;
use super::options::Options;
use super::wait::{until, until_some};

pub struct Cluster {
    pub nodes: [Node; 3],
}

impl Cluster {
    /// Returns when all nodes have joined.
    pub async fn start(options: Options) -> Self {
        let options = options.cookie(uuid::Uuid::new_v4().simple().to_string());
        let first = Node::start(options.clone()).await;
        let options = options
            .config("cluster_formation.peer_discovery_backend = classic_config")
            .config(format!("cluster_formation.classic_config.nodes.1 = {}", first.name()));
        // Nodes that start together can form a separate cluster.
        let second = Node::start(options.clone()).await;
        let cluster = Self { nodes: [first, second, Node::start(options).await] };
        cluster.until_whole().await;
        cluster
    }

    /// Waits until each node sees all three run.
    pub async fn until_whole(&self) {
        for node in &self.nodes {
            until("the cluster has three nodes", async || {
                let listed = node.management().try_get("/api/nodes").await.unwrap_or_default();
                listed.as_array().into_iter().flatten().filter(|node| node["running"] == true).count() == 3
            })
            .await;
        }
    }

    /// Returns the node that leads a quorum queue, or has a classic queue.
    pub async fn leader(&self, vhost: &str, queue: &str) -> &Node {
        let path = format!("/api/queues/{}/{}", segment(vhost), segment(queue));
        until_some("the queue has a leader", async || {
            let queue = self.nodes[0].management().try_get(&path).await?;
            self.nodes.iter().find(|node| queue["node"] == node.name())
        })
        .await
    }
}
