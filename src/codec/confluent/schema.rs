//! The schemas of all three formats, as the registry returns them.

/// A schema that is parsed for one format.
pub(super) trait Schema: Sized + Send + Sync + 'static {
    /// The `schemaType` of the format in the registry's API.
    const TYPE: &str;

    /// True if [`parse`](Self::parse) needs the schemas that the text refers to.
    const NEEDS_REFERENCES: bool = true;

    /// Parses `text`. `references` has the name and the text of each other schema, after those that it refers to itself.
    fn parse(text: &str, references: &[(String, String)]) -> Result<Self, String>;

    /// Returns the value for a schema with another `schemaType`, or `None` if that is an error.
    fn of_other_type(_: &str) -> Option<Self> {
        None
    }
}

/// The schema with which a codec publishes.
pub(super) struct Registered<S> {
    pub(super) id: u32,
    pub(super) schema: S,
}

/// The error of a codec that has no [`Registered`] schema.
pub(super) const CANNOT_PUBLISH: &str =
    "the codec has no schema to publish with; call `with_schema` or `with_latest_schema` on it first";
