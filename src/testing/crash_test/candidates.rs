//! Finds the faults that can happen to a service, from the trace of its run without faults.

use super::plan::{Fault, Plan, Site};
use super::random::Random;
use super::trace::{Seen, Trace};

/// The number of other messages that each one meets. Otherwise, the runs would grow with the square of the messages.
const PARTNERS: usize = 4;

/// Returns one list for each kind of fault. Those that are easy to understand come first.
pub(super) fn possible_faults(trace: &Trace, has_second_instance: bool) -> Vec<Vec<Fault>> {
    // A service that fails by itself may need all of its attempts, and a time limit or a failed publish would cost one.
    let may_time_out = trace.serial.is_empty() && trace.messages.iter().all(|seen| !seen.was_retried);
    let is_unordered_input =
        |message, seen: &Seen| message < trace.given && !seen.runs_alone && !trace.has_order(&seen.queue);
    let kinds = [
        for_messages(trace, Fault::Duplicate, |_, _| true),
        for_messages(trace, Fault::LostAck, |_, _| true),
        trace.sites.iter().copied().map(Fault::Crash).collect(),
        for_messages(trace, Fault::Concurrent, |_, seen| has_second_instance && !seen.runs_alone),
        at_waits(trace, Fault::LeaseEnd, |_| true),
        for_messages(trace, Fault::Late, |message, seen| trace.may_be_late(message, &seen.queue)),
        if has_second_instance { interruptions(trace, Fault::Meanwhile) } else { Vec::new() },
        if has_second_instance { pairs(trace) } else { Vec::new() },
        for_messages(trace, Fault::AdjacentDuplicate, |_, seen| !seen.runs_alone),
        for_messages(trace, Fault::Early, is_unordered_input),
        for_messages(trace, Fault::DelayedDuplicate, |_, _| true),
        for_messages(trace, Fault::Returned, |_, seen| !seen.was_retried),
        at_waits(trace, Fault::Shutdown, |seen| trace.with_consumer.contains(&seen.queue)),
        at_publishes(trace, Fault::RefusedPublish, &trace.before_publishes),
        at_publishes(trace, Fault::UnconfirmedPublish, &trace.after_publishes),
        at_waits(trace, Fault::Slow, |_| may_time_out),
        at_waits(trace, Fault::CutOff, |seen| may_time_out && !trace.has_order(&seen.queue)),
        if has_second_instance && may_time_out { interruptions(trace, Fault::Overtaken) } else { Vec::new() },
    ];
    kinds.into_iter().filter(|faults| !faults.is_empty()).collect()
}

fn handled(trace: &Trace) -> impl Iterator<Item = (usize, &Seen)> {
    trace.messages.iter().enumerate().filter(|(_, seen)| seen.calls > 0)
}

/// Returns the waits in calls, each with the message of its call.
fn waits(trace: &Trace) -> impl Iterator<Item = (Site, usize)> {
    trace.sites.iter().filter_map(|site| match *site {
        Site::Call { message, wait: 1.., .. } => Some((*site, message)),
        _ => None,
    })
}

fn for_messages(
    trace: &Trace,
    fault: fn(usize) -> Fault,
    applies: impl Fn(usize, &Seen) -> bool,
) -> Vec<Fault> {
    handled(trace)
        .filter(|(message, seen)| applies(*message, seen))
        .map(|(message, _)| fault(message))
        .collect()
}

fn at_waits(trace: &Trace, fault: fn(Site) -> Fault, applies: impl Fn(&Seen) -> bool) -> Vec<Fault> {
    waits(trace)
        .filter(|(_, message)| applies(&trace.messages[*message]))
        .map(|(site, _)| fault(site))
        .collect()
}

/// Leaves out the calls whose retry could be the last one, or would break the order that the test has promised.
fn at_publishes(trace: &Trace, fault: fn(Site) -> Fault, sites: &[Site]) -> Vec<Fault> {
    let allowed = sites.iter().copied().filter(|site| match *site {
        Site::Call { message, .. } => {
            let seen = &trace.messages[message];
            !seen.was_retried && !trace.serial.contains(&seen.queue)
        }
        Site::Task(_) => true,
    });
    allowed.map(fault).collect()
}

/// Returns the nearest messages that a second instance may handle while the first one handles `message`.
fn partners(trace: &Trace, message: usize) -> Vec<usize> {
    let movable = handled(trace).filter(|(other, seen)| trace.may_move(*other, &seen.queue));
    let mut others = Vec::from_iter(movable.map(|(other, _)| other));
    others.retain(|other| *other != message && !trace.follows(*other, message));
    others.sort_by_key(|other| other.abs_diff(message));
    others.truncate(PARTNERS);
    others
}

fn interruptions(trace: &Trace, fault: fn(Site, usize) -> Fault) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (site, message) in waits(trace) {
        faults.extend(partners(trace, message).into_iter().map(|other| fault(site, other)));
    }
    faults
}

fn pairs(trace: &Trace) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (message, _) in handled(trace) {
        faults.extend(partners(trace, message).into_iter().map(|other| Fault::Together(message, other)));
    }
    faults
}

/// Returns the plan of a seed, with some of the `possible` faults.
pub(super) fn draw_plan(seed: u64, possible: &[Vec<Fault>]) -> Plan {
    // The order of the calls has its own numbers, so that it does not depend on the faults that a reduction removes.
    let (mut random, mut faults) = (Random::new(!seed), Vec::new());
    for _ in 0..=random.below(Plan::MAX_FAULTS as u64) {
        let Some(mut fault) = random.choose(possible).and_then(|kind| random.choose(kind)).copied() else {
            break;
        };
        // The other faults cause further calls for a message, and those can crash, too.
        if let Fault::Crash(Site::Call { call, .. }) | Fault::LeaseEnd(Site::Call { call, .. }) = &mut fault {
            *call += random.below(faults.len() as u64 + 1).min(random.below(3)) as usize;
        }
        if !faults.iter().any(|other| fault.excludes(*other)) {
            faults.push(fault);
        }
    }
    Plan { seed, faults }
}
