//! Converts a job's `attempts` and `backoff` options to a [`RetryRule`], so that it is retried as a Node.js worker
//! would. Does no I/O.

use std::time::Duration;

use serde_json::Value;

use crate::clock::backoff::{Backoff, Pause, RetryRule, seed};

/// Returns `None` if the job leaves its retries to the consumer. An unreadable option counts as missing.
pub(super) fn rule(options: &Value) -> Option<RetryRule> {
    // BullMQ stores 0 if the producer has set no attempts.
    let attempts = number(&options["attempts"]).filter(|attempts| *attempts > 0.0);
    let retries = attempts.map(|attempts| (attempts.ceil() as u32).saturating_sub(1));
    let pause = match &options["backoff"] {
        Value::Null if retries.is_none() => return None,
        Value::Null => Pause::None,
        Value::Object(_) => pause(&options["backoff"]),
        delay => backoff(delay, 1.0, 0.0),
    };
    Some(RetryRule { retries, pause })
}

/// Returns the name of a custom strategy in the option `backoff`.
pub(super) fn custom_strategy(option: &Value) -> Option<&str> {
    option["type"].as_str().filter(|_| pause(option) == Pause::OfConsumer)
}

/// Returns the delay after a failed attempt that no retry policy sees. `None` unless the job has attempts left.
pub(super) fn next_delay(rule: RetryRule, attempt: u32, id: &str) -> Option<Duration> {
    (attempt <= rule.retries?).then(|| match rule.pause {
        Pause::None => Duration::ZERO,
        Pause::Backoff(backoff) => backoff.delay(attempt, seed(id)),
        Pause::OfConsumer => Pause::FALLBACK.delay(attempt, seed(id)),
    })
}

fn pause(option: &Value) -> Pause {
    let jitter = number(&option["jitter"]).unwrap_or(0.0).clamp(0.0, 1.0);
    match option["type"].as_str() {
        Some("fixed") => backoff(&option["delay"], 1.0, jitter),
        Some("exponential") => backoff(&option["delay"], 2.0, jitter),
        // A custom strategy is a function of the worker.
        _ => Pause::OfConsumer,
    }
}

/// Returns a backoff with BullMQ's range of delays.
///
/// BullMQ's jitter only shortens a delay, while that of [`Backoff`] spreads it both ways. So this starts from the
/// middle of the range.
fn backoff(milliseconds: &Value, factor: f64, jitter: f64) -> Pause {
    let Some(milliseconds) = number(milliseconds).filter(|time| *time > 0.0) else { return Pause::None };
    let middle = 1.0 - jitter / 2.0;
    let first = Duration::try_from_secs_f64(milliseconds * middle / 1_000.0).unwrap_or(Backoff::LONGEST);
    let backoff = Backoff::new(first).with_factor(factor).with_max(Backoff::LONGEST);
    Pause::Backoff(backoff.with_jitter(jitter / 2.0 / middle))
}

/// Reads a number, also from a text. JavaScript computes with both, and producers pass environment variables.
pub(super) fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim().parse().ok()).filter(|number: &f64| number.is_finite())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Pause, RetryRule, Value, rule};

    fn delays(backoff: Value, seed: u64) -> [u128; 3] {
        let Some(RetryRule { pause: Pause::Backoff(backoff), .. }) = rule(&json!({ "backoff": backoff }))
        else {
            panic!("there is no backoff");
        };
        [1, 2, 9].map(|attempt| backoff.delay(attempt, seed).as_millis())
    }

    #[test]
    fn attempts_include_the_first_one() {
        assert_eq!(rule(&json!({ "attempts": 0 })), None);
        assert_eq!(rule(&json!([])), None);
        for (attempts, retries) in [(json!(1), 0), (json!("3"), 2), (json!(9e15), u32::MAX - 1)] {
            let expected = RetryRule { retries: Some(retries), pause: Pause::None };
            assert_eq!(rule(&json!({ "attempts": attempts })), Some(expected));
        }
    }

    #[test]
    fn the_delays_are_those_of_bullmq() {
        assert_eq!(delays(json!({ "type": "fixed", "delay": 500 }), 1), [500; 3]);
        assert_eq!(delays(json!(500), 1), [500; 3]);
        assert_eq!(delays(json!({ "type": "exponential", "delay": 500 }), 1), [500, 1_000, 128_000]);
        let jittered =
            (0..200).map(|seed| delays(json!({ "type": "fixed", "delay": 1_000, "jitter": 0.4 }), seed)[0]);
        let (shortest, longest) = (jittered.clone().min().unwrap(), jittered.max().unwrap());
        assert!(
            (600..650).contains(&shortest) && (950..=1_000).contains(&longest),
            "{shortest} to {longest}"
        );
    }
}
