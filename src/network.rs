//! URLs, sockets, TLS and HTTP, for the drivers, the schema registry and `admin`.

#[cfg(feature = "_http")]
pub(crate) mod http;
pub(crate) mod passwords;
#[cfg(feature = "_socket")]
pub(crate) mod socket;
#[cfg(feature = "_tls")]
pub(crate) mod tls;
pub(crate) mod url;
