//! The setting that compresses published payloads.

use crate::error::{Error, ErrorKind, Result};

/// The algorithm with which a broker [compresses new payloads](crate::guide::reference::connecting#compression).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "lowercase"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum Compression {
    /// Publishes each body as it is.
    #[default]
    None,
    /// gzip, which clients in all languages can read. Needs the feature `gzip`.
    Gzip,
    /// deflate with the header of zlib, as in HTTP. Needs the feature `gzip`.
    Deflate,
    /// zstd, which is about as small as gzip, and much faster. Needs the feature `zstd`.
    Zstd,
    /// lz4, in the format of the codec `Lz4`. Needs the feature `lz4`.
    Lz4,
}

impl Compression {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let all = [Self::None, Self::Gzip, Self::Deflate, Self::Zstd, Self::Lz4];
        all.into_iter().find(|compression| name.trim().eq_ignore_ascii_case(compression.name()))
    }

    /// Returns the value of the setting, which is also the content encoding.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
            Self::Zstd => "zstd",
            Self::Lz4 => "lz4",
        }
    }

    /// Returns an error if the feature of this algorithm is off.
    pub(crate) fn check(self) -> Result<()> {
        let feature = match self {
            Self::Gzip | Self::Deflate if !cfg!(feature = "gzip") => "gzip",
            Self::Zstd if !cfg!(feature = "zstd") => "zstd",
            Self::Lz4 if !cfg!(feature = "lz4") => "lz4",
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::Invalid, "open").with_message(format!(
            "this build does not support `payload_compression={}`; enable the `{feature}` feature of \
             windlass",
            self.name()
        )))
    }
}
