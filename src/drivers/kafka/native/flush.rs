//! Sends records without their `linger.ms`. `flush` of rdkafka 0.40 cannot do that reliably: it calls librdkafka without a
//! timeout, so the flush can be over before the thread of a broker has noticed it.

use rdkafka::ClientContext;
use rdkafka::bindings as rd;
use rdkafka::client::Client;

/// Lets a producer send its records at once. Blocks until they are confirmed, for at most a millisecond.
pub(in crate::drivers::kafka) fn skip_linger<C: ClientContext>(producer: &Client<C>) {
    // SAFETY: The client is alive, and any thread may flush it. The only error of a producer is the expected timeout.
    unsafe { rd::rd_kafka_flush(producer.native_ptr(), 1) };
}
