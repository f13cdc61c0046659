//! The command `limit` on each store of shared rate limits.

use std::time::Duration;

use crate::sites::Site;

#[tokio::test]
async fn the_cli_shows_and_ends_the_pause_of_a_service() {
    for site in [Site::sqlite().await, Site::redis().await, Site::postgres().await] {
        let limit = site.broker.shared_limit("payments-api", 100, Duration::from_secs(1)).await.unwrap();
        site.program.run("limit status payments-api").await.expect(0, &["is not paused"]);
        limit.pause(Duration::from_mins(150)).await.unwrap();
        site.program.run("limit status payments-api --read-only").await.expect(0, &["paused for another 2h"]);
        site.program.run("limit resume payments-api").await.expect(0, &["is resumed"]);
        assert_eq!(limit.paused_for().await.unwrap(), None, "{}", site.name());
    }
}
