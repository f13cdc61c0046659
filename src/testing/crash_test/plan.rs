//! The faults of a run, and the text that repeats them, such as `seed-7,ack-1,crash-0.1.2`. Users pass that text to
//! `CrashTest::replay`.

use std::fmt;

/// A place at which the service waits.
///
/// It counts within one call, so it means the same place when another fault is added or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    /// A wait in a call for a message, or for a batch that begins with it. `call` and `wait` count from 1.
    /// `message` is an index in the trace, and `call` says which of the handler calls for that message it is.
    Call { message: usize, call: usize, wait: usize },
    /// A point outside of all calls, counted from 1.
    Task(usize),
}

impl Site {
    /// The `wait` that stands for the moment between the end of a call and its settlement.
    pub(super) const END: usize = 0;
}

/// One thing that can go wrong in production. A number is the index of a message in the [trace](super::trace::Trace).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// A copy arrives after the message was acked.
    Duplicate(usize),
    /// The ack is lost, so the message arrives again as its next attempt.
    LostAck(usize),
    /// A second instance gets a copy while the first one handles the message.
    Concurrent(usize),
    /// The message arrives after the others, and so do the later messages of its key.
    Late(usize),
    /// The call stands still while its message is delivered again.
    LeaseEnd(Site),
    /// All instances end at this site, and the service starts again.
    Crash(Site),
    /// The call stands still while a second instance handles another message.
    Meanwhile(Site, usize),
    /// A second instance begins the second message when the first instance begins the first one.
    Together(usize, usize),
    /// A copy arrives right behind the message, in the same instance.
    AdjacentDuplicate(usize),
    /// The message is handled first, and a copy arrives together with the others.
    Early(usize),
    /// A copy arrives long after the ack.
    DelayedDuplicate(usize),
    /// The first call is attempt 2.
    Returned(usize),
    /// The consumers stop, and the call outlasts their drain.
    Shutdown(Site),
    /// The publish at this site stores nothing, and fails.
    RefusedPublish(Site),
    /// The publish at this site has stored its message, and fails.
    UnconfirmedPublish(Site),
    /// The call stands still for long, and keeps its message.
    Slow(Site),
    /// Like `LeaseEnd` after a long time, and the call is cancelled.
    CutOff(Site),
    /// Like `Meanwhile` after a long time, which ends a lock with a timeout.
    Overtaken(Site, usize),
}

impl Fault {
    /// Returns true if a plan must not have both faults.
    ///
    /// Together, they could use up the retries of a correct service, or exceed the longest delay.
    pub(super) fn excludes(self, other: Self) -> bool {
        match (self, other) {
            (Self::LostAck(_), fault) | (fault, Self::LostAck(_)) => fault.is_costly(),
            _ => self.is_costly() && other.is_costly(),
        }
    }

    /// Returns true if the fault uses up an attempt, or takes the longest delay.
    fn is_costly(self) -> bool {
        matches!(
            self,
            Self::DelayedDuplicate(_)
                | Self::Returned(_)
                | Self::RefusedPublish(_)
                | Self::UnconfirmedPublish(_)
                | Self::Slow(_)
                | Self::CutOff(_)
                | Self::Overtaken(..)
        )
    }
}

/// All that decides a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// Chooses which of several waiting calls continues. With 0, they take turns.
    pub(super) seed: u64,
    pub(super) faults: Vec<Fault>,
}

impl Plan {
    /// The largest number of faults. A reduction tries each subset of them.
    pub(super) const MAX_FAULTS: usize = 4;

    /// Reads the text of `Display`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.trim().split(',');
        let seed = parts.next()?.strip_prefix("seed-")?.parse().ok()?;
        Some(Self { seed, faults: parts.map(parse_fault).collect::<Option<_>>()? })
    }

    /// Returns the plans with some of these faults, with the fewest first. Each comes first with calls that take turns.
    pub(super) fn reductions(&self) -> Vec<Self> {
        let mut subsets: Vec<u32> = (0..1 << self.faults.len().min(Self::MAX_FAULTS)).collect();
        subsets.sort_by_key(|subset| subset.count_ones());
        let plans = subsets.into_iter().flat_map(|subset| {
            let kept = self.faults.iter().enumerate().filter(|(place, _)| subset >> place & 1 == 1);
            let faults: Vec<_> = kept.map(|(_, fault)| *fault).collect();
            [Self { seed: 0, faults: faults.clone() }, Self { seed: self.seed, faults }]
        });
        let mut plans: Vec<_> = plans.filter(|plan| plan != self && *plan != Self::default()).collect();
        plans.dedup();
        plans
    }
}

fn parse_fault(text: &str) -> Option<Fault> {
    let (kind, numbers) = text.split_once('-')?;
    let numbers = numbers.split('.').map(|number| number.parse().ok()).collect::<Option<Vec<usize>>>()?;
    Some(match (kind, &numbers[..]) {
        ("duplicate", &[message]) => Fault::Duplicate(message),
        ("ack", &[message]) => Fault::LostAck(message),
        ("concurrent", &[message]) => Fault::Concurrent(message),
        ("late", &[message]) => Fault::Late(message),
        ("lease", &[message, call, wait]) => Fault::LeaseEnd(Site::Call { message, call, wait }),
        ("crash", site) => Fault::Crash(parse_site(site)?),
        ("meanwhile", &[message, call, wait, other]) => {
            Fault::Meanwhile(Site::Call { message, call, wait }, other)
        }
        ("together", &[message, other]) => Fault::Together(message, other),
        ("adjacent", &[message]) => Fault::AdjacentDuplicate(message),
        ("early", &[message]) => Fault::Early(message),
        ("delayed", &[message]) => Fault::DelayedDuplicate(message),
        ("returned", &[message]) => Fault::Returned(message),
        ("shutdown", &[message, call, wait]) => Fault::Shutdown(Site::Call { message, call, wait }),
        ("refused", site) => Fault::RefusedPublish(parse_site(site)?),
        ("unconfirmed", site) => Fault::UnconfirmedPublish(parse_site(site)?),
        ("slow", &[message, call, wait]) => Fault::Slow(Site::Call { message, call, wait }),
        ("cut", &[message, call, wait]) => Fault::CutOff(Site::Call { message, call, wait }),
        ("overtaken", &[message, call, wait, other]) => {
            Fault::Overtaken(Site::Call { message, call, wait }, other)
        }
        _ => return None,
    })
}

fn parse_site(numbers: &[usize]) -> Option<Site> {
    match *numbers {
        [message, call, wait] => Some(Site::Call { message, call, wait }),
        [point] => Some(Site::Task(point)),
        _ => None,
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed-{}", self.seed)?;
        self.faults.iter().try_for_each(|fault| match fault {
            Fault::Duplicate(message) => write!(f, ",duplicate-{message}"),
            Fault::LostAck(message) => write!(f, ",ack-{message}"),
            Fault::Concurrent(message) => write!(f, ",concurrent-{message}"),
            Fault::Late(message) => write!(f, ",late-{message}"),
            Fault::LeaseEnd(site) => write!(f, ",lease-{site}"),
            Fault::Crash(site) => write!(f, ",crash-{site}"),
            Fault::Meanwhile(site, other) => write!(f, ",meanwhile-{site}.{other}"),
            Fault::Together(message, other) => write!(f, ",together-{message}.{other}"),
            Fault::AdjacentDuplicate(message) => write!(f, ",adjacent-{message}"),
            Fault::Early(message) => write!(f, ",early-{message}"),
            Fault::DelayedDuplicate(message) => write!(f, ",delayed-{message}"),
            Fault::Returned(message) => write!(f, ",returned-{message}"),
            Fault::Shutdown(site) => write!(f, ",shutdown-{site}"),
            Fault::RefusedPublish(site) => write!(f, ",refused-{site}"),
            Fault::UnconfirmedPublish(site) => write!(f, ",unconfirmed-{site}"),
            Fault::Slow(site) => write!(f, ",slow-{site}"),
            Fault::CutOff(site) => write!(f, ",cut-{site}"),
            Fault::Overtaken(site, other) => write!(f, ",overtaken-{site}.{other}"),
        })
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call { message, call, wait } => write!(f, "{message}.{call}.{wait}"),
            Self::Task(point) => write!(f, "{point}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_plan_is_read_back() {
        let text = "seed-7,duplicate-0,ack-1,concurrent-2,late-3,lease-0.1.2,crash-4.2.0,crash-9,meanwhile-0.1.2.3,\
                    together-0.1,adjacent-1,early-1,delayed-1,returned-1,shutdown-0.1.1,refused-3,unconfirmed-0.1.2,\
                    slow-0.1.1,cut-0.1.1,overtaken-0.1.2.3";
        assert_eq!(Plan::parse(text).unwrap().to_string(), text);
        for wrong in ["", "7", "seed-x", "seed-1,", "seed-1,crash-1.2", "seed-1,lease-1", "seed-1,fire-1"] {
            assert_eq!(Plan::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn reductions_begin_with_the_fewest_faults() {
        let plans = Plan::parse("seed-7,ack-1,late-2").unwrap().reductions();
        let expected = [
            "seed-7",
            "seed-0,ack-1",
            "seed-7,ack-1",
            "seed-0,late-2",
            "seed-7,late-2",
            "seed-0,ack-1,late-2",
        ];
        assert_eq!(Vec::from_iter(plans.iter().map(Plan::to_string)), expected);
        assert_eq!(Plan::parse("seed-0,ack-1").unwrap().reductions(), []);
    }
}
