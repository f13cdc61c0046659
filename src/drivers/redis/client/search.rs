//! Searches the keys of a server, or of all servers of a cluster.

use redis::cmd;

use super::connection::{Connection, address};
use super::session::{Request, Session};
use crate::error::Result;

const LIST_QUEUES: &str = "list queues";

impl Connection {
    /// Returns the keys of one type that match a pattern. Leaves out those that are not UTF-8.
    pub(crate) async fn search(&self, kind: &str, pattern: &str, in_cluster: bool) -> Result<Vec<String>> {
        let first = self.first.get().await?;
        if !in_cluster {
            return scan_keys(&first.session, kind, pattern).await;
        }
        let nodes: String =
            first.session.send(Request::new(LIST_QUEUES, cmd("CLUSTER").arg("NODES"))).await?;
        self.servers.learn(&nodes, &first.session.host);
        let mut keys = Vec::new();
        for host in primaries(&nodes).filter_map(|host| address(host, &first.session.host)) {
            keys.extend(scan_keys(&self.node_at(host).get().await?.session, kind, pattern).await?);
        }
        Ok(keys)
    }
}

async fn scan_keys(session: &Session, kind: &str, pattern: &str) -> Result<Vec<String>> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let mut scan = cmd("SCAN");
        scan.arg(cursor).arg(&["MATCH", pattern, "COUNT", "2000", "TYPE", kind]);
        let page: Vec<Vec<u8>>;
        (cursor, page) = session.send(Request::new(LIST_QUEUES, &scan)).await?;
        keys.extend(page.into_iter().filter_map(|key| String::from_utf8(key).ok()));
        if cursor == "0" {
            return Ok(keys);
        }
    }
}

/// Returns the addresses in a reply to `CLUSTER NODES` that have slots. The slots follow the first eight fields of a line.
fn primaries(nodes: &str) -> impl Iterator<Item = &str> {
    let lines = nodes.lines().filter(|line| line.split_whitespace().count() > 8);
    lines.filter_map(|line| line.split([' ', '@']).nth(1))
}
