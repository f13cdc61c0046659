//! Words the warnings about an open source. Does no I/O.

use std::sync::Arc;

use super::corruption::Corruption;
use super::feed::{Feed, Partition};
use super::inputs::Inputs;
use super::names::Topic;
use super::reading::Reading;
use crate::engine::Findings;

const GAPS: &str = "are stalled, because each has about 1,000 records that are not acked yet; check for slow \
     handlers, and for earlier warnings about the retry topic";
const WITHHELD: &str = "are not delivering their records; check for a partition without a leader, an \
    exceeded quota, or a transaction that a producer has left open";
const DELAYS: &str = "hold too many waiting retries, so newer retries may run late; if this persists, add \
    partitions to that topic";

/// Returns the warnings. If the source `is_quiet`, records that it cannot get also count as a stall.
///
/// While other partitions deliver, its consumer would change between a stall and work every few seconds.
pub(super) fn find(inputs: &Inputs, is_quiet: bool) -> Findings {
    let (mut findings, all, readings) = (Findings::default(), inputs.all(), inputs.readings());
    let about_partitions = |cause: &str, find: fn(&Feed) -> Vec<i32>| {
        let mut found = readings.iter().map(|reading| (find(&reading.feed), &reading.feed.topic.name));
        let (partitions, topic) = found.find(|(partitions, _)| !partitions.is_empty())?;
        Some(format!("partitions {partitions:?} of topic {topic:?} {cause}"))
    };

    let refusal = inputs.refusal.lock().clone();
    let fault = all.iter().find_map(|input| input.health().err()).filter(|_| inputs.health().is_ok());
    let blockages = [
        (
            "new topic",
            refusal.map(|error| format!("a topic that matches the pattern is not being consumed: {error}")),
        ),
        ("topic", fault.map(|error| format!("one of the source's topics cannot be consumed: {error}"))),
        ("corrupt", about_corruption(&readings, describe_corruption)),
        ("gaps", about_partitions(GAPS, |feed| feed.partitions_that(Partition::has_too_many_gaps))),
        ("withheld", about_partitions(WITHHELD, |feed| feed.withheld.lock().clone())),
    ];
    for (subject, text) in blockages {
        match text {
            Some(text) if is_quiet => findings.block(subject, text),
            Some(text) => findings.warn(subject, text),
            None => {}
        }
    }

    if let Some(text) = about_corruption(&readings, advise_skipping) {
        findings.warn("skip", text);
    }
    if all.is_empty() {
        findings.warn(
            "pattern",
            "no topic matches the pattern, so nothing is being consumed; check the pattern, and that the \
             user has the `Describe` permission on the topics",
        );
    }
    if let Some(input) = all.iter().find(|input| input.is_keyed && !inputs.is_keyed) {
        let text = format!(
            "the new topic {:?} is a keyed queue, but the source was opened without one; restart the consumer \
             to keep its order, unless it has `ordered_by_key`",
            input.queue
        );
        findings.warn("keys", text);
    }
    let refused = all.iter().find_map(|input| {
        let destinations = input.destinations();
        let error = destinations.refusal.lock().clone()?;
        Some((destinations.topics.retries().name.clone(), error))
    });
    if let Some((topic, error)) = refused {
        let cause = error.message().unwrap_or_default();
        findings.warn(
            "retries",
            format!("retries will wait in this process's memory instead of in topic {topic:?}: {cause}"),
        );
    }
    if let Some(text) = about_partitions(DELAYS, |feed| feed.partitions_that(Partition::has_too_many_delays))
    {
        findings.warn("delays", text);
    }
    // These findings need no request, so the next look can come in a few seconds.
    findings.is_provisional = true;
    findings
}

/// Joins the texts for all partitions that have stopped at a corrupt batch.
fn about_corruption(
    readings: &[Arc<Reading>],
    word: fn(&Topic, i32, &Corruption) -> Option<String>,
) -> Option<String> {
    let mut texts = Vec::new();
    for feed in readings.iter().map(|reading| &reading.feed) {
        let assignment = feed.assignment();
        let partitions = assignment.partitions.iter();
        texts.extend(partitions.filter_map(|(id, each)| word(&feed.topic, *id, each.corruption.as_ref()?)));
    }
    (!texts.is_empty()).then(|| texts.join("; also, "))
}

fn describe_corruption(
    topic: &Topic,
    partition: i32,
    Corruption { batch, .. }: &Corruption,
) -> Option<String> {
    Some(format!(
        "partition {partition} of topic {:?} has stopped at offset {}, because a record batch is corrupt: {}; \
         make an intact replica the leader, or skip the batch (see `docs/reference/kafka.md`)",
        topic.name, batch.offset, batch.reason
    ))
}

fn advise_skipping(topic: &Topic, partition: i32, corruption: &Corruption) -> Option<String> {
    Some(format!(
        "to skip the corrupt batch (its records will be lost), wait until the earlier records have been handled, \
         stop the consumers, and run `kafka-consumer-groups.sh --reset-offsets --execute --group {:?} --topic \
         {}:{partition} --to-offset {}`",
        topic.group, topic.name, corruption.end?
    ))
}
