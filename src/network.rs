//! URLs, sockets, TLS and HTTP, for the drivers, the schema registry and `admin`.

pub(crate) mod passwords;
#[cfg(feature = "_network")]
pub(crate) mod socket;
#[cfg(feature = "_network")]
pub(crate) mod tls;
pub(crate) mod url;
