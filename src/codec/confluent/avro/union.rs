//! Ranks the branches of a union for a value that is written.

use super::logical::Logical;
use super::types::{Kind, Likeness, Type};
use super::value::{Origin, Value};

/// The reasons to choose a branch, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// A struct or an enum has the name of the branch.
    TypeName(Likeness),
    /// The branch is an enum with a symbol for the variant.
    Symbol,
    VariantName(Likeness),
    SameKind,
    SimilarKind,
    Converted,
    /// A map has one key, which is the name of the branch. JSON stores a variant in this way.
    KeyName(Likeness),
}

pub(super) struct Candidate<'a> {
    pub(super) rank: Rank,
    pub(super) index: usize,
    pub(super) of: &'a Type,
    pub(super) value: &'a Value,
}

/// Returns the branches to try, best first.
///
/// If a name chooses a branch, no others follow. A `Deleted` with a wrong field would otherwise become a `Created`.
pub(super) fn candidates<'a>(branches: &[&'a Type], value: &'a Value) -> Vec<Candidate<'a>> {
    // In `Option<Keyword>` for `["null", "string"]`, `null` is taken by `None`, so `Keyword::Null` is a string.
    let is_null_taken = branches.len() <= 2 && value.layers().any(|layer| matches!(layer, Value::Some(_)));
    let mut found = Vec::new();
    for (index, &of) in branches.iter().enumerate() {
        if is_null_taken && matches!((&of.kind, value.content()), (Kind::Null, Value::UnitVariant { .. })) {
            continue;
        }
        let rank = by_name(of, value).unwrap_or_else(|| by_kind(of, value.content()));
        found.push(Candidate { rank, index, of, value });
        if let Value::Map(entries, Origin::Map) = value.content()
            && let Some((key, value)) = entries.first_key_value().filter(|_| entries.len() == 1)
            && let Some(likeness) = of.likeness(key)
        {
            found.push(Candidate { rank: Rank::KeyName(likeness), index, of, value });
        }
    }
    found.sort_by_key(|candidate| candidate.rank);
    if let Some(best) = found.first().map(|best| best.rank).filter(|best| *best < Rank::SameKind) {
        found.retain(|candidate| candidate.rank == best);
    }
    found
}

fn by_name(of: &Type, value: &Value) -> Option<Rank> {
    let struct_name = || {
        value.layers().find_map(|layer| match layer {
            Value::Named(name, _) => of.likeness(name).map(Rank::TypeName),
            _ => None,
        })
    };
    match (&of.kind, value.content()) {
        (Kind::Enum(symbols), Value::UnitVariant { of: enum_name, name })
            if symbols.iter().any(|symbol| symbol == name) =>
        {
            Some(of.likeness(enum_name).map_or(Rank::Symbol, Rank::TypeName))
        }
        (_, Value::UnitVariant { name, .. } | Value::Variant(name, _)) => {
            of.likeness(name).map(Rank::VariantName)
        }
        (Kind::Record(_), Value::Map(..) | Value::Empty)
        | (Kind::Enum(_), Value::Text(_))
        | (Kind::Fixed(_), Value::Seq(_) | Value::Bytes(_) | Value::Uuid(_)) => struct_name(),
        _ => None,
    }
}

/// Prefers a branch that needs no conversion. So an `i64` is a `long` in `["double", "long"]`.
fn by_kind(of: &Type, value: &Value) -> Rank {
    match (&of.kind, of.logical, value) {
        (Kind::Int | Kind::Long, None, Value::Byte(_) | Value::Integer(_))
        | (Kind::Float, _, Value::F32(_))
        | (Kind::Double, _, Value::F64(_))
        | (Kind::String, _, Value::Text(_))
        | (_, Some(Logical::Uuid), Value::Uuid(_))
        | (Kind::Bytes, None, Value::Bytes(_))
        | (Kind::Array(_), _, Value::Seq(_))
        | (Kind::Map(_), _, Value::Map(_, Origin::Map))
        | (Kind::Record(_), _, Value::Empty | Value::Map(_, Origin::Struct | Origin::Flattened)) => {
            Rank::SameKind
        }
        (Kind::Int | Kind::Long, _, Value::Byte(_) | Value::Integer(_))
        | (Kind::Float | Kind::Double, _, Value::F32(_) | Value::F64(_))
        | (Kind::Enum(_), _, Value::Text(_))
        | (_, Some(_), Value::Text(_))
        | (Kind::String, _, Value::Uuid(_))
        | (Kind::Bytes, None, Value::Seq(_)) => Rank::SimilarKind,
        _ => Rank::Converted,
    }
}
