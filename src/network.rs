//! URLs, sockets, TLS and HTTP, for the drivers, the schema registry and `admin`.

pub mod connection;
#[cfg(feature = "_http")]
pub(crate) mod http;
pub(crate) mod passwords;
pub(crate) mod small_file;
#[cfg(feature = "_socket")]
pub(crate) mod socket;
#[cfg(feature = "_tls")]
pub(crate) mod tls;
pub(crate) mod url;

/// The idle time before a TCP keepalive probe. Gateways silently forget idle connections, usually after 240 s or more.
#[cfg(any(feature = "_socket", feature = "postgres"))]
pub(crate) const KEEPALIVE: std::time::Duration = std::time::Duration::from_secs(60);
