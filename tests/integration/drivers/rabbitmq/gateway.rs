//! A proxy that reads and changes the methods of AMQP 0-9-1, to imitate a hosted broker or another product.

use std::io;
use std::sync::Mutex;

use lapin::protocol::{AMQPClass, gen_class, parse_class};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::support::rabbit::Node;

const METHOD_FRAME: u8 = 1;
const FRAME_END: u8 = 0xCE;

/// The behaviour of one connection.
pub(crate) trait Rules: Clone + Send + 'static {
    /// Sees each method of both directions, and may change it. Returns false to end the connection.
    fn pass(&mut self, channel: u16, method: &mut AMQPClass) -> bool;
}

pub(crate) struct Gateway {
    pub(crate) url: String,
    _task: AbortOnDropHandle<()>,
}

impl Gateway {
    /// Each connection gets a clone of `rules`.
    pub(crate) async fn start(node: &Node, rules: impl Rules) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = node.uri_at(listener.local_addr().unwrap().port());
        let port = node.amqp_port();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (client, _) = listener.accept().await.unwrap();
                connections.spawn(forward(client, port, rules.clone()));
            }
        });
        Self { url, _task: AbortOnDropHandle::new(task) }
    }
}

async fn forward(mut client: TcpStream, port: u16, rules: impl Rules) -> io::Result<()> {
    let mut broker = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let mut protocol_header = [0; 8];
    client.read_exact(&mut protocol_header).await?;
    broker.write_all(&protocol_header).await?;

    let rules = Mutex::new(rules);
    let (from_client, to_client) = client.into_split();
    let (from_broker, to_broker) = broker.into_split();
    tokio::select! {
        ended = forward_frames(from_client, to_broker, &rules) => ended,
        ended = forward_frames(from_broker, to_client, &rules) => ended,
    }
}

async fn forward_frames(
    from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    rules: &Mutex<impl Rules>,
) -> io::Result<()> {
    let mut from = BufReader::new(from);
    loop {
        let kind = from.read_u8().await?;
        let channel = from.read_u16().await?;
        let mut payload = vec![0; from.read_u32().await? as usize];
        from.read_exact(&mut payload).await?;
        assert_eq!(from.read_u8().await?, FRAME_END);
        if kind == METHOD_FRAME {
            let (_, mut method) = parse_class(&payload[..]).unwrap();
            if !rules.lock().unwrap().pass(channel, &mut method) {
                return Ok(());
            }
            payload = gen_class(&method)(Vec::new().into()).unwrap().write;
        }
        let size = (payload.len() as u32).to_be_bytes();
        to.write_all(&[&[kind][..], &channel.to_be_bytes(), &size, &payload, &[FRAME_END]].concat()).await?;
    }
}
