//! Keeps the log lines of a client apart from its records.
//!
//! rdkafka puts both into one queue. A poll locks that queue while it drops outdated records. If one of them is the
//! last of a deleted partition, librdkafka 2.16 logs that, waits for its own lock, and deadlocks.

use std::ffi::CStr;

use parking_lot::Mutex;
use rdkafka::client::Client;
use rdkafka::config::RDKafkaLogLevel as Level;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::{ClientContext, bindings as rd};

use super::{Owned, Queue};

/// The levels in the order of their numbers, without the last one.
const LEVELS: [Level; 7] =
    [Level::Emerg, Level::Alert, Level::Critical, Level::Error, Level::Warning, Level::Notice, Level::Info];

/// The queue for the log lines of a client, kept in its context. It is empty unless the lines are diverted.
#[derive(Default)]
pub(in crate::drivers::kafka) struct Logs(Mutex<Option<LogQueue>>);

struct LogQueue(Queue);

// SAFETY: Any thread may use a queue of librdkafka.
unsafe impl Send for LogQueue {}

/// Ends the queue before its client. The client then discards its log lines.
struct Diversion<'a>(&'a Logs);

impl Logs {
    /// Diverts the lines of a client while `task` runs.
    pub(in crate::drivers::kafka) fn divert<C: ClientContext, T>(
        &self,
        client: &Client<C>,
        task: impl FnOnce() -> T,
    ) -> KafkaResult<T> {
        // SAFETY: The queue ends within this call, also after a panic. The client keeps its own reference to the queue.
        let (queue, result) = unsafe {
            let queue = Owned::new(rd::rd_kafka_queue_new(client.native_ptr()), rd::rd_kafka_queue_destroy)?;
            let result = rd::rd_kafka_set_log_queue(client.native_ptr(), queue.0);
            (queue, result)
        };
        if result != rd::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR {
            return Err(KafkaError::Global(result.into()));
        }
        *self.0.lock() = Some(LogQueue(queue));
        let _diversion = Diversion(self);
        Ok(task())
    }

    /// Passes all waiting lines to the context.
    pub(in crate::drivers::kafka) fn serve(&self, context: &impl ClientContext) {
        let Some(LogQueue(queue)) = &*self.0.lock() else { return };
        // SAFETY: A poll returns null or an event that belongs to the caller. The texts of a log event live as long as
        // it does.
        unsafe {
            while let Ok(event) = Owned::new(rd::rd_kafka_queue_poll(queue.0, 0), rd::rd_kafka_event_destroy)
            {
                let (mut facility, mut text, mut level) = (std::ptr::null(), std::ptr::null(), 0);
                if rd::rd_kafka_event_log(event.0, &mut facility, &mut text, &mut level) == 0 {
                    let [facility, text] =
                        [facility, text].map(|text| CStr::from_ptr(text).to_string_lossy());
                    let level = LEVELS.get(level as usize).copied().unwrap_or(Level::Debug);
                    context.log(level, facility.trim(), text.trim());
                }
            }
        }
    }
}

impl Drop for Diversion<'_> {
    fn drop(&mut self) {
        self.0.0.lock().take();
    }
}
