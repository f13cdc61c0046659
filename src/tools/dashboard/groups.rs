//! The table that groups dead letters by cause and error, on the page of a queue and in a confirmation. Does no I/O.

use std::time::SystemTime;

use askama::Template;

use super::selection::Selection;
use super::text::{self, ago, number, start};
use crate::tools::dead_letters::{Breakdown, CauseGroup};

/// The number of groups on a page.
const GROUPS: usize = 20;

/// The number of kinds that are shown for one group.
const KINDS: usize = 10;

/// A table of the largest groups.
#[derive(Template)]
#[template(path = "groups.html")]
pub(super) struct Groups {
    rows: Vec<GroupRow>,
    has_kinds: bool,
    total: u64,
    /// Describes the groups that are left out.
    more: Option<String>,
}

struct GroupRow {
    url: Option<String>,
    cause: String,
    error: String,
    kinds: Vec<KindCount>,
    /// The number of dead letters that `kinds` does not count.
    others: u64,
    count: u64,
    last: String,
}

struct KindCount {
    url: Option<String>,
    kind: String,
    count: u64,
}

impl Groups {
    /// With a selection, each group leads to its dead letters, and so does each kind in it.
    pub(super) fn new(
        Breakdown { groups, summary }: &Breakdown,
        selection: Option<&Selection>,
        now: SystemTime,
    ) -> Self {
        let select = |group: &CauseGroup| {
            selection.filter(|_| !group.is_rest).map(|selection| selection.in_group(group))
        };
        let kind = |group: &CauseGroup, (kind, count): &(String, u64)| KindCount {
            url: select(group).map(|group| Selection { message_kind: kind.clone(), ..group }.url("queue")),
            kind: start(kind, 60),
            count: *count,
        };
        let row = |group: &CauseGroup| GroupRow {
            url: select(group).map(|group| group.url("queue")),
            cause: group
                .cause
                .as_deref()
                .unwrap_or(if group.is_rest { "other causes" } else { "unknown cause" })
                .into(),
            error: if group.is_rest {
                "other errors".into()
            } else {
                start(group.error.as_deref().unwrap_or_default(), 300)
            },
            kinds: group.kinds.iter().take(KINDS).map(|entry| kind(group, entry)).collect(),
            others: group.count - group.kinds.iter().take(KINDS).map(|(_, count)| count).sum::<u64>(),
            count: group.count,
            last: ago(group.last_at, now),
        };
        let (shown, others) = groups.split_at(groups.len().min(GROUPS));
        let more = (!others.is_empty()).then(|| {
            let count = text::letters(others.iter().map(|group| group.count).sum());
            format!("Not shown: {count} in smaller groups. Search by cause or error to see them.")
        });
        let has_kinds = shown.iter().any(|group| !group.kinds.is_empty());
        Self { rows: shown.iter().map(row).collect(), has_kinds, total: summary.done, more }
    }
}
