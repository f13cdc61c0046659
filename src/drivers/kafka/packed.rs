//! Keeps a polled record in one allocation until it is delivered.
//!
//! A message has many allocations, and it is slow to free them on another thread than the one that created them. So the
//! polling thread creates no messages.

use std::iter::from_fn;
use std::panic::catch_unwind;

use bytes::{Buf, BufMut, Bytes};
use rdkafka::Message as _;
use rdkafka::message::{BorrowedMessage, Header, Headers as _};

use super::LOG;

/// The length that stands for null. No field of a record has 4 GiB.
const NULL: u32 = u32::MAX;

pub(super) type RawHeader<'a> = (&'a str, Option<&'a [u8]>);

#[derive(Clone, Default)]
pub(super) struct Packed {
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// Milliseconds since the Unix epoch.
    pub(super) timestamp: Option<i64>,
    /// The key, the value, and the name and the value of each header. Each one follows its length.
    fields: Bytes,
}

impl Packed {
    pub(super) fn new(record: &BorrowedMessage<'_>) -> Self {
        let headers = headers(record);
        let in_headers = headers.iter().flat_map(|(name, value)| [Some(name.as_bytes()), *value]);
        let all = [record.key(), record.payload()].into_iter().chain(in_headers);
        let size = all.clone().map(|field| size_of::<u32>() + field.map_or(0, <[u8]>::len)).sum();
        let mut fields = Vec::with_capacity(size);
        for field in all {
            fields.put_u32(field.map_or(NULL, |bytes| bytes.len() as u32));
            fields.put_slice(field.unwrap_or_default());
        }
        let (partition, offset, timestamp) =
            (record.partition(), record.offset(), record.timestamp().to_millis());
        Self { partition, offset, timestamp, fields: fields.into() }
    }

    pub(super) fn size(&self) -> usize {
        self.fields.len()
    }

    pub(super) fn key(&self) -> Option<&[u8]> {
        self.fields().next()?
    }

    pub(super) fn value(&self) -> Option<&[u8]> {
        self.fields().nth(1)?
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = RawHeader<'_>> {
        let mut fields = self.fields().skip(2);
        from_fn(move || Some((str::from_utf8(fields.next()??).ok()?, fields.next()?)))
    }

    /// Returns a field of this record without a copy.
    pub(super) fn share(&self, field: &[u8]) -> Bytes {
        self.fields.slice_ref(field)
    }

    fn fields(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut rest = &self.fields[..];
        from_fn(move || match rest.try_get_u32().ok()? {
            NULL => Some(None),
            length => rest.split_off(..length as usize).map(Some),
        })
    }
}

fn headers<'a>(record: &'a BorrowedMessage<'_>) -> Vec<RawHeader<'a>> {
    let Some(headers) = record.headers() else { return Vec::new() };
    let read = |index| {
        // rdkafka panics on a name that is not UTF-8.
        let header = catch_unwind(|| headers.get(index)).ok().map(|Header { key, value }| (key, value));
        if header.is_none() {
            let (topic, partition, offset) = (record.topic(), record.partition(), record.offset());
            tracing::warn!(target: LOG, topic, partition, offset, "a header is left out: its name is not UTF-8");
        }
        header
    };
    (0..headers.count()).filter_map(read).collect()
}
