//! Recognizes the messages that the delayed message plugin of RabbitMQ keeps for later.
//!
//! Its exchange routes such a message to no queue until the delay ends, so the broker returns it if it is mandatory:
//! <https://github.com/rabbitmq/rabbitmq-delayed-message-exchange/blob/main/src/rabbit_exchange_type_delayed_message.erl>.

use crate::message::{HeaderValue, Headers};

/// The type of the plugin's exchanges.
pub(crate) const DELAYED_EXCHANGE: &str = "x-delayed-message";

/// Returns true if the plugin would delay a message with these headers. It routes any other one at once.
pub(crate) fn asks_for_delay(headers: &Headers) -> bool {
    let millis = match headers.get("x-delay") {
        None => None,
        Some(HeaderValue::Text(text)) => text.parse().ok(),
        Some(HeaderValue::F32(number)) => Some(*number as i64),
        Some(HeaderValue::F64(number)) => Some(*number as i64),
        Some(number) => number.as_i64(),
    };
    millis.is_some_and(|millis| (1..=i64::from(u32::MAX)).contains(&millis))
}

#[test]
fn only_a_positive_delay_of_32_bits_counts() {
    let asks = |value: HeaderValue| asks_for_delay(&Headers::from_iter([("x-delay", value)]));
    for value in [1_i64.into(), "5000".into(), HeaderValue::F64(1.5), u32::MAX.into()] {
        assert!(asks(value));
    }
    for value in [0_i64.into(), (-5000_i64).into(), "soon".into(), (1_i64 << 32).into()] {
        assert!(!asks(value));
    }
    assert!(!asks_for_delay(&Headers::new()));
}
