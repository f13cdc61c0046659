//! Keeps a polled record in a compact form until it is delivered.
//!
//! It is slow to free memory on another thread than the one that allocated it, because both then need the same lock of the
//! allocator. So the polling thread creates no messages, and writes many small records into one block.

use std::iter::from_fn;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;
use smallvec::SmallVec;

use super::native::raw_headers;
use crate::drivers::shared::escaping::escape;

/// The length that stands for null. No field of a record has 4 GiB.
const NULL: u32 = u32::MAX;

/// The size of a block. It is small, because one unfinished record keeps its whole block in memory.
const BLOCK: usize = 8 << 10;

/// The size of the largest record that goes into a block.
const SMALL: usize = BLOCK / 8;

pub(super) type RawHeader<'a> = (&'a str, Option<&'a [u8]>);

/// A record that has been copied out of librdkafka's memory.
#[derive(Clone, Default)]
pub(super) struct Packed {
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// Milliseconds since the Unix epoch.
    pub(super) timestamp: Option<i64>,
    /// The key, the value, and the name and the value of each header. Each follows its length as a `u32`, or is just
    /// [`NULL`].
    fields: Bytes,
}

/// The free part of the latest block.
#[derive(Default)]
pub(super) struct Block(BytesMut);

impl Block {
    /// Returns an empty buffer for `size` bytes.
    fn reserve(&mut self, size: usize) -> &mut BytesMut {
        if self.0.capacity() < size {
            self.0 = BytesMut::with_capacity(BLOCK);
        }
        &mut self.0
    }
}

impl Packed {
    /// Copies a record. A small one goes into `block`, if there is one.
    pub(super) fn new(record: &BorrowedMessage<'_>, block: Option<&mut Block>) -> Self {
        let headers: SmallVec<_, 4> =
            raw_headers(record).map(|(name, value)| (escape(name.to_bytes()), value)).collect();
        let fields = pack([record.key(), record.payload()], &headers, block);
        let (partition, offset, timestamp) =
            (record.partition(), record.offset(), record.timestamp().to_millis());
        Self { partition, offset, timestamp, fields }
    }

    #[cfg(any(test, fuzzing))]
    pub(super) fn of(key_and_value: [Option<&[u8]>; 2], headers: &[RawHeader<'_>]) -> Self {
        Self { fields: pack(key_and_value, headers, None), ..Self::default() }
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

    /// Returns a field of this record. That of a small record is a copy, so that a message never keeps a block in memory.
    pub(super) fn to_bytes(&self, field: &[u8]) -> Bytes {
        if self.size() <= SMALL { Bytes::copy_from_slice(field) } else { self.fields.slice_ref(field) }
    }

    fn fields(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let mut rest = &self.fields[..];
        from_fn(move || match rest.try_get_u32().ok()? {
            NULL => Some(None),
            length => rest.split_off(..length as usize).map(Some),
        })
    }
}

fn pack(
    key_and_value: [Option<&[u8]>; 2],
    headers: &[(impl AsRef<str>, Option<&[u8]>)],
    block: Option<&mut Block>,
) -> Bytes {
    let in_headers = headers.iter().flat_map(|(name, value)| [Some(name.as_ref().as_bytes()), *value]);
    let fields = key_and_value.into_iter().chain(in_headers);
    let size = fields.clone().map(|field| size_of::<u32>() + field.map_or(0, <[u8]>::len)).sum();
    let write = |buffer: &mut BytesMut| {
        fields.for_each(|field| {
            buffer.put_u32(field.map_or(NULL, |bytes| bytes.len() as u32));
            buffer.extend_from_slice(field.unwrap_or_default());
        });
        buffer.split().freeze()
    };
    match block {
        Some(block) if size <= SMALL => write(block.reserve(size)),
        _ => write(&mut BytesMut::with_capacity(size)),
    }
}

#[test]
fn records_of_all_sizes_stay_intact_and_no_body_keeps_a_block() {
    let (mut block, headers) = (Block::default(), [("a", Some(&b"1"[..])), ("b", None)]);
    let values = Vec::from_iter((1..2 * SMALL).map(|length| vec![length as u8; length]));
    let records = Vec::from_iter(values.iter().map(|value| Packed {
        fields: pack([None, Some(value)], &headers, Some(&mut block)),
        ..Packed::default()
    }));
    for (record, value) in records.iter().zip(&values) {
        assert!(record.key().is_none() && record.headers().eq(headers));
        let body = record.to_bytes(record.value().unwrap());
        assert_eq!(body, value);
        assert!(body.is_unique() || record.size() > SMALL);
    }
}
