//! The options of a source.

use windlass::ErrorKind;
use windlass::dead_letters::DeadLetters;
use windlass::memory::MemoryBroker;
use windlass::source::{Nack, SourceOptions};

use crate::support::receive;

#[tokio::test]
async fn the_tools_of_one_queue_leave_the_dead_letters_of_others_in_a_shared_queue() {
    let (memory, options) = (MemoryBroker::new(), SourceOptions::default().with_dead_letter_queue("failed"));
    let (broker, failed) = (memory.broker(), memory.queue("failed"));
    for name in ["mails", "orders", "orders"] {
        memory.queue(name).publish(name);
        let source = broker.source_with(name, &options).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("terminal")).await.unwrap();
        source.close().await.unwrap();
    }
    let letters = DeadLetters::new(&broker, "orders").options(options);
    assert_eq!(letters.clone().limit(1).list().await.unwrap()[0].body(), "orders");
    assert_eq!(letters.clone().limit(1).redrive().await.unwrap().done, 1);
    let purged = letters.clone().all().purge().await.unwrap();
    assert_eq!((purged.done, purged.foreign), (1, 1));
    assert_eq!(failed.messages()[0].body(), "mails");
    assert_eq!(memory.queue("orders").messages()[0].body(), "orders");
}

#[tokio::test]
async fn a_dead_letter_queue_that_cannot_work_is_refused_when_the_source_opens() {
    let memory = MemoryBroker::new();
    memory.queue("orders");
    for (name, kind) in
        [("missing", ErrorKind::NotFound), ("orders", ErrorKind::Invalid), ("", ErrorKind::Invalid)]
    {
        let options = SourceOptions::default().with_dead_letter_queue(name);
        assert_eq!(memory.broker().source_with("orders", &options).await.err().unwrap().kind(), kind);
    }
}

#[tokio::test]
async fn messages_of_an_unknown_queue_keep_their_place_unless_they_are_selected_by_id() {
    let memory = MemoryBroker::new();
    let (failed, ids) = (memory.queue("failed"), || (0..1_500).map(|id| id.to_string()));
    ids().for_each(|id| failed.publish(windlass::Message::new("").with_id(id)));
    let options = SourceOptions::default().with_dead_letter_queue("failed");
    let letters = DeadLetters::new(&memory.broker(), "orders").options(options);
    assert_eq!(letters.clone().all().purge().await.unwrap().foreign, 1_500);
    assert_eq!(letters.id("0").purge().await.unwrap().done, 1);
    assert!(ids().skip(1).eq(failed.messages().iter().map(|message| message.id())));
}
