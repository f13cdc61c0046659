//! The settings, the credentials and the events of a connection, the same on every broker.
//!
//! [`open`](crate::open) needs only a URL. A [`Connector`](crate::Connector) takes [`Settings`], which can also come
//! from environment variables or from a configuration file.

mod credentials;
mod event;
mod settings;

pub use credentials::Credentials;
pub use event::ConnectionEvent;
pub use settings::Compression;
pub use settings::Settings;
pub use settings::{Tls, Verify};
#[cfg(feature = "rabbitmq")]
pub(crate) use settings::{environment, with_prefix};
