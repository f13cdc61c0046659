//! Signed integers of variable length in zigzag encoding, as in Avro and in the message indexes of Protobuf.

/// Takes an integer from the start of `bytes`. Returns `None` if it is incomplete, or has more than 64 bits.
pub(super) fn read(bytes: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        if shift == 63 && byte > 1 {
            return None;
        }
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            break;
        }
    }
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

pub(super) fn write(number: i64, out: &mut Vec<u8>) {
    let mut zigzag = ((number << 1) ^ (number >> 63)).cast_unsigned();
    while zigzag >= 0x80 {
        out.push(zigzag as u8 | 0x80);
        zigzag >>= 7;
    }
    out.push(zigzag as u8);
}

/// Writes a length or an index. Both fit, because no allocation exceeds `isize::MAX`.
pub(super) fn write_size(size: usize, out: &mut Vec<u8>) {
    write(size as i64, out);
}
