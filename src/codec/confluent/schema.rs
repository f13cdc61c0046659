//! The schemas of all three formats, as the registry identifies and returns them.

use std::fmt;

use uuid::Uuid;

/// The name of a schema in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum SchemaId {
    Number(u32),
    Guid(Uuid),
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Guid(guid) => guid.fmt(f),
        }
    }
}

/// A schema that is parsed for one format.
pub(super) trait Schema: Sized + Send + Sync + 'static {
    /// The `schemaType` of the format in the registry's API.
    const TYPE: &str;

    /// True if [`parse`](Self::parse) needs the schemas that the text refers to.
    const NEEDS_REFERENCES: bool = true;

    /// Parses `text`. `references` has the name and the text of each other schema, after those that it refers to itself.
    fn parse(text: &str, references: &[(String, String)]) -> Result<Self, String>;
}

/// The schema with which a codec publishes.
pub(super) struct Registered<S> {
    pub(super) id: u32,
    pub(super) schema: S,
}

/// The error of a codec that has no [`Registered`] schema.
pub(super) const CANNOT_PUBLISH: &str =
    "the codec has no schema to publish with; call `with_schema` or `with_latest_schema` on it first";
