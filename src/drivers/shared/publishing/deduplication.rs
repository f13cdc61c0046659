//! Turns the key of `publish_once` into the id with which a broker recognizes duplicates.

use uuid::Uuid;

/// The longest id that SQS accepts. NATS keeps each id in memory.
const LONGEST_ID: usize = 128;

/// Returns the key itself if it is short and plain, so that other clients can use the same id. Otherwise, returns a hash.
pub(crate) fn deduplication_id(key: &str) -> String {
    if key.len() <= LONGEST_ID && key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return key.to_owned();
    }
    format!("windlass-{}", Uuid::new_v5(&Uuid::NAMESPACE_OID, key.as_bytes()))
}

/// Processes of different versions must agree on the id.
#[test]
fn the_stored_id_is_the_key_or_its_hash() {
    assert_eq!(deduplication_id("order:7"), "order:7");
    assert_eq!(deduplication_id("order 7"), "windlass-19c63e00-49e0-5d51-96c2-a027dba05be0");
}
