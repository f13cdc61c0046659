//! Settles active jobs: turns the engine's actions into the steps of `settle.lua`.
//!
//! The arguments of a step must match `FIELDS` in that script. A flow parent with an unfinished or failed child cannot
//! complete, so a second call retries or fails it.

use std::mem::replace;
use std::time::Duration;

use futures::future::try_join_all;
use redis::Cmd;
use serde_json::json;

use super::job::{Delivery, Job, PendingRetry, failed_reason};
use super::queue::Queue;
use super::retries::next_delay;
use super::{BATCH, LOG, scripts};
use crate::clock::LONGEST_WAIT;
use crate::drivers::redis::client::lua::milliseconds;
use crate::engine::{Action, log};
use crate::error::Result;
use crate::source::{Cause, DeadLetter};

/// An action of the script. `attempts` is the new value of `attemptsMade`: the number of attempts that have ended.
enum Step {
    Complete,
    Extend,
    Requeue,
    Retry { attempts: u32, delay: Duration, cause: Option<Cause> },
    Fail { attempts: u32, cause: Cause },
}

impl Step {
    /// Returns the step for an action. Every dead letter becomes `Fail`. The message of a retry already has the number of
    /// its next attempt, so one fewer has ended.
    fn of(job: &Job, action: &Action) -> Self {
        // After a failed dead-lettering, the engine asks for a retry with the dead letter. Both take the same step.
        let letter = match action {
            Action::DeadLetter(letter) => Some(DeadLetter::attempts_and_cause(letter)),
            Action::Retry { message, .. } => {
                DeadLetter::pending(message).as_ref().map(DeadLetter::attempts_and_cause)
            }
            // A discarded job fails, too. Otherwise, its parent and the listeners of events would take it for a success.
            Action::Remove => job.notes().dead_letter.clone(),
            _ => None,
        };
        match (action, letter) {
            (_, Some((attempts, cause))) => Self::Fail { attempts, cause },
            (Action::Retry { message, delay }, _) => Self::Retry {
                attempts: message.attempt() - 1,
                delay: *delay,
                cause: job.notes().failure.clone(),
            },
            (Action::Remove, _) => Self::Complete,
            (Action::Extend, _) => Self::Extend,
            (Action::Requeue | Action::DeadLetter(_), _) => Self::Requeue,
        }
    }

    /// Returns the step for a parent that could not complete. `None` for any other reply.
    ///
    /// As in Node, the attempt has failed. Only an unfinished child is worth another one.
    fn for_blocked_parent(job: &Job, reply: &str) -> Option<Self> {
        let (id, attempts) = (job.id(), job.0.attempt);
        let delay = match reply {
            "unfinished child" => job.0.rule.and_then(|rule| next_delay(rule, attempts, id)),
            "failed child" => None,
            _ => return None,
        };
        let text =
            format!("job {id} cannot complete, because one of its child jobs is unfinished or has failed");
        let cause = Cause::new("failed").with_detail(text);
        Some(match delay {
            Some(delay) => Self::Retry { attempts, delay, cause: Some(cause) },
            None => Self::Fail { attempts, cause },
        })
    }

    /// Adds the name and the fields of the action.
    fn write(&self, script: &mut Cmd, job: &Job) {
        let Delivery { attempt, stack, queue, .. } = &*job.0;
        match self {
            Self::Complete => {
                script.arg("complete").arg(attempt).arg(job.notes().result.as_deref().unwrap_or("null"))
            }
            Self::Extend => write_pending_retry(script.arg("extend"), job),
            Self::Requeue => write_pending_retry(script.arg("requeue"), job),
            Self::Retry { attempts, delay, cause } => {
                let (reason, stack) =
                    cause.as_ref().map(|cause| (failed_reason(cause), stack.with(cause))).unwrap_or_default();
                script
                    .arg("retry")
                    .arg(attempts)
                    .arg(milliseconds(LONGEST_WAIT.min(*delay)))
                    .arg(reason)
                    .arg(stack)
            }
            Self::Fail { attempts, cause } => {
                let mut record = json!({ "code": cause.code(), "detail": cause.detail() });
                if let Some(kind) = cause.kind() {
                    record["kind"] = kind.into();
                }
                let record = record.to_string();
                script.arg("fail").arg(attempts).arg(failed_reason(cause)).arg(stack.with(cause)).arg(record);
                script.arg(queue.removes_failed_jobs)
            }
        };
    }
}

/// Adds the attempts and the due time of a retry that waits in the consumer, or two empty arguments.
fn write_pending_retry<'a>(script: &'a mut Cmd, job: &Job) -> &'a mut Cmd {
    match job.notes().pending_retry {
        Some(PendingRetry { attempts, due }) => script.arg(attempts).arg(due),
        None => script.arg("").arg(""),
    }
}

/// Returns a result for each job. `keep_completed` is the default for `removeOnComplete`.
pub(super) async fn settle(
    queue: &Queue,
    keep_completed: Option<u32>,
    batch: &[(Job, Action)],
) -> Result<Vec<Result<()>>> {
    // Requeued jobs go to the front, so the last chunk is sent first, to keep their order.
    let parts = batch.chunks(BATCH).rev().map(|part| settle_part(queue, keep_completed, part));
    Ok(try_join_all(parts).await?.into_iter().rev().flatten().collect())
}

/// Settles one chunk. A second call retries or fails the flow parents that the first one could not complete.
async fn settle_part(
    queue: &Queue,
    keep_completed: Option<u32>,
    part: &[(Job, Action)],
) -> Result<Vec<Result<()>>> {
    let steps: Vec<_> = part.iter().map(|(job, action)| (job, Step::of(job, action))).collect();
    let replies = run(queue, keep_completed, &steps).await?;
    let (mut results, mut blocked, mut indexes) = (Vec::with_capacity(part.len()), Vec::new(), Vec::new());
    for (((job, action), (_, step)), reply) in part.iter().zip(&steps).zip(&replies) {
        if let Some(step) = Step::for_blocked_parent(job, reply) {
            blocked.push((job, step));
            indexes.push(results.len());
            results.push(Ok(()));
        } else {
            let result = queue.outcome("settle", reply);
            // The engine has asked for a retry, so it does not log this dead letter itself.
            if let (Action::Retry { message, .. }, Step::Fail { .. }, Ok(())) = (action, step, &result) {
                log::moved(&queue.name, &queue.dead_letter_destination(), message);
            }
            results.push(result);
        }
    }
    if blocked.is_empty() {
        return Ok(results);
    }
    // The other jobs are settled, so an error concerns only these.
    match run(queue, keep_completed, &blocked).await {
        Ok(replies) => {
            for ((at, (job, step)), reply) in indexes.into_iter().zip(&blocked).zip(replies) {
                results[at] = queue.outcome("settle", &reply).inspect(|()| report_blocked(queue, job, step));
            }
        }
        Err(error) => indexes.into_iter().for_each(|at| results[at] = Err(error.clone())),
    }
    Ok(results)
}

fn report_blocked(queue: &Queue, job: &Job, step: &Step) {
    let id = job.id();
    if let Step::Fail { attempts, cause } = step {
        return log::dead_lettered(&queue.name, &queue.dead_letter_destination(), id, *attempts, cause);
    }
    tracing::warn!(
        target: LOG, queue = queue.name, id,
        "a parent job was acked before all its child jobs had finished, so it cannot complete yet and will \
         be retried"
    );
}

async fn run(queue: &Queue, keep_completed: Option<u32>, steps: &[(&Job, Step)]) -> Result<Vec<String>> {
    let (mut script, mut last_token) = (queue.script(&scripts::SETTLE), "");
    script.arg(milliseconds(queue.lease));
    script.arg(keep_completed.map(|count| count.to_string()).unwrap_or_default());
    for (job, step) in steps {
        // The jobs of one fetch share their token, which is as long as all other arguments of an ack. So an empty one
        // stands for that of the previous step.
        let token = &*job.0.token;
        script.arg(&job.0.id[..]).arg(if replace(&mut last_token, token) == token { "" } else { token });
        step.write(&mut script, job);
    }
    queue.run("settle", &script).await
}
