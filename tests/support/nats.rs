//! A private NATS server, and the programs that use it without windlass.

use std::path::{Path, PathBuf};

use async_nats::jetstream::{self, Context};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use windlass::Broker;

use super::ports::Ports;
use super::server::Server;
use super::wait::bounded;

pub(crate) struct Nats {
    pub(crate) server: Server,
    /// Has the configuration, and the files that it names.
    folder: PathBuf,
}

impl Nats {
    pub(crate) async fn start() -> Self {
        Self::with_config("", &[]).await
    }

    /// Starts a server with a configuration, in which `FOLDER` stands for the folder of the `files`.
    pub(crate) async fn with_config(config: &str, files: &[(&str, &str)]) -> Self {
        Self::on(Ports::claim().unwrap(), config, files).await
    }

    pub(crate) async fn on(ports: Ports, config: &str, files: &[(&str, &str)]) -> Self {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("nats-{}", ports.plain));
        std::fs::create_dir_all(&folder).unwrap();
        let config = config.replace("FOLDER", folder.to_str().unwrap());
        for (name, content) in files.iter().chain([&("nats.conf", &*format!("debug: false\n{config}"))]) {
            std::fs::write(folder.join(name), content).unwrap();
        }
        let file = folder.join("nats.conf");
        Self {
            server: Server::start_on(ports, "NATS_SERVER", &["--config", file.to_str().unwrap()]).await,
            folder,
        }
    }

    /// Returns the path of one of the files.
    pub(crate) fn file(&self, name: &str) -> String {
        self.folder.join(name).to_str().unwrap().to_owned()
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.server.port())
    }

    pub(crate) fn url(&self) -> String {
        format!("nats://{}", self.address())
    }

    pub(crate) async fn broker(&self) -> Broker {
        windlass::open(&self.url()).await.unwrap()
    }

    pub(crate) async fn plain(&self) -> Plain {
        let client =
            bounded("a plain client connects", Box::pin(async_nats::connect(self.url()))).await.unwrap();
        Plain { jetstream: jetstream::new(client.clone()), client }
    }

    /// Publishes header lines that the crate `async-nats` would refuse, and waits until a stream has the message.
    pub(crate) async fn publish_raw(&self, subject: &[u8], lines: &[u8], body: &[u8]) {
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

/// The client of another program.
pub(crate) struct Plain {
    pub(crate) client: async_nats::Client,
    pub(crate) jetstream: Context,
}

impl Plain {
    /// Calls the API of JetStream, and checks that it succeeds.
    pub(crate) async fn call(&self, endpoint: &str, request: Value) -> Value {
        let body = if request.is_null() { String::new() } else { request.to_string() };
        let request = async_nats::Request::new().payload(body.into()).timeout(None);
        let reply = bounded(endpoint, self.client.send_request(format!("$JS.API.{endpoint}"), request)).await;
        let reply: Value = serde_json::from_slice(&reply.unwrap().payload).unwrap();
        assert_eq!(reply.get("error"), None, "{endpoint}");
        reply
    }

    /// Creates a stream. `ORDERS` has the subjects `orders.>`, unless the settings have others.
    pub(crate) async fn add_stream(&self, name: &str, settings: Value) {
        let config = json!({ "name": name, "subjects": [format!("{}.>", name.to_lowercase())] });
        self.call(&format!("STREAM.CREATE.{name}"), merge(config, settings)).await;
    }

    pub(crate) async fn edit_stream(&self, name: &str, settings: Value) {
        let config = self.call(&format!("STREAM.INFO.{name}"), Value::Null).await["config"].take();
        self.call(&format!("STREAM.UPDATE.{name}"), merge(config, settings)).await;
    }

    /// Creates a durable pull consumer, with the defaults of the server.
    pub(crate) async fn add_consumer(&self, stream: &str, name: &str, settings: Value) {
        let config = merge(json!({ "name": name, "durable_name": name, "ack_policy": "explicit" }), settings);
        let request = json!({ "stream_name": stream, "config": config });
        self.call(&format!("CONSUMER.CREATE.{stream}.{name}"), request).await;
    }

    pub(crate) async fn consumer(&self, stream: &str, name: &str) -> Value {
        self.call(&format!("CONSUMER.INFO.{stream}.{name}"), Value::Null).await
    }

    /// Returns the number of messages in a stream.
    pub(crate) async fn count(&self, stream: &str) -> u64 {
        self.call(&format!("STREAM.INFO.{stream}"), Value::Null).await["state"]["messages"].as_u64().unwrap()
    }

    pub(crate) async fn publish(&self, subject: &str, body: impl Into<bytes::Bytes>) {
        let request = async_nats::Request::new().payload(body.into()).timeout(None);
        let reply = bounded(subject, self.client.send_request(subject.to_owned(), request)).await.unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&reply.payload).unwrap().get("error"), None);
    }

    /// Returns the block of headers and the body of the last message on a subject.
    pub(crate) async fn last(&self, stream: &str, subject: &str) -> (Vec<u8>, Vec<u8>) {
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
    pub(crate) fn has_schedules(&self) -> bool {
        self.client.is_server_compatible(2, 12, 0)
    }
}

fn merge(mut config: Value, settings: Value) -> Value {
    config.as_object_mut().unwrap().extend(settings.as_object().cloned().unwrap());
    config
}
