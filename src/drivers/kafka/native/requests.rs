//! Prepares requests, and waits for their replies.

use std::ffi::c_int;
use std::time::Instant;

use rdkafka::client::Client;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientContext, bindings as rd};
use tokio_util::sync::CancellationToken;

use super::codes::to_result;
use crate::clock::{Clock, SystemClock};
use crate::drivers::kafka::threads::TICK;

/// The end of the wait for a reply. The request goes on after it.
#[derive(Clone, Copy)]
pub(in crate::drivers::kafka) struct Patience<'a> {
    pub(in crate::drivers::kafka) end: Instant,
    pub(in crate::drivers::kafka) stop: &'a CancellationToken,
}

/// An object of librdkafka, which is not null, and the function that frees it.
pub(super) struct Owned<T>(pub(super) *mut T, unsafe extern "C" fn(*mut T));

pub(super) type Queue = Owned<rd::rd_kafka_queue_t>;

impl<T> Owned<T> {
    /// # Safety
    ///
    /// `object` is null, or belongs to the caller, and `destroy` is its destructor. It must not outlive its client.
    pub(super) unsafe fn new(object: *mut T, destroy: unsafe extern "C" fn(*mut T)) -> KafkaResult<Self> {
        if object.is_null() { Err(failed(Code::InvalidArgument)) } else { Ok(Self(object, destroy)) }
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: See `new`.
        unsafe { (self.1)(self.0) }
    }
}

/// Returns the queue for the reply to a request, and the options of that request.
///
/// # Safety
///
/// The results must not outlive the client.
pub(super) unsafe fn prepare<C: ClientContext>(
    client: &Client<C>,
    limit_in_ms: i32,
) -> KafkaResult<(Queue, Owned<rd::rd_kafka_AdminOptions_t>)> {
    let (client, mut text) = (client.native_ptr(), [0; 256]);
    // SAFETY: The client is alive, and the buffer has the stated length.
    unsafe {
        let queue = Owned::new(rd::rd_kafka_queue_new(client), rd::rd_kafka_queue_destroy)?;
        let options = rd::rd_kafka_AdminOptions_new(client, rd::rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_ANY);
        let options = Owned::new(options, rd::rd_kafka_AdminOptions_destroy)?;
        check(rd::rd_kafka_AdminOptions_set_request_timeout(
            options.0,
            limit_in_ms,
            text.as_mut_ptr(),
            text.len(),
        ) as c_int)?;
        Ok((queue, options))
    }
}

/// Waits for the only event of a queue.
///
/// # Safety
///
/// The result must not outlive the client.
pub(super) unsafe fn wait(
    queue: &Queue,
    patience: Option<Patience<'_>>,
) -> KafkaResult<Owned<rd::rd_kafka_event_t>> {
    loop {
        // SAFETY: The queue is alive, and the event belongs to the caller.
        let polled = unsafe {
            Owned::new(rd::rd_kafka_queue_poll(queue.0, TICK.as_millis() as i32), rd::rd_kafka_event_destroy)
        };
        if polled.is_ok() {
            return polled;
        }
        if patience.is_some_and(|Patience { end, stop }| end <= SystemClock.now() || stop.is_cancelled()) {
            return Err(failed(Code::OperationTimedOut));
        }
    }
}

pub(super) fn check(code: c_int) -> KafkaResult<()> {
    to_result(code).map_err(failed)
}

/// Returns an error if a reply lacks a part.
pub(super) fn present<T>(part: *const T) -> KafkaResult<*const T> {
    if part.is_null() { Err(failed(Code::BadMessage)) } else { Ok(part) }
}

pub(super) fn failed(code: Code) -> KafkaError {
    KafkaError::Global(code)
}
