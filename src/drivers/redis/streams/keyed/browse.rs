//! Counts, reads and changes the admitted messages of a keyed queue. A scan gives each the key `t <ticket>`.

use std::time::Duration;

use bytes::Bytes;

use super::explain_keyed;
use crate::broker::backend::{Change, KeyCounts, Part, RetryingKey, StorageKey, Survey, Visitor};
use crate::drivers::redis::client::errors::optional;
use crate::drivers::redis::streams::message::{self, Fields};
use crate::drivers::redis::streams::queue::Queue;
use crate::drivers::redis::streams::scripts;
use crate::drivers::shared::escaping;
use crate::error::Result;

const TICKET: &[u8] = b"t ";

/// The limit, the busiest keys, the milliseconds for which a message has waited although it has its turn, and the fields
/// of a [`RetryingKey`].
type KeyedCounts = (u32, Vec<(Bytes, u64)>, Option<u64>, Option<(Bytes, u64)>);

/// The ticket, the end of the delay, the id and the fields of a message.
type ListedTicket = (Bytes, Option<u64>, String, Fields);

pub(in crate::drivers::redis::streams) fn ticket_of(key: &StorageKey) -> Option<&[u8]> {
    key.text()?.strip_prefix(TICKET)
}

impl Queue {
    /// Adds the keys to a survey, whose oldest pending entry may only wait for its key.
    pub(in crate::drivers::redis::streams) async fn survey_keys(&self, survey: Survey) -> Result<Survey> {
        let counted = self
            .run::<Option<KeyedCounts>>("stats", self.script(&scripts::KEYED_COUNT).arg(KeyCounts::BUSIEST))
            .await;
        let Some((max_per_key, busiest, unattended, retrying)) = optional(counted)?.flatten() else {
            return Ok(survey);
        };
        let busiest = busiest.iter().map(|(key, count)| (escaping::text(key), *count)).collect();
        let retrying = retrying.map(|(key, millis)| RetryingKey {
            key: escaping::text(&key),
            wait: Duration::from_millis(millis),
        });
        let keys = Some(KeyCounts { max_per_key, busiest, oldest: survey.oldest_other, retrying });
        Ok(Survey { keys, oldest_other: unattended.map(Duration::from_millis), ..survey })
    }

    pub(in crate::drivers::redis::streams) async fn scan_tickets(
        &self,
        visitor: &mut Visitor<'_>,
    ) -> Result<()> {
        let parts: &[_] = match visitor.part() {
            Part::Delayed => &["delayed"],
            Part::InFlight => &["in-flight"],
            _ => &["expired", "due", "ready", "line"],
        };
        for part in parts {
            let mut position = Some(Bytes::new());
            while let (Some(start), wanted @ 1..) = (&position, visitor.wanted()) {
                let script = self
                    .script(&scripts::KEYED_PAGE)
                    .arg(part)
                    .arg(&start[..])
                    .arg(wanted)
                    .arg(Visitor::PAGE_BYTES)
                    .take();
                let page: Vec<ListedTicket>;
                (position, page) = self.run("browse", &script).await?;
                for (ticket, due, id, fields) in page {
                    let message = message::read(&id, fields, &self.body, &self.name);
                    let message = if due.is_some() { message.with_ready_at_millis(due) } else { message };
                    visitor.visit_at(message, StorageKey::Text([TICKET, &ticket].concat().into()));
                }
            }
        }
        Ok(())
    }

    pub(in crate::drivers::redis::streams) async fn change_tickets(
        &self,
        change: Change,
        keys: &[StorageKey],
    ) -> Result<u64> {
        let tickets = Vec::from_iter(keys.iter().filter_map(ticket_of));
        if tickets.is_empty() {
            return Ok(0);
        }
        let script = self.script(&scripts::KEYED_CHANGE).arg(change == Change::RunNow).arg(tickets).take();
        self.run("change messages", &script).await.map_err(explain_keyed)
    }
}
