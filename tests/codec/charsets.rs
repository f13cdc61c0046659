//! Bodies in other charsets than UTF-8, and with a byte order mark.

use windlass::Message;
use windlass::codec::{Codec, ContentType, Decompress, Json, Lz4, Text};
use windlass::dead_letters::{DeadLetters, Edit};
use windlass::error::BoxError;
use windlass::memory::MemoryBroker;
use windlass::source::Nack;

fn little_endian(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn big_endian(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_be_bytes).collect()
}

fn typed(content_type: &str, body: impl Into<Vec<u8>>) -> Message {
    Message::new(body.into()).with_content_type(content_type.to_owned())
}

/// Returns a text in each form that declares its charset. Its characters must be in Latin-1.
fn all_forms(text: &str) -> Vec<Message> {
    let (marked, latin) = (format!("\u{feff}{text}"), Vec::from_iter(text.chars().map(|c| c as u8)));
    vec![
        Message::new(text.to_owned()),
        Message::new(marked.clone()),
        Message::new(little_endian(&marked)),
        Message::new(big_endian(&marked)),
        typed("text/plain; charset=utf-16", little_endian(text)),
        typed("text/plain; charset=utf-16", big_endian(&marked)),
        typed("text/plain;format=flowed; Charset=\"UTF-16BE\"", big_endian(text)),
        typed("text/plain; charset=ISO-8859-1", latin.clone()).with_content_encoding("utf-8"),
        typed("text/plain; charset=ISO-8859-1", marked),
        typed("text/plain; charset=us-ascii", text),
        typed("text/plain; charset=", text),
        Message::new(latin).with_content_encoding("ISO-8859-1"),
        Message::new(lz4_flex::block::compress_prepend_size(&little_endian(text)))
            .with_content_encoding("lz4:UTF-16LE"),
    ]
}

#[test]
fn text_in_labelled_utf_16_arrives_without_zeros() {
    assert_eq!(Text.decode(&typed("text/plain; charset=utf-16le", b"A\0d\0a\0")).unwrap(), "Ada");
}

#[test]
fn each_declared_charset_gives_the_same_payload() {
    for (number, message) in all_forms("größe\r\n").iter().enumerate() {
        assert_eq!(Text.decode(message).unwrap(), "größe\r\n", "form {number}");
        assert_eq!(Decompress::new(Text).decode(message).unwrap(), "größe\r\n", "form {number}");
    }
    for (number, message) in all_forms("\"größe\"\r\n").iter().enumerate() {
        assert_eq!(Codec::<String>::decode(&Json, message).unwrap(), "größe", "form {number}");
    }
    let latin = Message::new(&b"gr\xf6\xdfe"[..]).with_content_encoding("ISO-8859-1");
    assert_eq!(Lz4::new(Text).decode(&latin).unwrap(), "größe");
}

#[test]
fn a_body_that_is_no_text_in_its_charset_is_refused_with_the_cause() {
    for (message, cause) in [
        (Message::new(&b"\"gr\xf6\xdfe\""[..]), "not valid UTF-8"),
        (typed("text/plain; charset=utf-16le", b"7\0\0"), "not valid UTF-16LE"),
        (typed("text/plain; charset=utf-32", b"7\0\0\0"), "the charset `utf-32`"),
    ] {
        for error in [Text.decode(&message), Json.decode(&message)].map(Result::unwrap_err) {
            assert!(error.to_string().contains(cause) && error.to_string().contains("charset"), "{error}");
        }
    }
}

#[test]
fn a_content_type_never_labels_utf_8_as_another_charset() {
    let name = "Müller".to_owned();
    let json = ContentType::new("application/json; charset=ISO-8859-1", Json);
    let message = json.encode(&name).unwrap();
    assert_eq!(message.content_type(), Some("application/json; charset=utf-8"));
    assert_eq!(Codec::<String>::decode(&json, &message).unwrap(), name);
    let text = ContentType::new("text/csv; charset=utf-16", Text);
    assert_eq!(text.decode(&text.encode(&name).unwrap()).unwrap(), name);
}

#[test]
fn compression_never_replaces_the_label_of_a_charset() {
    struct Wide;
    impl Codec<String> for Wide {
        fn encode(&self, text: &String) -> Result<Message, BoxError> {
            Ok(Message::new(little_endian(text)).with_content_encoding("UTF-16LE"))
        }

        fn decode(&self, message: &Message) -> Result<String, BoxError> {
            Text.decode(message)
        }
    }
    let error = Lz4::new(Wide).encode(&"Müller".to_owned()).unwrap_err().to_string();
    assert!(error.contains("put that charset into the content type"), "{error}");
}

#[test]
fn json_in_utf_8_is_decoded_without_an_allocation() {
    for message in [
        typed("application/json", "7"),
        typed("application/json; charset=utf-8", "7"),
        typed("application/json", "\u{feff}7").with_content_encoding("UTF-8"),
    ] {
        let decode = || assert_eq!(Codec::<u32>::decode(&Json, &message).unwrap(), 7);
        assert_eq!(allocation_counter::measure(decode).count_total, 0);
    }
}

#[tokio::test]
async fn a_dead_letter_in_any_charset_is_found_and_can_be_edited() {
    let memory = MemoryBroker::new();
    let (orders, forms) = (memory.queue("orders"), all_forms("größe"));
    let source = memory.broker().source("orders").await.unwrap();
    for message in &forms {
        orders.publish(message.clone());
        let delivery = source.receive().await.unwrap();
        source.nack(delivery.receipt, Nack::dead_letter("terminal")).await.unwrap();
    }
    source.close().await.unwrap();
    let letters = DeadLetters::new(&memory.broker(), "orders").body_contains("größe");
    letters.edit(Edit::default().with_body("süß")).redrive().await.unwrap();
    let texts = Vec::from_iter(orders.messages().iter().map(|message| Text.decode(message).unwrap()));
    assert_eq!(texts, vec!["süß"; forms.len()]);
}
