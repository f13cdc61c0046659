//! A broker that is late to learn of a change of topics, as a busy one in a cluster is.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::kafka::Kafka;

const METADATA: [u8; 2] = 3_i16.to_be_bytes();

#[derive(Clone, Copy, Default, PartialEq)]
enum Mode {
    #[default]
    Current,
    /// Keeps the replies about topics.
    Remembering,
    /// Repeats them.
    Late,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// Each reply under its request. Both lack the correlation id.
    replies: HashMap<Vec<u8>, Vec<u8>>,
}

/// A proxy that passes one request at a time.
#[derive(Clone)]
struct LateBroker {
    port: u16,
    target: u16,
    state: Arc<Mutex<State>>,
}

impl LateBroker {
    async fn start(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let late = Self { port: listener.local_addr().unwrap().port(), target, state: Arc::default() };
        let shared = late.clone();
        tokio::spawn(async move {
            loop {
                // An error ends one connection, which its client notices.
                tokio::spawn(shared.clone().serve(listener.accept().await.unwrap().0));
            }
        });
        late
    }

    fn set(&self, mode: Mode) {
        self.state.lock().unwrap().mode = mode;
    }

    async fn serve(self, mut client: TcpStream) -> io::Result<()> {
        let mut broker = TcpStream::connect(("127.0.0.1", self.target)).await?;
        loop {
            let request = read(&mut client).await?;
            write(&mut broker, &request).await?;
            let mut reply = read(&mut broker).await?;
            if request.starts_with(&METADATA) {
                self.edit(&request, &mut reply);
            }
            write(&mut client, &reply).await?;
        }
    }

    fn edit(&self, request: &[u8], reply: &mut Vec<u8>) {
        // Clients move to the address that a broker announces.
        let address = |port| [b"127.0.0.1".as_slice(), &i32::from(port).to_be_bytes()].concat();
        let (real, own) = (address(self.target), address(self.port));
        let start = reply.windows(real.len()).position(|part| part == real).unwrap();
        reply[start..start + own.len()].copy_from_slice(&own);

        let (mut state, question) = (self.state.lock().unwrap(), &request[8..]);
        match (state.mode, state.replies.get(question)) {
            (Mode::Remembering, _) => _ = state.replies.insert(question.into(), reply[4..].into()),
            (Mode::Late, Some(old)) => *reply = [&reply[..4], old].concat(),
            _ => {}
        }
    }
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

async fn write(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_is_created_again_while_a_broker_still_lists_its_deleted_topics() {
    let kafka = Kafka::shared().await;
    kafka.queue("late", 1).await;
    let late = LateBroker::start(kafka.server.port()).await;
    let broker = windlass::open(&format!("kafka://127.0.0.1:{}?group=late", late.port)).await.unwrap();
    late.set(Mode::Remembering);
    broker.create_queue("late").await.unwrap();
    late.set(Mode::Current);
    broker.delete_queue("late").await.unwrap();

    late.set(Mode::Late);
    broker.create_queue("late").await.unwrap();
    for topic in ["late", "late.late.retry"] {
        kafka.leader(topic).await;
    }
}
