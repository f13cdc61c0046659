//! A small transaction with and without the inbox. No queue takes part, so the turns run in the bench itself.

#[cfg(feature = "postgres")]
mod postgres;
mod sqlite;

use windlass::Message;
use windlass::inbox::Inbox;

use crate::meter::Measurement;
use crate::report::{self, median};
use crate::stage::Stage;
use crate::traffic::scramble;

const ACCOUNTS: u64 = 100_000;

/// The number of transactions for each second of a turn, on a near server.
const TRANSACTIONS: f64 = 5_000.0;

/// The tables `orders`, `accounts` and `windlass_inbox`.
trait Shop {
    /// Adds ids that expire after the bench.
    async fn add_ids(&self, count: usize);

    /// Adds ids that have expired, and deletes none.
    async fn add_expired_ids(&self, count: usize);

    /// Runs transactions that each insert an order and update an account.
    async fn order(&self, count: usize, has_inbox: bool) -> Measurement;
}

pub(super) async fn measure(stage: &Stage<'_>) {
    match stage.driver.name {
        #[cfg(feature = "postgres")]
        "postgres" => compare(stage, postgres::Database::create(stage).await).await,
        "sqlite" => compare(stage, sqlite::Database::create(stage)).await,
        other => panic!("{other} has no inbox"),
    }
}

async fn compare(stage: &Stage<'_>, shop: impl Shop) {
    let share = if stage.round_trip.is_zero() { 1.0 } else { 0.04 };
    let count = (TRANSACTIONS * share * stage.options.turn_time().as_secs_f64()).ceil() as usize;
    for ids in [0, if stage.options.is_quick { 100_000 } else { 10_000_000 }] {
        shop.add_ids(ids).await;
        // Warms up the caches.
        shop.order(count, true).await;
        let (mut without, mut with) = (Vec::new(), Vec::new());
        for turn in 0..stage.options.turns() {
            for has_inbox in [turn % 2 == 0, turn % 2 == 1] {
                if has_inbox {
                    // In the steady state, one id expires for each new one.
                    shop.add_expired_ids(count).await;
                }
                if has_inbox { &mut with } else { &mut without }.push(shop.order(count, has_inbox).await);
            }
        }
        let ratio = median(&with, Measurement::rate) / median(&without, Measurement::rate);
        let figures = format!("{}  {ratio:.2} times the rate without it", report::rate(&with));
        report::line(stage, &format!("{ids} ids"), "no inbox", &report::rate(&without));
        report::line(stage, &format!("{ids} ids"), "inbox", &figures);
    }
}

/// Returns the key of a new message.
fn new_key() -> String {
    Inbox::new("bench").message_key("orders", &Message::new("")).unwrap()
}

/// Returns the account of an order.
fn account(order: usize) -> i64 {
    ((scramble(order) >> 16) % ACCOUNTS) as i64
}
