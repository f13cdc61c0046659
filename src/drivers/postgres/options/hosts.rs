//! Builds the list of hosts from `host`, `hostaddr` and `port`.

use std::net::IpAddr;
use std::path::Path;

use super::parameters::Parameters;
use crate::error::Result;
use crate::network::url::{self, Address};

const PORT: u16 = 5432;

/// The folders of the default socket. libpq has one of them, depending on its build.
const SOCKET_FOLDERS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

pub(super) struct Host {
    pub(super) address: Address,
    /// The name in the certificate and in the password file.
    pub(super) name: String,
}

/// Returns true for the folder of a Unix socket, and for an abstract socket.
pub(crate) fn is_socket(host: &str) -> bool {
    host.starts_with(['/', '@'])
}

/// Returns the folder of a socket in the form of the system.
#[cfg(unix)]
pub(crate) fn socket_folder(host: &str) -> Option<String> {
    is_socket(host)
        .then(|| host.strip_prefix('@').map_or_else(|| host.to_owned(), |name| format!("\0{name}")))
}

/// Returns the hosts in the order in which they are tried.
pub(super) fn read_hosts(parameters: &Parameters) -> Result<Vec<Host>> {
    let [names, ips, ports] = ["host", "hostaddr", "port"].map(|name| parameters.list(name));
    let count = names.len().max(ips.len()).max(1);
    if !names.is_empty() && !ips.is_empty() && names.len() != ips.len() {
        return Err(parameters.refuse("hostaddr", "`hostaddr` must have one address for each host"));
    }
    if ports.len() > 1 && ports.len() != count {
        return Err(
            parameters.refuse("port", "`port` must have either a single port or one port for each host")
        );
    }
    let items =
        |index| [&names, &ips, &ports].map(|list| *list.get::<usize>(index).or(list.first()).unwrap_or(&""));
    let mut hosts = (0..count).map(|index| parse_host(parameters, items(index))).collect::<Result<Vec<_>>>()?;
    if is_random(parameters)? {
        fastrand::shuffle(&mut hosts);
    }
    Ok(hosts)
}

pub(super) fn is_random(parameters: &Parameters) -> Result<bool> {
    Ok(parameters.choice("load_balance_hosts", &[("random", true), ("disable", false)])?.unwrap_or(true))
}

fn parse_host(parameters: &Parameters, [name, ip, port]: [&str; 3]) -> Result<Host> {
    let port = match port {
        "" => PORT,
        _ => port.parse().map_err(|_| parameters.refuse("port", "`port` must be a number up to 65535"))?,
    };
    if !ip.is_empty() && ip.parse::<IpAddr>().is_err() {
        return Err(parameters.refuse("hostaddr", "`hostaddr` must be an IP address"));
    }
    let Address { name, port } = match (name, ip) {
        ("", "") => Address { name: default_host(port).to_owned(), port },
        ("", _) => Address { name: ip.to_owned(), port },
        _ if is_socket(name) => Address { name: name.to_owned(), port },
        _ => url::Host::parse(name)?.address(port),
    };
    let address = Address { name: if ip.is_empty() { name.clone() } else { ip.to_owned() }, port };
    Ok(Host { address, name: if SOCKET_FOLDERS.contains(&&*name) { "localhost".into() } else { name } })
}

/// Returns the default host.
fn default_host(port: u16) -> &'static str {
    let has_socket = |folder: &&str| Path::new(&format!("{folder}/.s.PGSQL.{port}")).exists();
    SOCKET_FOLDERS.into_iter().find(has_socket).unwrap_or("localhost")
}
