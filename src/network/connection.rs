//! The settings, the credentials and the events of a connection, the same on every broker.
//!
//! [`open`](crate::open) needs only a URL. A [`Connector`](crate::Connector) takes [`Settings`], which can also come
//! from environment variables or from a configuration file.

mod compression;
mod credentials;
mod event;
mod settings;
mod tls;

pub use compression::Compression;
pub use credentials::Credentials;
pub use event::ConnectionEvent;
pub use settings::Settings;
#[cfg(feature = "rabbitmq")]
pub(crate) use settings::{environment, with_prefix};
pub use tls::{Tls, Verify};
