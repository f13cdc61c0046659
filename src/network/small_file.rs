//! Reads passwords, tokens, certificates and keys. A wrong path, such as `/dev/zero`, must not use up the memory.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::error::text::Charset;

/// The size of the largest file. The CA bundle of an operating system has up to 1 MiB.
const MAX_MIB: u64 = 4;

fn read(file: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Devices and pipes have no size to check first.
    File::open(file)?.take((MAX_MIB << 20) + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_MIB << 20 {
        let text = format!("the file exceeds the limit of {MAX_MIB} MiB; check its path");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a text in the charset of its byte order mark, or else in `charset`.
pub(crate) fn read_text(file: &Path, charset: Charset) -> io::Result<String> {
    charset.decode(&read(file)?).map(Into::into).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("the file is {error}; save it as UTF-8"))
    })
}
