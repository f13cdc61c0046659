//! Each dead letter gets one warning, whether a consumer has moved it or the engine.

use std::time::Duration;

use bytes::Bytes;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::support::{Logs, log_to};

/// Consumes until the message is a dead letter, with a handler that declines it. Returns the fields of the warnings.
async fn warnings(message: Message, prepare: impl FnOnce(&MemoryQueue)) -> Vec<String> {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.publish(message.with_id("a"));
    prepare(&queue);
    let decline = async |_: Bytes, _: Context| Err::<(), _>(HandlerError::terminal("no\nstock"));
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, decline).start().unwrap();
    clock.advance(Duration::from_secs(600)).await;
    consumer.stop().await;
    assert_eq!(queue.dead_letters().len(), 1);
    logs.dead_letters()
}

#[tokio::test]
async fn a_dead_letter_gets_the_same_single_warning_however_late_it_moves() {
    use ErrorKind::{Other, Refused};
    use Operation::{DeadLetter, Retry};
    for (way, failures) in [
        ("at once", &[][..]),
        ("at its next fetch", &[(DeadLetter, Refused)]),
        ("at its third fetch", &[(DeadLetter, Refused), (DeadLetter, Refused)]),
        ("after waiting in the process", &[(DeadLetter, Refused), (Retry, Refused)]),
        ("after a pause", &[(DeadLetter, Other), (Retry, Other)]),
    ] {
        let fail = |queue: &MemoryQueue| {
            for (operation, kind) in failures {
                queue.fail_next(*operation, Error::new(*kind, "simulate"));
            }
        };
        let expected = r#"queue="work" id="a" attempt=1 cause=terminal: no\nstock"#;
        assert_eq!(warnings(Message::new(""), fail).await, [expected], "{way}");
    }
}

#[tokio::test]
async fn a_message_that_another_process_has_marked_is_logged_with_its_record() {
    let marked = Message::new("").with_header("windlass-dead-letter-pending", true);
    let recorded =
        marked.clone().with_header("windlass-cause", "declined").with_header("windlass-attempts", 4);
    assert_eq!(warnings(recorded, |_| ()).await, [r#"queue="work" id="a" attempt=4 cause=declined"#]);
    assert_eq!(warnings(marked, |_| ()).await, [r#"queue="work" id="a" attempt=1 cause=unknown"#]);
}
