//! The SQL of the inbox and the outbox.

use std::sync::Barrier;
use std::time::Duration;

use rusqlite::Connection;
use windlass::Message;
use windlass::inbox::Inbox;
use windlass::memory::MemoryBroker;
use windlass::outbox::{self, Outbox};

use crate::set_up;
use crate::support::sqlite::File;
use crate::support::{bounded, sized};

const INBOX: Inbox = Inbox::new("billing");

fn create() -> File {
    let file = File::new();
    file.execute("PRAGMA journal_mode = WAL");
    file.execute(Inbox::SQLITE_SCHEMA);
    file.execute(Inbox::SQLITE_SCHEMA);
    file
}

fn is_new(connection: &Connection, inbox: &Inbox, id: u32) -> bool {
    connection
        .execute(Inbox::SQLITE, [inbox.custom_key(&("orders", &Message::new("")), id).unwrap()])
        .unwrap()
        == 1
}

#[test]
fn one_of_several_concurrent_duplicates_is_new() {
    let (file, start) = (create(), Barrier::new(4));
    let handle = |is_committed: bool| {
        let mut connection = file.connect();
        start.wait();
        let mut committed = 0;
        for id in 0..20 {
            let transaction = connection.transaction().unwrap();
            if is_new(&transaction, &INBOX, id) && is_committed {
                transaction.commit().unwrap();
                committed += 1;
            }
        }
        committed
    };
    let committed: u32 = std::thread::scope(|scope| {
        let threads = [false, true, true, true].map(|is_committed| scope.spawn(move || handle(is_committed)));
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(committed, 20);
}

#[test]
fn a_key_is_kept_for_its_retention_and_no_longer() {
    let file = create();
    let connection = file.connect();
    let inboxes = [INBOX, INBOX.retention(Duration::from_secs(3_600)), INBOX.retention(Duration::MAX)];
    let new = [0, 59, 2, 718 * 60, 60].map(|minutes| {
        file.execute(&format!("UPDATE windlass_inbox SET expires_at = expires_at - {minutes} * 60000"));
        [0, 1, 2].map(|id| is_new(&connection, &inboxes[id as usize], id))
    });
    let (none, hour) = ([false; 3], [false, true, false]);
    assert_eq!(new, [[true; 3], none, hour, hour, [true, true, false]]);
}

#[test]
fn inserts_delete_expired_rows_and_no_others() {
    let keys = sized(200, 1_000);
    let file = create();
    let mut connection = file.connect();
    // Each round is a tenth of the retention. After ten of them, one key expires for each new one.
    for round in 0..30 {
        file.execute("UPDATE windlass_inbox SET expires_at = expires_at - 3 * 24 * 3600000 - 1");
        let transaction = connection.transaction().unwrap();
        (0..keys).for_each(|id| assert!(is_new(&transaction, &INBOX, round * keys + id)));
        transaction.commit().unwrap();
    }
    let count = |sign| {
        file.select::<u32>(&format!(
            "SELECT count(*) FROM windlass_inbox WHERE expires_at {sign} unixepoch() * 1000 + 1000"
        ))
    };
    assert_eq!(count(">"), 10 * keys);
    assert!(count("<=") < keys * 3 / 2, "{} rows have expired", count("<="));
}

#[tokio::test]
async fn only_a_committed_message_is_relayed() {
    let ((file, database), remote) = (set_up().await, MemoryBroker::new());
    let (parcels, mut connection) = (remote.queue("parcels"), file.connect());
    for id in ["rolled back", "committed"] {
        let row = Outbox::new("orders").row("parcels", Message::new(vec![0, 255]).with_id(id)).unwrap();
        let transaction = connection.transaction().unwrap();
        transaction.execute(Outbox::SQLITE, (row.queue(), row.body(), row.id(), row.properties())).unwrap();
        if id == "committed" {
            transaction.commit().unwrap();
        }
    }
    let relay = outbox::relay(database.source("orders").await.unwrap(), remote.broker()).start().unwrap();
    bounded("a message is relayed", parcels.until(|parcels| !parcels.messages().is_empty())).await.unwrap();
    assert_eq!(relay.stop().await.stats.acked, 1);
    let [parcel] = &parcels.messages()[..] else { panic!("several parcels") };
    assert_eq!(
        (parcel.id(), &parcel.body()[..], parcel.headers().is_empty()),
        ("committed", &[0, 255][..], true)
    );
}
