//! Fuzzes the metadata of commits, the headers of records, and the URL.

use super::checkpoint::{Checkpoint, MAX_METADATA_LEN};
use super::login::{EXTENSIONS, read_extensions};
use super::message::{Incoming, Outgoing, read};
use super::names::{Role, Topic};
use super::options::Options;
use super::packed::{Packed, RawHeader};
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::fuzzing::{Parser, fields, join, must, numbered};
use crate::error::Result;
use crate::message::Message;

pub(crate) const COMMIT: Parser =
    Parser { check: check_commit, samples: commit_samples, extremes: commit_extremes };
pub(crate) const RECORD: Parser =
    Parser { check: check_record, samples: record_samples, extremes: record_extremes };

pub(crate) fn options(mut endpoint: Endpoint) -> Result<()> {
    // librdkafka would load the libraries in `plugin.library.paths`.
    endpoint.url.parameters.retain(|(name, _)| !name.contains("plugin"));
    read_extensions(&endpoint.url.take(EXTENSIONS).unwrap_or_default())?;
    Options::take(&mut endpoint).map(drop)
}

/// Metadata never moves the committed offset, and is read back. If it is cut, it finishes no further offset.
fn check_commit(input: &[u8]) -> Option<()> {
    let metadata = str::from_utf8(input).ok()?;
    let offset = metadata.split(':').nth(1)?.parse().ok().filter(|offset| *offset >= 0)?;
    let mut checkpoint = Checkpoint::read(offset, metadata);
    assert_eq!(checkpoint.offset(), offset);
    assert_eq!(Checkpoint::read(offset, &checkpoint.write(usize::MAX)), checkpoint);
    let (all, is_ignored) = (offset..checkpoint.end(), checkpoint == Checkpoint::at(offset));
    for limit in [input.len() / 2, MAX_METADATA_LEN] {
        let cut = checkpoint.write(limit);
        assert!(cut.len() <= limit);
        assert!(Checkpoint::read(offset, &cut).unfinished_in(&all) >= checkpoint.unfinished_in(&all));
    }
    assert_eq!(checkpoint.before(all.end), checkpoint);
    checkpoint.deliver(all.clone(), checkpoint.crashes(offset)?);
    checkpoint.is_full();
    checkpoint.finish(all.clone());
    assert_eq!(checkpoint, Checkpoint::at(all.end));
    (!is_ignored).then_some(())
}

fn commit_samples() -> Vec<Vec<u8>> {
    ["windlass1:7:b192Ha2b", "windlass1:0:100zB", "windlass1:1099511627776:aZ3cC"].map(Vec::from).into()
}

fn commit_extremes() -> Vec<Vec<u8>> {
    vec![
        join!("windlass1:7:Z"),
        join!("windlass1:0:9223372036854775807b"),
        join!("windlass1:0:a354745078340568300G"),
        join!("windlass1:9223372036854775807:"),
        join!("windlass1:0:", "aB".repeat(16_000)),
    ]
}

/// Takes a line with the key, and a line `name=value` for each header. The packed record has them all, and the copy of
/// its message has the same id and the same body.
fn check_record(input: &[u8]) -> Option<()> {
    fn header(line: &[u8]) -> Option<RawHeader<'_>> {
        let mut parts = line.splitn(2, |byte| *byte == b'=');
        Some((str::from_utf8(parts.next()?).ok()?, parts.next()))
    }
    let mut lines = fields(input);
    let (key, headers) = (lines.next(), lines.filter_map(header).collect::<Vec<_>>());
    let record = Packed::of([key, Some(b"body")], &headers);
    assert!(record.key() == key && record.headers().eq(headers));
    let topic = Topic {
        name: "orders.dlq".into(),
        role: Role::DeadLetters,
        group: "g".into(),
        owner: "o".into(),
        origin: "orders".into(),
    };
    let message = receive(record, &topic)?;
    let copy = Outgoing::copy(&message, &topic, None).ok()?;
    let headers: Vec<_> = copy.headers.iter().map(|(name, value)| (*name, value.as_deref())).collect();
    let found = receive(Packed::of([copy.key.as_deref(), copy.value], &headers), &topic);
    let found = must("read the copy", found.ok_or(()));
    assert_eq!(
        (found.id(), found.body(), found.attempt()),
        (message.id(), message.body(), message.attempt())
    );
    Some(())
}

fn receive(record: Packed, topic: &Topic) -> Option<Message> {
    let Incoming::Message(stored) = read(record, topic) else { return None };
    Some(stored.message(topic))
}

fn record_samples() -> Vec<Vec<u8>> {
    let key = "windlass:67e55044-10b1-426f-9247-bb680e5fe0c8";
    vec![
        join!(b"key\na=1\na=\xff\nb\ncontent-type=text/plain\nwindlass-id=m\nwindlass-correlation-id=r"),
        join!(
            key,
            "\nwindlass-owner=o\nwindlass-attempt=2\nwindlass-due=1700000000000\nwindlass-origin=3:17:5"
        ),
        join!("\nwindlass-for-topic=a\nwindlass-id=m\nwindlass-for-topic=b\nwindlass-origin-queue=orders"),
        join!("\nwindlass-json-headers=[\"a\",\"b\"]\na=[1.5,{\"$bytes\":\"AP8=\"}]\nb={\"$timestamp\":7}"),
    ]
}

fn record_extremes() -> Vec<Vec<u8>> {
    let as_json = |names: String| format!("\nwindlass-json-headers=[{names}\"a\"]\n");
    vec![
        join!("\nwindlass-due=9223372036854775807\nwindlass-origin=-1:-1:9223372036854775807"),
        join!(as_json(String::new()), "a=", "[".repeat(100_000)),
        join!(as_json(numbered(100_000, |name| format!("\"{name}\","))), "b=\n".repeat(100_000)),
    ]
}
