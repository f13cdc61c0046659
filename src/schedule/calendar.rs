//! Computes the ticks of a schedule. Does no I/O.
//!
//! All times are in milliseconds since the Unix epoch. The ticks depend on nothing but the expression and the zone, so all
//! replicas find the same ones, from whichever time they search.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::broker::schedules::START;
use crate::clock::LONGEST_WAIT;
use crate::error::text::shorten;
use crate::error::{Error, ErrorKind, Result};

pub(super) const HOUR: i64 = 3_600_000;

/// Has room for a list of all values in each field.
const LONGEST_EXPRESSION: usize = 1_000;

/// The time whose UTC offset aligns short intervals: the start of 2026. In 1970, the offsets of some zones still had other
/// minutes than today.
const ALIGNED_AT: i64 = 1_767_225_600_000;

/// The times as the program has given them.
#[derive(Debug, Clone)]
pub(super) enum Times {
    Cron(String),
    Every(Duration),
}

/// Brokers store a hash of this text, so it must not change.
impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cron(expression) => f.write_str(&Vec::from_iter(expression.split_whitespace()).join(" ")),
            Self::Every(interval) => write!(f, "every {} ms", interval.as_millis()),
        }
    }
}

pub(super) struct Calendar {
    rule: Rule,
    zone: TimeZone,
}

enum Rule {
    Cron(Box<Cron>),
    /// An interval of up to an hour. It follows the real time, so it neither pauses nor hurries when the clocks change.
    Short(i64),
    /// A longer interval. It follows the local time, so a daily tick stays at midnight.
    Long(i64),
}

impl Calendar {
    pub(super) fn new(times: &Times, zone: &str, now: SystemTime) -> Result<Self> {
        let rule = match times {
            Times::Cron(expression) => Rule::Cron(Box::new(parse(expression)?)),
            Times::Every(interval) => match check_interval(*interval)? {
                interval @ ..=HOUR => Rule::Short(interval),
                interval => Rule::Long(interval),
            },
        };
        let Some(zone) = TimeZone::get(zone.trim()).ok().filter(|zone| !zone.is_unknown()) else {
            let name = shorten(zone, 60);
            return Err(invalid(format!(
                "the time zone {name:?} is unknown; use an IANA name such as \"Europe/Berlin\""
            )));
        };
        let calendar = Self { rule, zone };
        match calendar.first_after(millis(now)) {
            Some(_) => Ok(calendar),
            None => Err(invalid(format!(
                "the cron expression \"{times}\" never matches; check its day and its month"
            ))),
        }
    }

    /// Returns the first tick after `time`, if there is one.
    pub(super) fn first_after(&self, time: i64) -> Option<i64> {
        match &self.rule {
            Rule::Cron(cron) => {
                let start =
                    Timestamp::from_second(time.div_euclid(1_000)).ok()?.to_zoned_datetime(self.zone.clone());
                Some(cron.find_next_occurrence(&start, false).ok()?.timestamp().as_millisecond())
            }
            Rule::Short(interval) => {
                Some(time + interval - (time + self.offset(ALIGNED_AT)?).rem_euclid(*interval))
            }
            Rule::Long(interval) => {
                // A local time that does not exist moves forward, so the search begins before it.
                let local = time + self.offset(time)?.min(self.offset(time - 24 * HOUR)?);
                let ticks =
                    (local.div_euclid(*interval)..).map_while(|count| self.at_local(count * interval));
                ticks.into_iter().find(|tick| *tick > time)
            }
        }
    }

    /// Returns the last tick after `start`, up to and including `end`.
    pub(super) fn last_between(&self, start: i64, end: i64) -> Option<i64> {
        let first_after = |time: i64| self.first_after(time).filter(|tick| *tick <= end);
        // Looks back twice as far each time, so that a frequent schedule does not walk through a whole day.
        let mut span = 1;
        let mut tick = loop {
            match first_after(start.max(end - span)) {
                Some(tick) => break tick,
                None if end - span <= start => return None,
                None => span *= 2,
            }
        };
        while let Some(later) = first_after(tick) {
            tick = later;
        }
        Some(tick)
    }

    fn offset(&self, time: i64) -> Option<i64> {
        Some(i64::from(self.zone.to_offset(Timestamp::from_millisecond(time).ok()?).seconds()) * 1_000)
    }

    /// Returns the first moment at which the local clock shows this time, or would have without a gap.
    fn at_local(&self, local: i64) -> Option<i64> {
        let shown = TimeZone::UTC.to_datetime(Timestamp::from_millisecond(local).ok()?);
        Some(self.zone.to_timestamp(shown).ok()?.as_millisecond())
    }
}

fn parse(expression: &str) -> Result<Cron> {
    let refuse = |cause: &dyn fmt::Display| {
        invalid(format!(
            "the cron expression {:?} is invalid ({cause}); write the minute (0-59), hour (0-23), day (1-31), month \
             (1-12) and weekday (0-7 or SUN-SAT) with ascending ranges, as in \"0 3 * * *\", or a word such as \"@daily\", \
             or use `Schedule::every`",
            shorten(expression, 60)
        ))
    };
    if expression.len() > LONGEST_EXPRESSION {
        return Err(refuse(&format_args!("it has more than {LONGEST_EXPRESSION} bytes")));
    }
    if has_oversized_step(expression) {
        return Err(refuse(
            &"a step is longer than its field, and starts again with each hour, day, month or year",
        ));
    }
    let parser = CronParser::builder()
        .seconds(Seconds::Optional)
        .year(Year::Disallowed)
        .sloppy_ranges(true)
        // As in a crontab, a list of hours such as `0 2,14 * * *` also runs once for each when the clocks change.
        .fixed_time_rule(FixedTimeRule::NoWildcard);
    parser.build().parse(expression).map_err(|error| refuse(&error))
}

/// Returns true for a step such as the minutes `*/90`, which cron takes for every hour.
fn has_oversized_step(expression: &str) -> bool {
    // From the weekday to the second.
    let mut fields = expression.split_whitespace().rev().zip([7, 12, 31, 24, 60, 60]);
    fields.any(|(field, size)| {
        let mut steps = field.split(',').filter_map(|part| part.split_once('/')?.1.parse::<u32>().ok());
        steps.any(|step| step > size)
    })
}

fn check_interval(interval: Duration) -> Result<i64> {
    if interval.is_zero() || interval > LONGEST_WAIT || !interval.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(invalid(format!(
            "the interval is {interval:?}; use whole milliseconds, from 1 ms to 30 years"
        )));
    }
    Ok(length(interval))
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, START).with_message(text)
}

pub(super) fn millis(time: SystemTime) -> i64 {
    length(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(super) fn length(duration: Duration) -> i64 {
    duration.as_millis().try_into().unwrap_or(i64::MAX)
}

pub(super) fn duration(millis: i64) -> Duration {
    Duration::from_millis(millis.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::{Calendar, Duration, HOUR, Times, UNIX_EPOCH};

    /// Otherwise, replicas that start at different times would disagree.
    #[test]
    fn a_search_from_any_time_around_a_change_of_the_clocks_finds_the_same_ticks() {
        let crons = ["30 2 * * *", "30 1,2 * * *", "0 0 * * *", "*/20 * * * *", "15 */2 * * *"];
        let crons = crons.map(|expression| Times::Cron(expression.into()));
        let intervals = [7, 60, 61, 90, 360, 1_440].map(|minutes| Times::Every(Duration::from_mins(minutes)));
        for (zone, change) in [
            ("Europe/Berlin", "2026-03-29T01:00Z"),
            ("Europe/Berlin", "2026-10-25T01:00Z"),
            ("America/Havana", "2026-03-08T05:00Z"),
            ("America/Havana", "2026-11-01T05:00Z"),
            ("Australia/Lord_Howe", "2026-10-03T15:30Z"),
        ] {
            let start = change.parse::<jiff::Timestamp>().unwrap().as_millisecond() - 30 * HOUR;
            for times in crons.iter().chain(&intervals) {
                let calendar = Calendar::new(times, zone, UNIX_EPOCH).unwrap();
                let ticks =
                    std::iter::successors(calendar.first_after(start), |tick| calendar.first_after(*tick));
                let ticks = Vec::from_iter(ticks.take_while(|tick| *tick < start + 70 * HOUR));
                for time in (0..48).map(|step| start + 26 * HOUR + step * HOUR / 6) {
                    let (past, future) = ticks.split_at(ticks.partition_point(|tick| *tick <= time));
                    assert_eq!(calendar.first_after(time), Some(future[0]), "{times} in {zone} at {time}");
                    assert_eq!(
                        calendar.last_between(start, time),
                        past.last().copied(),
                        "{times} in {zone} at {time}"
                    );
                }
            }
        }
    }
}
