//! The exported JSON Lines of [format 3](crate::support::stored).

use windlass::Message;
use windlass::json_lines::{read, write};
use windlass::message::{HeaderValue, Route};

use crate::support::stored::{assert_dead_letter, assert_order};

const DEAD_LETTER: &str = concat!(
    r#"{"windlass_message":1,"id":"order-7","content_type":"image/png","content_encoding":"lz4","#,
    r#""correlation_id":"request-3","route":{"exchange":"shop","key":"paid"},"#,
    r#""headers":{"tenant":"acme","windlass-attempts":{"$u32":3},"windlass-cause":"terminal","#,
    r#""windlass-cause-detail":"declined","windlass-dead-lettered-at":{"$timestamp":1700000000},"#,
    r#""windlass-origin-queue":"orders"},"body_base64":"AP8="}"#,
);

#[test]
fn a_dead_letter_is_written_and_read_as_in_format_3() {
    let message = read(DEAD_LETTER.as_bytes()).unwrap();
    assert_order(&message, (1, 0));
    assert_dead_letter(&message, "orders");
    assert_eq!(message.route(), Some(&Route::new("shop", "paid")));
    assert_eq!(write(&message), DEAD_LETTER);
}

#[test]
fn a_body_of_text_is_written_and_read_as_in_format_3() {
    const LINE: &str = r#"{"windlass_message":1,"id":"m","headers":{},"body":"{\"ä\": 1}\n\u0085"}"#;
    const BODY: &str = "{\"ä\": 1}\n\u{85}";
    assert_eq!(write(&Message::new(BODY).with_id("m")), LINE);
    assert_eq!(read(LINE.as_bytes()).unwrap().body(), BODY);
}

#[test]
fn each_type_of_header_is_written_and_read_as_in_format_3() {
    let table = |name| HeaderValue::Table([(name, 1_i64)].into_iter().collect());
    for (value, json) in [
        (HeaderValue::Null, "null"),
        (true.into(), "true"),
        ((-1_i8).into(), r#"{"$i8":-1}"#),
        (1_u8.into(), r#"{"$u8":1}"#),
        ((-2_i16).into(), r#"{"$i16":-2}"#),
        (2_u16.into(), r#"{"$u16":2}"#),
        ((-3_i32).into(), r#"{"$i32":-3}"#),
        (3_u32.into(), r#"{"$u32":3}"#),
        (i64::MIN.into(), "-9223372036854775808"),
        (1.5_f32.into(), r#"{"$f32":"1.5"}"#),
        (f64::INFINITY.into(), r#"{"$f64":"inf"}"#),
        (HeaderValue::Decimal { scale: 2, value: 150 }, r#"{"$decimal":[2,150]}"#),
        (HeaderValue::Timestamp(1_700_000_000), r#"{"$timestamp":1700000000}"#),
        ("ä".into(), r#""ä""#),
        (HeaderValue::RawText(vec![0, 0xff].into()), r#"{"$raw_text":"AP8="}"#),
        (HeaderValue::Bytes(vec![0, 0xff].into()), r#"{"$bytes":"AP8="}"#),
        (HeaderValue::List(vec![1_i64.into(), "a".into()]), r#"[1,"a"]"#),
        (table("name"), r#"{"name":1}"#),
        (table("$name"), r#"{"$table":{"$name":1}}"#),
    ] {
        let line =
            r#"{"windlass_message":1,"id":"m","headers":{"a":VALUE},"body":""}"#.replace("VALUE", json);
        assert_eq!(write(&Message::new("").with_id("m").with_header("a", value.clone())), line);
        assert_eq!(read(line.as_bytes()).unwrap().headers().get("a"), Some(&value), "{line}");
    }
}

#[cfg(feature = "rabbitmq")]
#[test]
fn the_properties_of_amqp_are_written_and_read_as_in_format_3() {
    use windlass::rabbitmq::Properties;
    const LINE: &str = concat!(
        r#"{"windlass_message":1,"id":"m","amqp":{"type":"order","app_id":"shop","reply_to":"replies","#,
        r#""priority":5,"timestamp":1700000000},"headers":{},"body":""}"#,
    );
    let message = read(LINE.as_bytes()).unwrap();
    let Properties { kind, app_id, reply_to, priority, timestamp, .. } = message.metadata().unwrap();
    assert_eq!([kind, app_id, reply_to].map(Option::as_deref), ["order", "shop", "replies"].map(Some));
    assert_eq!((*priority, *timestamp), (Some(5), Some(1_700_000_000)));
    assert_eq!(write(&message), LINE);
}
