//! The outputs of a handler that allow an ack.

/// An output which means that the work is done, so that its message may be acked.
///
/// A consumer without [`on_result`](crate::QueueConsumer::on_result) acks each `Ok`, and so do
/// [`default_on_result`](crate::consumer::default_on_result) and
/// [`StreamDelivery::settle`](crate::deliveries::StreamDelivery::settle). They accept only these outputs, because others
/// can hide a failure or work that never ran: a nested `Result`, a future, a [`Forward`](super::Forward), `false`, `None`.
///
/// This handler lacks a `?`, and would ack a failed charge. It does not compile:
///
/// ```compile_fail,E0277
/// # use std::time::Duration;
/// # use windlass::{Context, HandlerError, QueueConsumer, codec::Text};
/// # async fn charge(_: String) -> std::io::Result<()> { Ok(()) }
/// # fn start(source: std::sync::Arc<dyn windlass::MessageSource>) {
/// let handler = async |order: String, _: Context| {
///     anyhow::Ok(tokio::time::timeout(Duration::from_secs(5), charge(order)).await?)
/// };
/// let consumer = QueueConsumer::with_codec(source, Text, handler).start();
/// # }
/// ```
///
/// Implement it for a type of your own, such as the response of a handler that [also serves HTTP](crate::guide::payloads#share-a-handler-with-http):
///
/// ```
/// struct Invoice {
///     number: u64,
/// }
///
/// impl windlass::handler::Done for Invoice {}
/// ```
#[diagnostic::on_unimplemented(
    message = "a message would be acked after `Ok({Self})`, which does not mean that its work is done",
    label = "the output must be `()`, an integer or a string, or implement `Done`",
    note = "for a nested `Result`, add the missing `?`; for a future or a task, add `.await`",
    note = "for a `Forward`, wrap the handler in `Forward::with(broker, handler)`",
    note = "to choose the settlement by the output, match each value in `on_result`, and end with `Err(error) => default_on_error(error)`",
    note = "if this output is always a success, return `()` instead, or add `impl windlass::handler::Done for YourType {{}}`"
)]
pub trait Done {}

macro_rules! done {
    ($($output:ty),+) => {
        $(
            #[diagnostic::do_not_recommend]
            impl Done for $output {}
        )+
    };
}

done!((), String, &str, u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize);
