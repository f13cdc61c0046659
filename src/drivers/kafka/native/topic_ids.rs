//! Asks for the ids of topics. A topic that is deleted and created again keeps only its name.

use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::time::Duration;

use rdkafka::client::Client;
use rdkafka::error::KafkaResult;
use rdkafka::{ClientContext, bindings as rd};
use uuid::Uuid;

use super::{Owned, check, prepare, present, rd_kafka_error_code, rd_kafka_event_error, wait};

/// Returns the id or the error of each topic. Blocks. The names must differ.
pub(in crate::drivers::kafka) fn topic_ids<C: ClientContext>(
    client: &Client<C>,
    names: &[&str],
    timeout: Duration,
) -> KafkaResult<HashMap<String, KafkaResult<Uuid>>> {
    let names = names.iter().map(|name| CString::new(*name)).collect::<Result<Vec<_>, _>>()?;
    let (mut pointers, mut ids) = (Vec::from_iter(names.iter().map(|name| name.as_ptr())), HashMap::new());
    // SAFETY: All arguments are alive during each call, and librdkafka copies them. The event owns `count` descriptions.
    // That of a topic which the broker has left out of its reply is null.
    unsafe {
        let (queue, options) = prepare(client, timeout.as_millis().try_into().unwrap_or(i32::MAX))?;
        let topics = rd::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        let topics = Owned::new(topics, rd::rd_kafka_TopicCollection_destroy)?;
        rd::rd_kafka_DescribeTopics(client.native_ptr(), topics.0, options.0, queue.0);
        let (event, mut count) = (wait(&queue, None)?, 0);
        check(rd_kafka_event_error(event.0))?;
        let result = present(rd::rd_kafka_event_DescribeTopics_result(event.0))?;
        let all = rd::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        for topic in (0..count).map(|index| *all.add(index)).filter(|topic| !topic.is_null()) {
            let error = rd::rd_kafka_TopicDescription_error(topic);
            let found = if error.is_null() { Ok(()) } else { check(rd_kafka_error_code(error)) };
            let id = found.and_then(|()| present(rd::rd_kafka_TopicDescription_topic_id(topic))).map(|id| {
                let high = rd::rd_kafka_Uuid_most_significant_bits(id).cast_unsigned();
                Uuid::from_u64_pair(high, rd::rd_kafka_Uuid_least_significant_bits(id).cast_unsigned())
            });
            let name = present(rd::rd_kafka_TopicDescription_name(topic))?;
            ids.insert(CStr::from_ptr(name).to_string_lossy().into(), id);
        }
    }
    Ok(ids)
}
