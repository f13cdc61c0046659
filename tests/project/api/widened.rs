//! Released signatures that now accept more. The compiler checks that each released use still fits.

use windlass::handler::{Handler, WithPolicies};
use windlass::{Broker, Message, QueueConsumer};

/// A part of a released line, and the text that has replaced it. The changed line must exist instead.
const WIDENED: [(&str, &str); 9] = [
    ("From<&'static str> for windlass::Message", "From<&str> for windlass::Message"),
    ("From<&'static [u8]> for windlass::Message", "From<&[u8]> for windlass::Message"),
    ("Message::from(&'static ", "Message::from(&"),
    (
        "create_queues(&self, impl std::IntoIterator<Item = impl std::AsRef<str>>)",
        "create_queues<M>(&self, impl windlass::broker::QueueNames<M>)",
    ),
    ("QueueConsumer<H: windlass::handler::Handler<T>, T>", "QueueConsumer<H, T>"),
    ("WithPolicies<H: windlass::handler::Handler<T>, T>", "WithPolicies<H, T>"),
    (
        "Unpin for windlass::QueueConsumer<H, T> where H: std::Unpin",
        "Unpin for windlass::QueueConsumer<H, T>",
    ),
    // The bound of the struct used to imply these.
    (
        "Send for windlass::handler::WithPolicies<H, T>",
        "Send for windlass::handler::WithPolicies<H, T> where H: std::Send",
    ),
    (
        "Sync for windlass::handler::WithPolicies<H, T>",
        "Sync for windlass::handler::WithPolicies<H, T> where H: std::Sync",
    ),
];

/// Returns the released API, with the lines that have been widened since.
pub(super) fn widen(released: &str) -> String {
    WIDENED.iter().fold(released.to_owned(), |api, (old, new)| api.replace(old, new))
}

#[allow(dead_code)] // only compiled
fn released_uses<H: Handler<T>, T>(
    broker: &Broker,
    queues: impl IntoIterator<Item = impl AsRef<str>>,
    (text, bytes): (&'static str, &'static [u8]),
    handlers: (QueueConsumer<H, T>, WithPolicies<H, T>),
) {
    fn is_send(_: impl Send) {}
    fn is_sync(_: &impl Sync) {}

    is_send((broker.create_queues(queues), Message::from(text), Message::from(bytes)));
    is_sync(&handlers);
    is_send(handlers);
}
