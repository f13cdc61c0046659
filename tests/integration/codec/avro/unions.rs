//! The choice between the branches of a union, and enums that stand for them.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{assert_round_trip, payloads, read, record_of, write};
use crate::assert_invalid;

payloads! {
    struct Created { id: i64 }
    struct Deleted { id: i64 }
    struct Other { id: i64 }
    enum Event { Created(Created), Deleted(Deleted) }
    #[serde(untagged)]
    enum Untagged { First(Created), Second(Deleted) }
    enum Letter { A, B }
}

fn event(name: &str) -> Value {
    record_of(name, &[("id", json!("long"))])
}

fn events() -> Value {
    json!([event("shop.Created"), event("shop.Deleted")])
}

fn letters(name: &str) -> Value {
    json!({ "type": "enum", "name": name, "symbols": ["A", "B"] })
}

#[tokio::test]
async fn the_name_of_a_struct_chooses_the_record() {
    assert_round_trip(&events(), Deleted { id: 1 }, &[2, 2]).await;
    assert_eq!(write(&events(), Untagged::Second(Deleted { id: 1 })).await.unwrap(), [2, 2]);
    assert_round_trip(&json!(["null", event("Deleted")]), Some(Other { id: 1 }), &[2, 2]).await;

    let changed = json!([event("Created"), record_of("Deleted", &[("id", json!("string"))])]);
    assert_invalid(write(&changed, Deleted { id: 1 }).await, "at `id`: the number does not fit");
}

#[tokio::test]
async fn a_struct_does_not_read_the_record_of_another_branch() {
    assert_invalid(read::<Created>(&events(), &[2, 2]).await, "is a `shop.Deleted`, not a `Created`");
    assert_eq!(read::<Other>(&events(), &[2, 2]).await.unwrap(), Other { id: 1 });
}

#[tokio::test]
async fn a_value_that_fits_several_branches_is_refused() {
    let both = "fits both `shop.Created` and `shop.Deleted`";
    assert_invalid(write(&events(), Other { id: 1 }).await, both);
    assert_invalid(write(&events(), json!({ "id": 1 })).await, both);
    assert_eq!(write(&events(), json!({ "Deleted": { "id": 1 } })).await.unwrap(), [2, 2]);
    let versions = json!([event("v1.Deleted"), event("v2.Deleted")]);
    assert_invalid(write(&versions, Deleted { id: 1 }).await, "fits both");
    assert_invalid(write(&json!([letters("X"), letters("Y")]), Letter::B).await, "fits both");
}

#[tokio::test]
async fn a_map_stays_a_map_and_a_struct_stays_a_record() {
    let schema = json!(["long", event("R"), { "type": "map", "values": "long" }]);
    for key in ["id", "long"] {
        assert_eq!(write(&schema, BTreeMap::from([(key.to_owned(), 1)])).await.unwrap()[0], 4);
    }
    let schema = json!([{ "type": "map", "values": "long" }, event("R")]);
    assert_round_trip(&schema, Other { id: 1 }, &[2, 2]).await;
}

#[tokio::test]
async fn a_variant_is_a_symbol_and_a_string_is_a_string() {
    assert_round_trip(&json!(["string", letters("Any")]), Letter::B, &[2, 2]).await;
    assert_round_trip(&json!([letters("Any"), letters("Letter")]), Letter::B, &[2, 2]).await;
    assert_round_trip(&json!([letters("Any"), "string"]), "B".to_owned(), b"\x02\x02B").await;
    assert_round_trip(&json!(["long", "string"]), Letter::B, b"\x02\x02B").await;
}

#[tokio::test]
async fn an_empty_record_is_a_unit_variant_or_a_unit_struct() {
    payloads! { struct B; }
    let schema = json!(["string", record_of("A", &[]), record_of("B", &[])]);
    assert_round_trip(&schema, Letter::B, &[4]).await;
    assert_round_trip(&schema, B, &[4]).await;
    assert_round_trip(&record_of("B", &[]), Letter::B, &[]).await;
    assert_invalid(write(&json!(["string", event("B")]), Letter::B).await, "this field is missing");
}

#[tokio::test]
async fn a_variant_is_written_with_the_schema_of_its_own_record() {
    assert_round_trip(&event("Deleted"), Event::Deleted(Deleted { id: 1 }), &[2]).await;
    let other = write(&event("Deleted"), Event::Created(Created { id: 1 })).await;
    assert_invalid(other, "the variant `Created` does not fit the type `Deleted`");
}

#[tokio::test]
async fn a_variant_can_stand_for_null() {
    payloads! {
        enum Cell { Null, Long(i64), String(String) }
        enum Keyword { Null, String }
    }
    for schema in [json!(["null", "string", "long"]), json!(["null", "string"])] {
        assert_round_trip(&schema, Cell::Null, &[0]).await;
        assert_round_trip(&schema, Cell::String("Null".into()), b"\x02\x08Null").await;
    }
    assert_round_trip(&json!(["null", "string"]), Some(Keyword::Null), b"\x02\x08Null").await;
    assert_invalid(read::<Keyword>(&json!(["string", "long"]), b"\0\x08Null").await, "has no field");
}
