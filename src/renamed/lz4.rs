//! Deprecated names of the feature `lz4`.

use crate::codec::Lz4;

#[doc(hidden)]
impl<C> Lz4<C> {
    #[deprecated(note = "use `max_bytes`")]
    #[must_use]
    pub const fn max_unpacked_bytes(self, bytes: usize) -> Self {
        self.max_bytes(bytes)
    }
}
