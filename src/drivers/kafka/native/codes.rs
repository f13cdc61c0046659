//! Reads error codes as integers.
//!
//! librdkafka passes on any code that a broker sends. The bindings declare them as a Rust enum, in which the code of a
//! newer broker is undefined behaviour. So the functions that return such codes are declared again.

use std::ffi::c_int;

use rdkafka::bindings as rd;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::drivers::kafka::LOG;

unsafe extern "C" {
    pub(super) fn rd_kafka_error_code(error: *const rd::rd_kafka_error_t) -> c_int;
    pub(super) fn rd_kafka_event_error(event: *mut rd::rd_kafka_event_t) -> c_int;
    pub(super) fn rd_kafka_commit(
        client: *mut rd::rd_kafka_t,
        offsets: *const rd::rd_kafka_topic_partition_list_t,
        is_async: c_int,
    ) -> c_int;
}

pub(super) fn to_result(code: c_int) -> Result<(), Code> {
    match rd::rd_kafka_resp_err_t::try_from(code).map(Code::from) {
        Ok(Code::NoError) => Ok(()),
        Ok(known) => Err(known),
        Err(_) => {
            tracing::debug!(target: LOG, code, "the broker has sent an unknown error code");
            Err(Code::Unknown)
        }
    }
}
