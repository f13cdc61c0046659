//! BullMQ for Node as the other program. `BULLMQ_NODE` has the command that runs Node with its packages.

use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::bounded;

/// A process that runs `tests/integration/drivers/redis/bullmq/peer.mjs`. It is killed when it is dropped.
pub struct Node {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Node {
    /// Starts Node with this major version of BullMQ, for the Redis server on `port`.
    pub fn start(version: u8, port: u16) -> Self {
        let node = std::env::var("BULLMQ_NODE")
            .expect("BULLMQ_NODE is not set; run `export BULLMQ_NODE=$(tests/servers/bullmq)`");
        let mut command = Command::new(node);
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/drivers/redis/bullmq/peer.mjs"));
        command.args([version.to_string(), port.to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn().unwrap();
        Self { output: BufReader::new(process.stdout.take().unwrap()).lines(), process }
    }

    /// Runs the body of an async function, and returns its result. `peer.mjs` lists the names that it can use.
    pub async fn run(&mut self, code: &str) -> Value {
        let line = format!("{}\n", Value::from(code));
        self.process.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
        let reply = bounded(code, self.output.next_line()).await.unwrap().expect("Node runs");
        let mut reply: Value = serde_json::from_str(&reply).expect(&reply);
        assert!(reply["error"].is_null(), "{}\n{code}", reply["error"].as_str().unwrap_or_default());
        reply["value"].take()
    }
}
