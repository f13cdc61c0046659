//! Topics and exclusive queues.

use crate::File;
use crate::support::topic_cases::topic_tests;
use crate::support::until;

topic_tests! { async { File::of_thread().url() }; }

#[tokio::test]
async fn a_publisher_alone_removes_the_rows_of_a_killed_process() {
    let (file, mut child) = (File::of_thread(), topic_site().await.start_owner("shard", "news").await);
    let broker = file.open("lease_ms=1000").await;
    broker.publish("shard", "a").await.unwrap();
    broker.broadcast("news", "a").await.unwrap();
    child.kill().await;
    let rows = "SELECT (SELECT count(*) FROM windlass_messages) + (SELECT count(*) FROM windlass_queues)";
    assert_eq!(file.select::<i64>(rows), 4);
    until("no row is left", async || {
        broker.broadcast("news", "b").await.unwrap();
        file.select::<i64>(rows) == 0
    })
    .await;
}
