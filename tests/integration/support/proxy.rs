//! A TCP proxy that simulates network faults.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::{bounded, pump};

/// The direction of the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToBroker,
    ToClient,
}

/// Statistics of a proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    /// All connections that were accepted.
    pub accepted: u64,
    /// Bytes that were forwarded to the broker.
    pub to_broker: u64,
    /// Chunks that were forwarded to the broker. A small request is one chunk.
    pub requests: u64,
    open: BTreeSet<u64>,
}

impl Counts {
    /// Returns the number of open connections.
    pub fn open(&self) -> usize {
        self.open.len()
    }

    /// Returns true if none of the first `accepted` connections is open.
    pub fn has_ended(&self, accepted: u64) -> bool {
        self.open.range(..=accepted).next().is_none()
    }
}

/// Forwards, drops or holds the bytes of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Flow {
    #[default]
    Forward,
    Swallow,
    Stall,
}

/// The end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Reset,
    Close,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Lane {
    pub(super) flow: Flow,
    pub(super) delay: Duration,
    /// The number of times that this direction was closed. A connection compares it with the number at its start.
    pub(super) half_closes: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Controls {
    /// The port is closed.
    refuse: bool,
    /// The number of times that all connections were reset.
    pub(super) cuts: u64,
    lanes: [Lane; 2],
}

impl Controls {
    pub(super) fn lane(&self, direction: Direction) -> Lane {
        self.lanes[direction as usize]
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) controls: watch::Sender<Controls>,
    pub(super) counts: watch::Sender<Counts>,
    listening: watch::Sender<bool>,
    /// The number of bytes until the cut, if one is set.
    left: Mutex<[Option<u64>; 2]>,
}

impl Shared {
    /// Returns how many of these bytes may pass, and true if the cut follows.
    pub(super) fn spend(&self, direction: Direction, bytes: usize) -> (usize, bool) {
        let mut left = self.left.lock().unwrap();
        let Some(allowed) = &mut left[direction as usize] else { return (bytes, false) };
        let spent = bytes.min(usize::try_from(*allowed).unwrap_or(usize::MAX));
        *allowed -= spent as u64;
        (spent, *allowed == 0)
    }

    pub(super) fn cut(&self) {
        *self.left.lock().unwrap() = [None; 2];
        self.controls.send_modify(|controls| controls.cuts += 1);
    }
}

/// A TCP proxy on the loopback interface. Dropping it ends its connections.
///
/// Unless a method says otherwise, a setting applies to open and to new connections.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    port: u16,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Starts a proxy for this port of the loopback interface.
    pub fn start(port: u16) -> Self {
        // Reserves the port while the listener is closed.
        let holder = socket(0).expect("there is a free port");
        let own = holder.local_addr().expect("it is bound").port();
        let listener = listen(own).expect("the port is ours");
        let shared = Arc::new(Shared {
            controls: watch::Sender::default(),
            counts: watch::Sender::default(),
            listening: watch::Sender::new(true),
            left: Mutex::default(),
        });
        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let task = tokio::spawn(accept(Arc::clone(&shared), holder, listener, target));
        Self { shared, port: own, task }
    }

    /// Starts a proxy that adds this time to each round trip.
    pub fn at_distance(port: u16, round_trip: Duration) -> Self {
        let proxy = Self::start(port);
        for direction in [Direction::ToBroker, Direction::ToClient] {
            proxy.delay(direction, round_trip / 2);
        }
        proxy
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn counts(&self) -> Counts {
        self.shared.counts.borrow().clone()
    }

    /// Waits until `wanted` returns true.
    pub async fn until(&self, wanted: impl FnMut(&Counts) -> bool) -> Counts {
        let mut counts = self.shared.counts.subscribe();
        let found = bounded("the proxy reaches the expected counts", counts.wait_for(wanted)).await;
        found.expect("the proxy lives").clone()
    }

    /// Resets all open connections on both sides.
    pub async fn cut(&self) {
        let last = self.counts().accepted;
        self.shared.cut();
        self.until(|counts| counts.has_ended(last)).await;
    }

    /// Forwards `bytes` more bytes in this direction, over all connections, and then resets all connections. Later
    /// connections are not affected.
    pub fn cut_after(&self, bytes: u64, direction: Direction) {
        self.shared.left.lock().unwrap()[direction as usize] = Some(bytes);
    }

    /// Drops all bytes of this direction. The connections stay open.
    pub fn swallow(&self, direction: Direction, on: bool) {
        self.flow(direction, if on { Flow::Swallow } else { Flow::Forward });
    }

    /// Stops reading in this direction, or continues. No byte is lost.
    pub fn stall(&self, direction: Direction, on: bool) {
        self.flow(direction, if on { Flow::Stall } else { Flow::Forward });
    }

    fn flow(&self, direction: Direction, flow: Flow) {
        self.shared.controls.send_modify(|controls| controls.lanes[direction as usize].flow = flow);
    }

    /// Delays each chunk of this direction. A chunk has up to 16 KiB.
    pub fn delay(&self, direction: Direction, delay: Duration) {
        self.shared.controls.send_modify(|controls| controls.lanes[direction as usize].delay = delay);
    }

    /// Closes this direction of all open connections. The receiver sees the end of the stream, and the other direction
    /// continues.
    pub fn half_close(&self, direction: Direction) {
        self.shared.controls.send_modify(|controls| controls.lanes[direction as usize].half_closes += 1);
    }

    /// Closes the port, or opens it again.
    pub async fn refuse(&self, on: bool) {
        self.shared.controls.send_modify(|controls| controls.refuse = on);
        let mut listening = self.shared.listening.subscribe();
        let done = listening.wait_for(|listening| *listening != on);
        bounded("the proxy opens or closes its port", done).await.expect("the proxy lives");
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // It owns the tasks of the connections.
        self.task.abort();
    }
}

/// Creates a socket on this port of the loopback interface, or on a free one for 0.
fn socket(port: u16) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    // Several sockets can have the port, if only one of them listens.
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

fn listen(port: u16) -> std::io::Result<TcpListener> {
    socket(port)?.listen(128)
}

/// To drop a listener is not enough: a process that another test is just starting has a copy of it.
fn stop_listening(listener: TcpListener) -> std::io::Result<()> {
    std::net::TcpStream::from(OwnedFd::from(listener.into_std()?)).shutdown(Shutdown::Both)
}

/// Accepts connections until the proxy is dropped.
async fn accept(shared: Arc<Shared>, holder: TcpSocket, listener: TcpListener, target: SocketAddr) {
    let port = holder.local_addr().expect("it is bound").port();
    let mut listener = Some(listener);
    let mut controls = shared.controls.subscribe();
    let mut connections = JoinSet::new();
    loop {
        if controls.borrow_and_update().refuse {
            if let Some(listener) = listener.take() {
                stop_listening(listener).expect("it listens");
            }
        } else if listener.is_none() {
            listener = Some(listen(port).expect("the port is held"));
        }
        shared.listening.send_replace(listener.is_some());
        tokio::select! {
            biased;
            _ = controls.changed() => {}
            Some(_) = connections.join_next() => {}
            Ok((client, _)) = async { listener.as_ref().expect("it is there").accept().await },
                if listener.is_some() => {
                let seen = *shared.controls.borrow();
                connections.spawn(connect(Open::new(&shared), client, target, seen));
            }
        }
    }
}

/// Counts an open connection until it is dropped.
struct Open {
    shared: Arc<Shared>,
    number: u64,
}

impl Open {
    fn new(shared: &Arc<Shared>) -> Self {
        let mut number = 0;
        shared.counts.send_modify(|counts| {
            counts.accepted += 1;
            number = counts.accepted;
            counts.open.insert(number);
        });
        Self { shared: Arc::clone(shared), number }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.shared.counts.send_modify(|counts| {
            counts.open.remove(&self.number);
        });
    }
}

/// Forwards a connection until it ends. `seen` are the controls at its start.
async fn connect(open: Open, mut client: TcpStream, target: SocketAddr, seen: Controls) {
    let Ok(mut broker) = TcpStream::connect(target).await else {
        let _ = client.set_zero_linger();
        return;
    };
    for stream in [&client, &broker] {
        let _ = stream.set_nodelay(true);
    }
    let end = pump::carry(&open.shared, &mut client, &mut broker, seen).await;
    if end == End::Reset {
        for stream in [&client, &broker] {
            let _ = stream.set_zero_linger();
        }
    }
    // The sockets go first, so that a connection that no longer counts is gone.
    drop((client, broker));
    drop(open);
}
