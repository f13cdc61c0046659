//! Reads the headers of a record. `Headers::try_get` of rdkafka 0.40 panics on a name that is not UTF-8.

use std::ffi::CStr;
use std::{ptr, slice};

use rdkafka::bindings as rd;
use rdkafka::message::BorrowedMessage;
use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR;

/// Returns the name and the value of each header.
pub(in crate::drivers::kafka) fn raw_headers<'a>(
    record: &'a BorrowedMessage<'_>,
) -> impl Iterator<Item = (&'a CStr, Option<&'a [u8]>)> {
    let mut headers = ptr::null_mut();
    // SAFETY: The record is alive, and owns the list that this call returns.
    let count = unsafe {
        let has_headers = rd::rd_kafka_message_headers(record.ptr(), &mut headers) == NO_ERROR;
        if has_headers && !headers.is_null() { rd::rd_kafka_header_cnt(headers) } else { 0 }
    };
    (0..count).filter_map(move |index| {
        let mut name = ptr::null();
        let mut value = ptr::null();
        let mut size = 0;
        // SAFETY: The list lives and stays unchanged as long as the record is borrowed. It owns each name, which ends with
        // a null character, and the `size` bytes of each value.
        unsafe {
            let is_found =
                rd::rd_kafka_header_get_all(headers, index, &mut name, &mut value, &mut size) == NO_ERROR;
            if !is_found || name.is_null() {
                return None;
            }
            Some((
                CStr::from_ptr(name),
                (!value.is_null()).then(|| slice::from_raw_parts(value.cast(), size)),
            ))
        }
    })
}
