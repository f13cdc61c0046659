//! Parses an Avro schema into a table of types. The registry has validated it, so only what the encoding needs is read.

use std::collections::HashMap;
use std::ops::Index;

use serde_json::Value;

use super::decimal::MAX_SCALE;
use super::logical::{Logical, UNITS};
use super::serializer::to_value;
use super::value;
use crate::codec::confluent::schema::Schema;

/// The deepest nesting of values. A recursive type could otherwise overflow the stack.
pub(super) const MAX_DEPTH: usize = 100;

/// The limit for a full name, in bytes. Each type has a copy of its namespace.
const MAX_NAME: usize = 1_024;

/// The types of a schema. They refer to each other by their positions, so they can be recursive.
pub(in crate::codec::confluent) struct Types {
    table: Vec<Type>,
    root: usize,
}

pub(in crate::codec::confluent) struct Type {
    /// The full name of a record, an enum or a fixed. For other types, their keyword, such as `long`.
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) logical: Option<Logical>,
}

/// The Avro type. The numbers in `Array`, `Map` and `Union` are positions in [`Types`]. That of `Fixed` is its size.
pub(super) enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Fixed(usize),
    Enum(Vec<String>),
    Array(usize),
    Map(usize),
    /// No branch is a union itself.
    Union(Vec<usize>),
    Record(Vec<Field>),
}

pub(super) struct Field {
    pub(super) name: String,
    /// The position of the field's type in [`Types`].
    pub(super) of: usize,
    pub(super) default: Option<value::Value>,
}

/// The ways in which a name in Rust can match that of a type, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NameMatch {
    FullName,
    ShortName,
    OtherCase,
}

impl Type {
    pub(super) fn short_name(&self) -> &str {
        self.name.rsplit('.').next().unwrap_or_default()
    }

    /// Returns `None` unless a struct or a variant with this name stands for the type.
    pub(super) fn name_match(&self, name: &str) -> Option<NameMatch> {
        if name == self.short_name() {
            Some(NameMatch::ShortName)
        } else if name == self.name {
            Some(NameMatch::FullName)
        } else {
            name.eq_ignore_ascii_case(self.short_name()).then_some(NameMatch::OtherCase)
        }
    }

    /// Returns the variant of a Rust enum that stands for the type.
    pub(super) fn variant(&self, variants: &[&'static str]) -> Option<&'static str> {
        variants
            .iter()
            .filter_map(|variant| Some((self.name_match(variant)?, *variant)))
            .min()
            .map(|best| best.1)
    }

    pub(super) fn describe(&self) -> String {
        match (&self.kind, self.logical) {
            (_, Some(logical)) => format!("`{logical}`"),
            (Kind::Enum(symbols), _) => format!("`{}` ({})", self.name, symbols.join(", ")),
            (Kind::Fixed(size), _) => format!("`{}` ({size} bytes)", self.name),
            _ => format!("`{}`", self.name),
        }
    }
}

impl Types {
    pub(super) fn root(&self) -> &Type {
        &self[self.root]
    }

    /// Returns true if the schema is just `bytes`. Confluent's clients write such a value without its length.
    pub(super) fn is_raw(&self) -> bool {
        matches!(self.root().kind, Kind::Bytes)
    }
}

impl Index<usize> for Types {
    type Output = Type;

    fn index(&self, position: usize) -> &Type {
        &self.table[position]
    }
}

impl Schema for Types {
    const TYPE: &str = "AVRO";

    fn parse(text: &str, references: &[(String, String)]) -> Result<Self, String> {
        let mut parser = Parser::default();
        let mut parse =
            |text| parser.parse(&serde_json::from_str(text).map_err(|error| error.to_string())?, "");
        for (_, text) in references {
            parse(text)?;
        }
        let root = parse(text)?;
        Ok(Self { table: parser.table, root })
    }
}

#[derive(Default)]
struct Parser {
    table: Vec<Type>,
    named: HashMap<String, usize>,
}

impl Parser {
    /// Returns the position of the type that `json` defines or names. serde_json limits the depth of the recursion.
    fn parse(&mut self, json: &Value, namespace: &str) -> Result<usize, String> {
        let keyword = match json {
            Value::Array(branches) => return self.parse_union(branches, namespace),
            Value::String(keyword) => keyword,
            _ => match json.get("type").ok_or("a type definition is missing the attribute `type`")? {
                Value::String(keyword) => keyword,
                inner => return self.parse(inner, namespace),
            },
        };
        let kind = match keyword.as_str() {
            "null" => Kind::Null,
            "boolean" => Kind::Boolean,
            "int" => Kind::Int,
            "long" => Kind::Long,
            "float" => Kind::Float,
            "double" => Kind::Double,
            "bytes" => Kind::Bytes,
            "string" => Kind::String,
            "array" if json.is_object() => Kind::Array(self.parse(&json["items"], namespace)?),
            "map" if json.is_object() => Kind::Map(self.parse(&json["values"], namespace)?),
            "record" | "error" | "enum" | "fixed" if json.is_object() => {
                return self.parse_named(keyword, json, namespace);
            }
            name => {
                let found = self.named.get(&full_name(name, namespace)).or_else(|| self.named.get(name));
                return found.copied().ok_or_else(|| {
                    format!("the type `{name}` is not defined in the schema or in its references")
                });
            }
        };
        Ok(self.add(keyword, kind, json))
    }

    fn parse_union(&mut self, branches: &[Value], namespace: &str) -> Result<usize, String> {
        let branches: Vec<_> =
            branches.iter().map(|json| self.parse(json, namespace)).collect::<Result<_, _>>()?;
        if branches.iter().any(|branch| matches!(self.table[*branch].kind, Kind::Union(_))) {
            return Err("a union contains a union, which Avro does not allow".into());
        }
        Ok(self.add("union", Kind::Union(branches), &Value::Null))
    }

    fn parse_named(&mut self, keyword: &str, json: &Value, namespace: &str) -> Result<usize, String> {
        let name = json["name"]
            .as_str()
            .ok_or_else(|| format!("a definition of type `{keyword}` is missing the attribute `name`"))?;
        let name = full_name(name, json["namespace"].as_str().unwrap_or(namespace));
        if name.len() > MAX_NAME {
            return Err(format!("a type name has more than {MAX_NAME} bytes"));
        }
        let lacks =
            |attribute: &str| format!("the attribute `{attribute}` of `{name}` is missing or invalid");
        let kind = match keyword {
            "enum" => {
                Kind::Enum(serde_json::from_value(json["symbols"].clone()).map_err(|_| lacks("symbols"))?)
            }
            "fixed" => Kind::Fixed(serde_json::from_value(json["size"].clone()).map_err(|_| lacks("size"))?),
            _ => Kind::Record(Vec::new()),
        };
        // A record gets its position before its fields are parsed, because they can refer to it.
        let position = self.add(&name, kind, json);
        self.named.insert(name.clone(), position);
        if matches!(self.table[position].kind, Kind::Record(_)) {
            let namespace = name.rsplit_once('.').unwrap_or_default().0;
            let fields = json["fields"].as_array().ok_or_else(|| lacks("fields"))?.iter().map(|field| {
                let default = field.get("default").map(to_value).transpose();
                Ok(Field {
                    name: field["name"].as_str().ok_or_else(|| lacks("fields"))?.to_owned(),
                    of: self.parse(&field["type"], namespace)?,
                    default: default.map_err(|error| error.to_string())?,
                })
            });
            let fields = fields.collect::<Result<Vec<_>, String>>()?;
            if self.is_variable_scale_decimal(json["connect.name"].as_str().unwrap_or(&name), &fields) {
                self.table[position].logical = Some(Logical::VariableScaleDecimal);
            }
            self.table[position].kind = Kind::Record(fields);
        }
        Ok(position)
    }

    fn is_variable_scale_decimal(&self, name: &str, fields: &[Field]) -> bool {
        let [scale, value] = fields else { return false };
        name == "io.debezium.data.VariableScaleDecimal"
            && matches!((&*scale.name, &self.table[scale.of].kind), ("scale", Kind::Int))
            && matches!((&*value.name, &self.table[value.of].kind), ("value", Kind::Bytes))
    }

    fn add(&mut self, name: &str, kind: Kind, json: &Value) -> usize {
        let logical =
            logical(&kind, json).or_else(|| connect_type(&kind, json)).or_else(|| opaque(&kind, json));
        self.table.push(Type { name: name.to_owned(), kind, logical });
        self.table.len() - 1
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

/// Returns `None` for a logical type that is unknown or invalid. Avro then uses the underlying type.
fn logical(kind: &Kind, json: &Value) -> Option<Logical> {
    match (json["logicalType"].as_str()?, kind) {
        ("decimal", Kind::Bytes | Kind::Fixed(_)) => {
            decimal(Some(json["precision"].as_u64()?), json.get("scale").map_or(Some(0), Value::as_i64)?)
        }
        (name, _) => without_parameters(name, kind),
    }
}

fn decimal(precision: Option<u64>, scale: i64) -> Option<Logical> {
    (scale.unsigned_abs() <= MAX_SCALE).then_some(Logical::Decimal { precision, scale })
}

fn without_parameters(name: &str, kind: &Kind) -> Option<Logical> {
    let (family, unit) = name.rsplit_once('-').unwrap_or((name, ""));
    let nanos = UNITS.into_iter().find(|known| known.0 == unit);
    let family = if nanos.is_some() { family } else { name };
    Some(match (family, kind, nanos) {
        ("big-decimal", Kind::Bytes, None) => Logical::BigDecimal,
        ("uuid", Kind::String | Kind::Fixed(16), None) => Logical::Uuid,
        ("date", Kind::Int, None) => Logical::Date,
        ("time", Kind::Int | Kind::Long, Some((_, nanos))) => Logical::Time { nanos },
        ("timestamp", Kind::Long, Some((_, nanos))) => Logical::Timestamp { nanos },
        ("local-timestamp", Kind::Long, Some((_, nanos))) => Logical::LocalTimestamp { nanos },
        _ => return None,
    })
}

/// Returns the logical type for a type of Kafka Connect or Debezium.
fn connect_type(kind: &Kind, json: &Value) -> Option<Logical> {
    let name = match json["connect.name"].as_str()? {
        "org.apache.kafka.connect.data.Decimal" if matches!(kind, Kind::Bytes | Kind::Fixed(_)) => {
            let parameters = &json["connect.parameters"];
            let precision =
                parameters["connect.decimal.precision"].as_str().map(str::parse).transpose().ok()?;
            return decimal(precision, parameters["scale"].as_str()?.parse().ok()?);
        }
        "org.apache.kafka.connect.data.Date" | "io.debezium.time.Date" => "date",
        "org.apache.kafka.connect.data.Time" | "io.debezium.time.Time" => "time-millis",
        "org.apache.kafka.connect.data.Timestamp" => "timestamp-millis",
        "io.debezium.time.MicroTime" => "time-micros",
        "io.debezium.time.NanoTime" => "time-nanos",
        // These are for columns without a time zone. With one, Debezium writes a string.
        "io.debezium.time.Timestamp" => "local-timestamp-millis",
        "io.debezium.time.MicroTimestamp" => "local-timestamp-micros",
        "io.debezium.time.NanoTimestamp" => "local-timestamp-nanos",
        _ => return None,
    };
    without_parameters(name, kind)
}

/// Marks the bytes of a logical type that encodes numbers and has no conversion here, so that they are not read as text.
fn opaque(kind: &Kind, json: &Value) -> Option<Logical> {
    let name = match json["logicalType"].as_str().or(json["connect.name"].as_str())? {
        "decimal" | "big-decimal" | "org.apache.kafka.connect.data.Decimal" => {
            "decimal(unusable precision or scale)"
        }
        "duration" => "duration",
        "io.debezium.data.Bits" => "io.debezium.data.Bits",
        _ => return None,
    };
    matches!(kind, Kind::Bytes | Kind::Fixed(_)).then_some(Logical::Opaque(name))
}
