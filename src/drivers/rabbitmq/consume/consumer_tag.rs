//! Names the consumers of a source, so that an operator can tell which program holds a message.

use lapin::types::ShortString;

/// The room that a tag has before its number, in bytes.
const LONGEST_START: usize = 244;

/// Returns the tag of a consumer. It starts with the program's `own` tag, or else with the names of the handler and the host.
///
/// The number makes it sort after the tags of earlier consumers. When a channel ends, a quorum queue of RabbitMQ 3 returns
/// the messages of its consumers in that order.
pub(in crate::drivers::rabbitmq) fn consumer_tag(
    own: Option<&str>,
    handler: Option<&str>,
    number: u32,
) -> ShortString {
    let start = own.map_or_else(|| with_host(handler.unwrap_or("windlass")), str::to_owned);
    format!("{}-{number:010}", &start[..start.floor_char_boundary(LONGEST_START)]).into()
}

fn with_host(name: &str) -> String {
    whoami::hostname().map_or_else(|_| name.to_owned(), |host| format!("{name}@{host}"))
}

#[test]
fn a_long_name_is_cut_between_characters() {
    let tag = consumer_tag(None, Some(&"€".repeat(100)), 7);
    assert_eq!(tag.as_str(), format!("{}-0000000007", "€".repeat(81)));
}
