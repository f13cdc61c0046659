//! Reads and writes the commits of any group. With rdkafka alone, each group would need its own client. Each call blocks.

use std::ffi::{CStr, CString, c_int};

use rdkafka::client::Client;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{ClientContext, Offset, TopicPartitionList, bindings as rd};

use super::{
    Deadline, Owned, check, failed, prepare, present, rd_kafka_commit, rd_kafka_error_code,
    rd_kafka_event_error, to_result, wait,
};
use crate::drivers::kafka::cached::Borrowed;

/// The longest timeout that librdkafka accepts for a request to the coordinator of any group.
///
/// This limit must never pass: if the coordinator is found later, librdkafka 2.16 uses memory that it has freed. A request
/// cannot be cancelled, so `read` and `write` discard the client when they stop waiting.
const HOUR_IN_MS: i32 = 3_600_000;

/// The commit of one partition.
#[derive(Debug, Clone)]
pub(in crate::drivers::kafka) struct Commit {
    pub(in crate::drivers::kafka) topic: String,
    pub(in crate::drivers::kafka) partition: i32,
    /// Negative if the group has no commit.
    pub(in crate::drivers::kafka) offset: i64,
    pub(in crate::drivers::kafka) metadata: String,
}

/// The commits of a reply, each with the error of its partition.
pub(in crate::drivers::kafka) type Replies = Vec<(Commit, KafkaResult<()>)>;

/// Returns the commits of any group. The client needs a `group.id`, although that can be another one.
pub(in crate::drivers::kafka) fn read<C: ConsumerContext>(
    consumer: &Borrowed<'_, BaseConsumer<C>>,
    group: &str,
    partitions: &[Commit],
    deadline: Deadline<'_>,
) -> KafkaResult<Replies> {
    let client = consumer.client();
    let group = CString::new(group)?;
    let list = to_list(partitions)?;
    // Without a `group.id`, librdkafka 2.16 follows a null pointer if the coordinator has moved.
    // SAFETY: The client is alive, and the queue belongs to the caller. Only a client with a group has one.
    drop(unsafe {
        Owned::new(rd::rd_kafka_queue_get_consumer(client.native_ptr()), rd::rd_kafka_queue_destroy)
    }?);
    // SAFETY: All arguments are alive during each call, and librdkafka copies them. The event owns its result.
    unsafe {
        let (queue, options) = prepare(client, HOUR_IN_MS)?;
        // An open transaction of another member may be about to change its commit.
        let refusal = rd::rd_kafka_AdminOptions_set_require_stable_offsets(options.0, 1);
        if let Ok(error) = Owned::new(refusal, rd::rd_kafka_error_destroy) {
            check(rd_kafka_error_code(error.0))?;
        }
        let request = rd::rd_kafka_ListConsumerGroupOffsets_new(group.as_ptr(), list.ptr());
        let mut request = Owned::new(request, rd::rd_kafka_ListConsumerGroupOffsets_destroy)?;
        rd::rd_kafka_ListConsumerGroupOffsets(client.native_ptr(), &raw mut request.0, 1, options.0, queue.0);
        let event = wait(&queue, Some(deadline)).inspect_err(|_| consumer.discard())?;
        check(rd_kafka_event_error(event.0))?;
        let result = present(rd::rd_kafka_event_ListConsumerGroupOffsets_result(event.0))?;
        let mut count = 0;
        let groups = rd::rd_kafka_ListConsumerGroupOffsets_result_groups(result, &raw mut count);
        read_group(groups, count)
    }
}

/// Commits for any group that has no members.
pub(in crate::drivers::kafka) fn write<C: ConsumerContext>(
    consumer: &Borrowed<'_, BaseConsumer<C>>,
    group: &str,
    commits: &[Commit],
    deadline: Deadline<'_>,
) -> KafkaResult<Replies> {
    let client = consumer.client();
    let group = CString::new(group)?;
    let list = to_list(commits)?;
    // SAFETY: As in `read`.
    unsafe {
        let (queue, options) = prepare(client, HOUR_IN_MS)?;
        let request = rd::rd_kafka_AlterConsumerGroupOffsets_new(group.as_ptr(), list.ptr());
        let mut request = Owned::new(request, rd::rd_kafka_AlterConsumerGroupOffsets_destroy)?;
        rd::rd_kafka_AlterConsumerGroupOffsets(
            client.native_ptr(),
            &raw mut request.0,
            1,
            options.0,
            queue.0,
        );
        let event = wait(&queue, Some(deadline)).inspect_err(|_| consumer.discard())?;
        check(rd_kafka_event_error(event.0))?;
        let result = present(rd::rd_kafka_event_AlterConsumerGroupOffsets_result(event.0))?;
        let mut count = 0;
        let groups = rd::rd_kafka_AlterConsumerGroupOffsets_result_groups(result, &raw mut count);
        read_group(groups, count)
    }
}

/// Commits for the group of a member. Unlike `Consumer::commit`, accepts any error code.
pub(in crate::drivers::kafka) fn write_as_member<C: ClientContext>(
    client: &Client<C>,
    offsets: &TopicPartitionList,
) -> KafkaResult<()> {
    // SAFETY: Both are alive during the call, which copies the list. A client without a group gets an error.
    let code = unsafe { rd_kafka_commit(client.native_ptr(), offsets.ptr(), 0) };
    to_result(code).map_err(KafkaError::ConsumerCommit)
}

/// # Safety
///
/// `groups` points to `count` results of an event that is alive.
unsafe fn read_group(groups: *mut *const rd::rd_kafka_group_result_t, count: usize) -> KafkaResult<Replies> {
    if count == 0 {
        return Err(failed(Code::BadMessage));
    }
    // SAFETY: There is a first result, and it owns its error and its list.
    unsafe {
        let group = present(*groups)?;
        let error = rd::rd_kafka_group_result_error(group);
        if !error.is_null() {
            check(rd_kafka_error_code(error))?;
        }
        read_list(rd::rd_kafka_group_result_partitions(group))
    }
}

/// # Safety
///
/// `list` is null, or a list that is alive.
unsafe fn read_list(list: *const rd::rd_kafka_topic_partition_list_t) -> KafkaResult<Replies> {
    // SAFETY: A list has `cnt` elements.
    unsafe {
        let Some(list) = list.as_ref() else { return Ok(Vec::new()) };
        (0..usize::try_from(list.cnt).unwrap_or(0)).map(|index| read_element(list.elems.add(index))).collect()
    }
}

/// # Safety
///
/// `element` is in a list that is alive.
unsafe fn read_element(
    element: *const rd::rd_kafka_topic_partition_t,
) -> KafkaResult<(Commit, KafkaResult<()>)> {
    // SAFETY: An element has either no metadata or `metadata_size` bytes of it. Its `err` can be any integer, so no
    // reference to the element is created.
    unsafe {
        let metadata = match (*element).metadata.is_null() {
            true => &[][..],
            false => std::slice::from_raw_parts((*element).metadata.cast(), (*element).metadata_size),
        };
        let commit = Commit {
            topic: CStr::from_ptr(present((*element).topic)?).to_string_lossy().into(),
            partition: (*element).partition,
            offset: (*element).offset,
            metadata: String::from_utf8_lossy(metadata).into(),
        };
        Ok((commit, check((&raw const (*element).err).cast::<c_int>().read())))
    }
}

fn to_list(commits: &[Commit]) -> KafkaResult<TopicPartitionList> {
    let mut list = TopicPartitionList::with_capacity(commits.len());
    for Commit { topic, partition, offset, metadata } in commits {
        let mut element = list.add_partition(topic, *partition);
        if *offset >= 0 {
            element.set_offset(Offset::Offset(*offset))?;
        }
        if !metadata.is_empty() {
            element.set_metadata(metadata);
        }
    }
    Ok(list)
}
