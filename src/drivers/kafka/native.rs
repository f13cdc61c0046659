//! The functions of librdkafka that the crate rdkafka does not wrap. This is the only `unsafe` code of windlass.
//!
//! Each child module wraps one feature, and no pointer leaves this module. This file has what they share: the ownership
//! of native objects, sending an admin request and waiting for its reply, and reading error codes.

#![allow(unsafe_code)]

pub(super) mod commits;
mod flush;
mod headers;
mod logs;
mod token;
mod topic_ids;

pub(super) use flush::skip_linger;
pub(super) use headers::raw_headers;
pub(super) use logs::Logs;
use std::ffi::c_int;
use std::time::Instant;
pub(super) use token::{ClientToken, set_token};
pub(super) use topic_ids::topic_ids;

use rdkafka::client::Client;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientContext, bindings as rd};
use tokio_util::sync::CancellationToken;

use crate::clock::{Clock, SystemClock};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::threads::TICK;

// librdkafka passes on any error code that a broker sends. The bindings declare the codes as a Rust enum, in which the code
// of a newer broker is undefined behaviour. So the functions that return such codes are declared again, with integers.
unsafe extern "C" {
    fn rd_kafka_error_code(error: *const rd::rd_kafka_error_t) -> c_int;
    fn rd_kafka_event_error(event: *mut rd::rd_kafka_event_t) -> c_int;
    fn rd_kafka_commit(
        client: *mut rd::rd_kafka_t,
        offsets: *const rd::rd_kafka_topic_partition_list_t,
        is_async: c_int,
    ) -> c_int;
}

/// The end of the wait for a reply. The request goes on after it.
#[derive(Clone, Copy)]
pub(super) struct Deadline<'a> {
    pub(super) end: Instant,
    pub(super) stop: &'a CancellationToken,
}

/// An object of librdkafka, which is not null, and the function that frees it.
struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T));

type Queue = Owned<rd::rd_kafka_queue_t>;

impl<T> Owned<T> {
    /// # Safety
    ///
    /// `object` is null, or belongs to the caller, and `destroy` is its destructor. It must not outlive its client.
    unsafe fn new(object: *mut T, destroy: unsafe extern "C" fn(*mut T)) -> KafkaResult<Self> {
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
unsafe fn prepare<C: ClientContext>(
    client: &Client<C>,
    timeout_ms: i32,
) -> KafkaResult<(Queue, Owned<rd::rd_kafka_AdminOptions_t>)> {
    let (client, mut text) = (client.native_ptr(), [0; 256]);
    // SAFETY: The client is alive, and the buffer has the stated length.
    unsafe {
        let queue = Owned::new(rd::rd_kafka_queue_new(client), rd::rd_kafka_queue_destroy)?;
        let options = rd::rd_kafka_AdminOptions_new(client, rd::rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_ANY);
        let options = Owned::new(options, rd::rd_kafka_AdminOptions_destroy)?;
        check(rd::rd_kafka_AdminOptions_set_request_timeout(
            options.0,
            timeout_ms,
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
unsafe fn wait(queue: &Queue, deadline: Option<Deadline<'_>>) -> KafkaResult<Owned<rd::rd_kafka_event_t>> {
    loop {
        // SAFETY: The queue is alive, and the event belongs to the caller.
        let polled = unsafe {
            Owned::new(rd::rd_kafka_queue_poll(queue.0, TICK.as_millis() as i32), rd::rd_kafka_event_destroy)
        };
        if polled.is_ok() {
            return polled;
        }
        if deadline.is_some_and(|Deadline { end, stop }| end <= SystemClock.now() || stop.is_cancelled()) {
            return Err(failed(Code::OperationTimedOut));
        }
    }
}

fn to_result(code: c_int) -> Result<(), Code> {
    match rd::rd_kafka_resp_err_t::try_from(code).map(Code::from) {
        Ok(Code::NoError) => Ok(()),
        Ok(known) => Err(known),
        Err(_) => {
            tracing::debug!(target: LOG, code, "the broker has sent an unknown error code");
            Err(Code::Unknown)
        }
    }
}

fn check(code: c_int) -> KafkaResult<()> {
    to_result(code).map_err(failed)
}

/// Returns an error if a reply lacks a part.
fn present<T>(part: *const T) -> KafkaResult<*const T> {
    if part.is_null() { Err(failed(Code::BadMessage)) } else { Ok(part) }
}

fn failed(code: Code) -> KafkaError {
    KafkaError::Global(code)
}
