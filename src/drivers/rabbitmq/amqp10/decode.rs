//! Decodes the bytes of a message, and keeps those away from `serde_amqp` that it cannot read.
//!
//! It first walks the encoding itself. The high four bits of a type code give the width of the value, and `00 53 xx`
//! starts a section. See part 1 (types) and part 3 (messaging) of the AMQP 1.0 specification.
//!
//! | code | meaning |
//! |---|---|
//! | `00` | a descriptor, followed by the value that it describes |
//! | `4x` | a value without further bytes; `40` is null |
//! | `5x` to `9x` | a value of 1, 2, 4, 8 or 16 bytes |
//! | `ax`, `bx` | bytes or text, after a size of 1 or 4 bytes |
//! | `c0`, `d0`, `c1`, `d1` | a list or a map, after a size and a count of 1 (`c`) or 4 (`d`) bytes each |
//! | `e0`, `f0` | an array, likewise, with one type code for all elements |
//! | `00 53 70`, `71`, `72` | the sections with the header, the delivery annotations and the message annotations |

use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{Body, Message as Amqp};
use fe2o3_amqp::types::primitives::Value;
use serde_amqp::read::SliceReader;

/// Messages that are nested more deeply are unreadable.
const MAX_DEPTH: u32 = 64;

const MALFORMED: &str =
    "the message's AMQP 1.0 encoding is incomplete or nested too deeply; check the producer";

/// The annotation with an entry for each queue that has dead-lettered the message.
pub(super) const DEATHS: &str = "x-opt-deaths";

/// The annotation for a priority of 4, which `serde_amqp` also returns for a message without one.
pub(super) const PRIORITY: &str = "x-basic-priority";

/// Decodes a received message. Its annotation [`DEATHS`] becomes a list, and it can gain [`PRIORITY`].
pub(super) fn decode(payload: &[u8]) -> Result<Amqp<Body<Value>>, String> {
    // `serde_amqp` cannot read arrays of maps, and the deaths are one. Clearing one bit turns the type code `e0` or `f0`
    // into `a0` or `b0`: bytes, with the same size field. `read_maps` then reads the array from the unchanged payload.
    let (mut patched, deaths) = (Cow::Borrowed(payload), find_deaths(payload));
    if let Some(deaths) = deaths {
        patched.to_mut()[payload.len() - deaths.len()] &= !0x40;
    }
    // Any producer can send deeply nested values, at which `serde_amqp` would overflow the stack. That ends the process,
    // and cannot be caught, so the whole payload is checked first.
    let mut rest = &patched[..];
    while !rest.is_empty() {
        next_value(&mut rest).ok_or(MALFORMED)?;
    }
    // It can panic, too.
    let decode =
        || (Body::decode_message_from_reader(SliceReader::new(&patched)), deaths.and_then(read_maps));
    let (decoded, deaths) = catch_unwind(AssertUnwindSafe(decode))
        .map_err(|_| "the AMQP 1.0 client cannot decode this message")?;
    let mut decoded = decoded.map_err(|error| error.to_string())?;
    if let (Some(annotations), Some(deaths)) = (&mut decoded.message_annotations, deaths) {
        annotations.insert(DEATHS.into(), Value::List(deaths));
    }
    if decoded.header.as_ref().is_some_and(|header| header.priority.0 == 4)
        && has_priority(payload) == Some(true)
    {
        decoded.message_annotations.get_or_insert_default().insert(PRIORITY.into(), Value::Ubyte(4));
    }
    Ok(decoded)
}

/// Returns true if the second field of the header is set.
fn has_priority(payload: &[u8]) -> Option<bool> {
    let mut rest = payload.strip_prefix(b"\x00\x53\x70")?;
    let code = take(&mut rest, 1).filter(|code| matches!(code, 0xc0 | 0xd0))? as u8;
    take_count(&mut rest, code).filter(|count| *count >= 2)?;
    next_value(&mut rest)?;
    Some(next_value(&mut rest)? != b"\x40")
}

/// Returns the end of a message, from the array of [`DEATHS`] on.
fn find_deaths(mut rest: &[u8]) -> Option<&[u8]> {
    // The header and the annotations of the delivery come before those of the message.
    while matches!(rest, [0, 0x53, 0x70 | 0x71, ..]) {
        next_value(&mut rest)?;
    }
    rest = rest.strip_prefix(b"\x00\x53\x72")?;
    let code = take(&mut rest, 1)? as u8;
    for _ in 0..take_count(&mut rest, code)? / 2 {
        if next_value(&mut rest)?.get(2..) == Some(DEATHS.as_bytes()) {
            return matches!(rest, [0xe0 | 0xf0, ..]).then_some(rest);
        }
        next_value(&mut rest)?;
    }
    None
}

/// Reads an array of maps, with one call of `serde_amqp` for each key and each value.
fn read_maps(mut rest: &[u8]) -> Option<Vec<Value>> {
    let array = take(&mut rest, 1)? as u8;
    let (count, map) = (take_count(&mut rest, array)?, take(&mut rest, 1)? as u8);
    let read_map = |_| {
        let entries = take_count(&mut rest, map).filter(|_| matches!(map, 0xc1 | 0xd1))? / 2;
        let mut read = || serde_amqp::from_slice::<Value>(next_value(&mut rest)?).ok();
        (0..entries).map(|_| read().zip(read())).collect::<Option<_>>().map(Value::Map)
    };
    (0..count).map(read_map).collect()
}

/// Takes the bytes of one value that is safe to decode.
fn next_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let start = *rest;
    skip(rest, None, MAX_DEPTH).map(|()| &start[..start.len() - rest.len()])
}

/// Takes a number of `count` bytes.
fn take(rest: &mut &[u8], count: usize) -> Option<usize> {
    Some(rest.split_off(..count)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

/// Takes the size of a value with this type code.
fn take_size(rest: &mut &[u8], code: u8) -> Option<usize> {
    take(rest, if code & 0x10 == 0 { 1 } else { 4 })
}

/// Takes the size of a list, a map or an array, and returns the number of elements that follows it.
fn take_count(rest: &mut &[u8], code: u8) -> Option<usize> {
    let (size, before) = (take_size(rest, code)?, rest.len());
    // The size includes that number. `serde_amqp` panics at a smaller one.
    take_size(rest, code).filter(|_| size >= before - rest.len())
}

/// Skips one value. Returns `None` if it is incomplete, or nested more than `depth` times. In an array, one type code
/// comes before all elements, and is passed in `code`.
fn skip(rest: &mut &[u8], code: Option<u8>, depth: u32) -> Option<()> {
    let depth = depth.checked_sub(1)?;
    let code = if let Some(code) = code { code } else { take(rest, 1)? as u8 };
    match code >> 4 {
        // A descriptor and a value.
        0 => (0..2).try_for_each(|_| skip(rest, None, depth)),
        4 => Some(()),
        kind @ 5..=9 => take(rest, 1 << (kind - 5)).map(drop),
        0xa | 0xb => take_size(rest, code).and_then(|size| rest.split_off(..size)).map(drop),
        0xc | 0xd => {
            // For a key without a value, `serde_amqp` would take the bytes after the map.
            let count = take_count(rest, code).filter(|count| code & 1 == 0 || count % 2 == 0)?;
            (0..count).try_for_each(|_| skip(rest, None, depth))
        }
        0xe | 0xf => {
            let size = take_size(rest, code)?;
            let (end, count) = (rest.len().checked_sub(size)?, take_size(rest, code)?);
            if count == 0 {
                return Some(()); // `serde_amqp` takes the type code of an empty array for the next value
            }
            let mut code = take(rest, 1)? as u8;
            while code == 0 {
                skip(rest, None, depth)?; // the descriptor of all elements
                code = take(rest, 1)? as u8;
            }
            if code >= 0xc0 {
                return None; // `serde_amqp` reads the content of such elements as further elements, without end
            }
            let count = if code >> 4 == 4 { 0 } else { count }; // such elements have no bytes
            (0..count).try_for_each(|_| skip(rest, Some(code), depth))?;
            // `serde_amqp` creates as many elements as the size allows, so the size must be true.
            (rest.len() == end).then_some(())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_DEPTH, decode, skip};

    /// `AmqpValue`
    const BODY: &[u8] = b"\x00\x53\x77";

    #[test]
    fn deep_nesting_does_not_end_the_process() {
        let nested = b"\xd0\x00\x00\xff\xff\x00\x00\x00\x01".repeat(100_000);
        assert!(decode(&[BODY, &nested, b"\x40"].concat()).unwrap_err().contains("nested"));
        assert!(decode(&[BODY, b"\xc0\x02\x01\x40"].concat()).is_ok());
    }

    #[test]
    fn a_size_without_room_for_the_count_is_refused_without_a_panic() {
        for value in [&b"\xc0\x00\x01\x40"[..], b"\xc1\x00\x00", b"\xd0\0\0\0\x03\0\0\0\x01\x40"] {
            assert!(decode(&[BODY, value].concat()).unwrap_err().contains("incomplete"), "{value:?}");
        }
    }

    #[test]
    fn arrays_are_skipped() {
        // Two small integers, the same with a descriptor, and 255 times true.
        for array in
            [&b"\xe0\x04\x02\x54\x01\x02"[..], b"\xe0\x08\x02\x00\xa3\x01x\x54\x01\x02", b"\xe0\x02\xff\x41"]
        {
            let mut rest = array;
            assert_eq!(skip(&mut rest, None, MAX_DEPTH), Some(()));
            assert!(rest.is_empty());
            assert_eq!(skip(&mut &array[..array.len() - 1], None, MAX_DEPTH), None);
        }
    }
}
