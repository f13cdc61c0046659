//! The bytes that wait for the socket.

use std::io::{self, IoSlice};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// The size from which a body is written from its own memory. A copy of a smaller one costs less.
const LARGE_BODY: usize = 4 * 1024;

/// The memory that is kept between bursts, and the size of a write below which a burst counts as over.
const KEPT_CAPACITY: usize = 1 << 20;
const SMALL_WRITE: usize = 4 * 1024;

/// Operations in their order. Large bodies are not copied.
#[derive(Default)]
pub(super) struct Output {
    /// Everything except large bodies.
    text: BytesMut,
    /// Each large body, and the length of the text that precedes it.
    bodies: Vec<(usize, Bytes)>,
}

impl Output {
    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.text.extend_from_slice(bytes);
    }

    pub(super) fn put_body(&mut self, body: Bytes) {
        if body.len() < LARGE_BODY {
            self.put(&body);
        } else {
            self.bodies.push((self.text.len(), body));
        }
    }

    /// Writes all bytes, and becomes empty.
    pub(super) async fn write_to(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut slices = self.slices();
        let mut rest = &mut slices[..];
        // Skips empty slices, whose write would look like a closed socket.
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            match socket.write_vectored(rest).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
        }
        self.clear();
        socket.flush().await
    }

    fn slices(&self) -> Vec<IoSlice<'_>> {
        let (mut slices, mut start) = (Vec::with_capacity(self.bodies.len() * 2 + 1), 0);
        for (end, body) in &self.bodies {
            slices.extend([IoSlice::new(&self.text[start..*end]), IoSlice::new(body)]);
            start = *end;
        }
        slices.push(IoSlice::new(&self.text[start..]));
        slices
    }

    fn clear(&mut self) {
        // A burst must not keep its memory. On a quiet connection, the next pings free it.
        if self.text.capacity() > KEPT_CAPACITY && self.text.len() < SMALL_WRITE {
            self.text = BytesMut::new();
        }
        self.text.clear();
        self.bodies.clear();
    }
}

#[cfg(test)]
#[tokio::test]
async fn text_and_bodies_keep_their_order_through_short_writes() {
    use tokio::io::AsyncReadExt;

    let (mut output, mut expected) = (Output::default(), Vec::new());
    for (number, size) in (0_u8..).zip([LARGE_BODY, 0, 7, LARGE_BODY * 3, LARGE_BODY]) {
        output.put_body(vec![number; size].into());
        output.put(b"\r\n");
        expected.extend([&vec![number; size][..], b"\r\n"].concat());
    }
    let ((mut writer, mut reader), mut found) = (tokio::io::duplex(1_000), Vec::new());
    let write = async move {
        output.write_to(&mut writer).await?;
        // Nothing is left for a second write.
        output.write_to(&mut writer).await
    };
    tokio::try_join!(write, reader.read_to_end(&mut found)).unwrap();
    assert_eq!(found, expected);
}
