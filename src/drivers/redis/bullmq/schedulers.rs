//! Keeps the job schedulers of a queue going.
//!
//! BullMQ has no scheduler process: the worker that takes one run adds the next. So the driver calls [`add_next_run`]
//! before it delivers a scheduled job. [`next_run`] computes that run without I/O.

use std::time::SystemTime;

use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use super::message::Stored;
use super::queue::Queue;
use super::retries::number;
use super::scripts;
use crate::clock::{Clock, SystemClock};
use crate::drivers::shared::escaping::text;
use crate::error::{Error, ErrorKind, Result};

const ADVICE: &str = "replace the scheduler using `upsertJobScheduler` and a cron pattern, or consume this \
                      queue only with Node.js workers";

pub(super) const OLD_FORMAT: &str = "it is a repeatable job in a legacy format that BullMQ 6 has removed";

/// Adds the run after `job`, which was due at `last`. Returns `Unsupported` if only a Node.js worker can do that.
pub(super) async fn add_next_run(queue: &Queue, job: &Stored, last: i64) -> Result<()> {
    let scheduler = text(job.scheduler.as_deref().unwrap_or_default());
    let since_epoch = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX);
    // A run's id names its scheduler and its due time. Any other id is from a legacy repeatable job.
    let run = match job.id == format!("repeat:{scheduler}:{last}") {
        true => next_run(&scheduler, &job.options, last, now),
        false => Err(OLD_FORMAT.into()),
    };
    match run {
        Ok(Some(run)) => {
            let mut script = queue.script(&scripts::ADD_NEXT_RUN);
            script
                .arg(&scheduler)
                .arg(last)
                .arg(run.due)
                .arg(run.id)
                .arg(run.options.to_string())
                .arg(&job.id[..]);
            queue.run("schedule", &script).await
        }
        Ok(None) => Ok(()),
        Err(problem) => Err(unsupported("schedule", queue, &scheduler, &problem)),
    }
}

pub(super) fn cannot_continue(scheduler: &str, problem: &str) -> String {
    format!("cannot run the job scheduler {scheduler:?}, because {problem}; {ADVICE}")
}

pub(super) fn unsupported(operation: &'static str, queue: &Queue, scheduler: &str, problem: &str) -> Error {
    let text = cannot_continue(scheduler, problem);
    queue.explain(Error::new(ErrorKind::Unsupported, operation).with_message(text))
}

/// The next run of a scheduler.
#[derive(Debug, PartialEq)]
pub(super) struct Run {
    id: String,
    /// The time in the id, without an [`offset`]. In milliseconds since the Unix epoch, like all times here.
    due: i64,
    options: Value,
}

/// Returns the run after the one that was due at `last` and has these options. `None` if that was the final one.
///
/// The error says why only a Node.js worker can continue.
pub(super) fn next_run(scheduler: &str, options: &Value, last: i64, now: i64) -> Result<Option<Run>, String> {
    let repeat = &options["repeat"];
    if !repeat.is_object() {
        return Err("its job has no `repeat` option".into());
    }
    let (count, end) = (integer(&repeat["count"]).unwrap_or(0).saturating_add(1), time(&repeat["endDate"]));
    if integer(&repeat["limit"]).is_some_and(|limit| count > limit) || end.is_some_and(|end| now > end) {
        return Ok(None);
    }
    let offset = offset(options, last);
    let due = match integer(&repeat["every"]).filter(|every| *every > 0) {
        Some(every) => {
            // The first run after `last` that is not in the past. Missed runs are skipped.
            let elapsed = now.saturating_sub(last).saturating_sub(offset.unwrap_or(0));
            let periods = (elapsed.saturating_sub(1) / every).max(0) + 1;
            Some(last.saturating_add(every.saturating_mul(periods)))
        }
        None => {
            let zone = if repeat["utc"] == true { Some("UTC") } else { repeat["tz"].as_str() };
            let calendar = CronSchedule::read(repeat["pattern"].as_str().unwrap_or_default(), zone)?;
            let start = now.max(last).max(time(&repeat["startDate"]).unwrap_or(0));
            calendar.first_after(start).filter(|due| end.is_none_or(|end| *due <= end))
        }
    };
    Ok(due.map(|due| {
        let (id, mut options) = (format!("repeat:{scheduler}:{due}"), options.clone());
        options["repeat"]["count"] = count.into();
        options["jobId"] = id.as_str().into();
        options["delay"] = due.saturating_add(offset.unwrap_or(0)).saturating_sub(now).max(0).into();
        options["timestamp"] = now.into();
        if !repeat["pattern"].is_null() || offset.is_some() {
            options["prevMillis"] = due.into();
        }
        Run { id, due, options }
    }))
}

/// Returns the time by which the runs of an interval follow the times in their ids. `None` if the ids have the real times.
///
/// Repeatable jobs, and schedulers up to BullMQ 5.58, round the time in an id down to a whole interval, and repeat it in
/// `prevMillis`. With `every: 2000`, a first run at 1,500 has 0 in its id and the offset 1,500. Later versions also store
/// an offset, but their ids include it.
fn offset(options: &Value, last: i64) -> Option<i64> {
    let every = integer(&options["repeat"]["every"]).filter(|every| *every > 0)?;
    let is_rounded = integer(&options["prevMillis"]) == Some(last) && last % every == 0;
    is_rounded.then(|| integer(&options["repeat"]["offset"]).unwrap_or(0))
}

/// A cron pattern in a time zone.
pub(super) struct CronSchedule(Cron, TimeZone);

impl CronSchedule {
    /// Without a zone, uses that of this process, as Node does.
    pub(super) fn read(pattern: &str, zone: Option<&str>) -> Result<Self, String> {
        if pattern.is_empty() {
            return Err("it has neither a pattern nor an interval".into());
        }
        let parser =
            CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).sloppy_ranges(true);
        let cron = parser.build().parse(&expand(pattern));
        let cron = cron.map_err(|error| format!("its pattern {pattern:?} is not supported ({error})"))?;
        let zone = match zone.filter(|zone| !zone.is_empty()) {
            Some(name) => TimeZone::get(name).map_err(|_| format!("its time zone {name:?} is unknown"))?,
            None => TimeZone::system(),
        };
        Ok(Self(cron, zone))
    }

    /// Returns `None` if the pattern never matches again.
    fn first_after(&self, time: i64) -> Option<i64> {
        let start = Timestamp::from_second(time.div_euclid(1_000)).ok()?.to_zoned_datetime(self.1.clone());
        Some(self.0.find_next_occurrence(&start, false).ok()?.timestamp().as_millisecond())
    }
}

/// Writes out the short forms that only BullMQ's parser knows.
fn expand(pattern: &str) -> String {
    match pattern.trim() {
        "@secondly" => "* * * * * *".into(),
        "@minutely" => "* * * * *".into(),
        "@weekdays" => "0 0 * * 1-5".into(),
        "@weekends" => "0 0 * * 0,6".into(),
        pattern => pattern.into(),
    }
}

fn integer(value: &Value) -> Option<i64> {
    number(value).map(|number| number as i64)
}

/// BullMQ 5 stores a date as its producer has passed it.
fn time(value: &Value) -> Option<i64> {
    let of_text = |text: &str| text.parse().or_else(|_| format!("{text}T00:00Z").parse()).ok();
    integer(value).or_else(|| value.as_str().and_then(of_text).map(Timestamp::as_millisecond))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Value, next_run};

    fn due(repeat: Value, last: i64, now: i64) -> Option<i64> {
        next_run("report", &json!({ "repeat": repeat }), last, now).unwrap().map(|run| run.due)
    }

    #[test]
    fn an_interval_keeps_its_offset_and_skips_missed_runs() {
        for (now, expected) in [(0, 2_250), (1_250, 2_250), (2_250, 2_250), (2_251, 3_250), (9_000, 9_250)] {
            assert_eq!(due(json!({ "every": 1_000 }), 1_250, now), Some(expected), "{now}");
        }
    }

    #[test]
    fn an_offset_is_added_only_to_a_rounded_id() {
        let next = |options: &Value, last, now| {
            let run = next_run("report", options, last, now).unwrap().unwrap();
            (run.due, now + run.options["delay"].as_i64().unwrap(), run.options)
        };
        let repeat = json!({ "every": 2_000, "offset": 1_500 });
        let mut options = json!({ "repeat": repeat, "prevMillis": 0 });
        for (last, now, id, start) in
            [(0, 1_510, 2_000, 3_500), (2_000, 4_100, 4_000, 5_500), (4_000, 9_600, 10_000, 11_500)]
        {
            let run = next(&options, last, now);
            assert_eq!((run.0, run.1), (id, start), "{now}");
            options = run.2;
        }
        for last in [1_500, 2_000] {
            assert_eq!(next(&json!({ "repeat": repeat }), last, last).1, last + 2_000);
        }
    }

    #[test]
    fn a_schedule_ends_at_its_limit_or_its_date() {
        assert_eq!(due(json!({ "every": 10, "count": 2, "limit": 3 }), 0, 0), Some(10));
        assert_eq!(due(json!({ "every": 10, "count": 3, "limit": 3 }), 0, 0), None);
        assert_eq!(due(json!({ "every": 10, "endDate": "1970-01-01T00:00:01.000Z" }), 0, 1_001), None);
        assert_eq!(
            due(json!({ "pattern": "0 0 * * *", "tz": "UTC", "endDate": "1970-01-02" }), 0, 1),
            Some(86_400_000)
        );
        assert_eq!(due(json!({ "pattern": "0 0 * * *", "tz": "UTC", "endDate": 5_000 }), 0, 1), None);
    }

    #[test]
    fn a_schedule_that_cannot_be_read_says_why() {
        for (options, expected) in [
            (json!(7), "`repeat`"),
            (json!({ "repeat": {} }), "neither"),
            (json!({ "repeat": { "pattern": "RRULE:FREQ=DAILY" } }), "RRULE"),
            (json!({ "repeat": { "pattern": "* * * * *", "tz": "Mars/Olympus" } }), "Mars"),
        ] {
            let error = next_run("report", &options, 0, 0).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
