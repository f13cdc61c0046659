//! Chooses a server: among those of the URL, and those that their cluster has announced.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};

use super::handshake::{self, ClientAuth, Opened, Server};
use super::options::{DEFAULT_PORT, Options};
use crate::clock::{SystemClock, within};
use crate::drivers::shared::connecting::dialer::{Dialer, combine};
use crate::error::{Error, ErrorKind, Result};
use crate::network::url::{Address, Host};

/// The time limit for connecting to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which the next server is tried beside a silent one. It is shorter for announced servers, because a
/// client outside the network of the cluster reaches none of them.
const LISTED_HEAD_START: Duration = Duration::from_secs(1);
const ANNOUNCED_HEAD_START: Duration = Duration::from_millis(250);

const MAX_ANNOUNCED: usize = 32;

/// The state that all connections of one broker share.
pub(super) struct Servers {
    pub(super) options: Arc<Options>,
    pub(super) dialer: Arc<Dialer>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The servers of the last announcement that are not in the URL.
    announced: Vec<Server>,
    /// The servers that are tried last, in this order.
    avoided: Vec<Address>,
}

impl Servers {
    pub(super) fn new(options: Options, dialer: Arc<Dialer>) -> Arc<Self> {
        Arc::new(Self { options: Arc::new(options), dialer, known: Mutex::default() })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }

    /// Connects to the first server that answers.
    pub(super) async fn connect(&self) -> Result<Opened> {
        let auth = &ClientAuth::load(&self.options).await?;
        let candidates = self.candidates();
        let (mut untried, mut attempts, mut errors) =
            (candidates.iter(), FuturesUnordered::new(), Vec::new());
        loop {
            let next = untried.next();
            attempts.extend(next.map(|server| async move {
                let opening = Box::pin(handshake::handshake(&self.options, auth, server));
                let opened = within(&SystemClock, CONNECT_TIMEOUT, opening).await;
                (&server.address, opened.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "connect"))))
            }));
            let is_listed = next.is_none_or(|server| self.options.hosts.contains(&server.address));
            let head_start = if is_listed { LISTED_HEAD_START } else { ANNOUNCED_HEAD_START };
            match within(&SystemClock, head_start, attempts.next()).await {
                Some(Some((_, Ok(opened)))) => {
                    self.learn(&opened.info.connect_urls, &opened.server, opened.is_info_encrypted);
                    return Ok(opened);
                }
                Some(Some((address, Err(error)))) => errors.push((address, error)),
                Some(None) => return Err(combine(&errors)),
                None => {}
            }
        }
    }

    /// Returns the servers of the URL in their order, and then the announced ones in a random order.
    fn candidates(&self) -> Vec<Server> {
        let known = self.known();
        let mut announced = known.announced.clone();
        fastrand::shuffle(&mut announced);
        let listed = self.options.hosts.iter().map(|host| Server { address: host.clone(), tls_name: None });
        let mut all: Vec<_> = listed.chain(announced).collect();
        all.sort_by_key(|server| known.avoided.iter().position(|address| *address == server.address));
        all
    }

    /// Replaces the announced servers with those that `origin` has named.
    pub(super) fn learn(&self, addresses: &[String], origin: &Server, is_encrypted: bool) {
        if addresses.is_empty() || self.options.ignores_discovered {
            return;
        }
        let hosts = addresses.iter().filter_map(|text| Host::parse(text).ok());
        let announced = hosts
            .map(|host| host.address(DEFAULT_PORT))
            .filter(|address| !self.options.hosts.contains(address))
            .map(|address| Server { tls_name: tls_name(&address, origin, is_encrypted), address });
        self.known().announced = announced.take(MAX_ANNOUNCED).collect();
    }

    /// Tries this server last from now on. Returns false if there is no other one.
    pub(super) fn avoid(&self, address: &Address) -> bool {
        let others: Vec<_> = self
            .candidates()
            .into_iter()
            .map(|server| server.address)
            .filter(|other| other != address)
            .collect();
        let avoided = &mut self.known().avoided;
        avoided.retain(|known| others.contains(known));
        avoided.push(address.clone());
        !others.is_empty()
    }
}

/// Returns the name for the certificate of an announced server, if the connection to `origin` is encrypted.
///
/// Servers usually announce IP addresses, which their certificates lack. And a name from before the encryption may be
/// forged. In both cases, the server must have the name of `origin`.
fn tls_name(address: &Address, origin: &Server, is_encrypted: bool) -> Option<String> {
    let (trusted, is_ip) = (origin.tls_name.as_ref()?, |name: &str| name.parse::<IpAddr>().is_ok());
    let has_own_name = is_encrypted && (!is_ip(&address.name) || is_ip(trusted));
    Some(if has_own_name { &address.name } else { trusted }.clone())
}

#[test]
fn an_announced_server_has_its_own_name_only_if_that_can_be_trusted() {
    let address = |name: &str| Address { name: name.into(), port: DEFAULT_PORT };
    for (announced, origin, is_encrypted, expected) in [
        ("b.test", None, false, None),
        ("b.test", Some("a.test"), true, Some("b.test")),
        ("b.test", Some("a.test"), false, Some("a.test")),
        ("10.0.0.2", Some("a.test"), true, Some("a.test")),
        ("10.0.0.2", Some("10.0.0.1"), true, Some("10.0.0.2")),
        ("10.0.0.2", Some("10.0.0.1"), false, Some("10.0.0.1")),
    ] {
        let origin = Server { address: address("origin"), tls_name: origin.map(Into::into) };
        assert_eq!(tls_name(&address(announced), &origin, is_encrypted).as_deref(), expected);
    }
}
