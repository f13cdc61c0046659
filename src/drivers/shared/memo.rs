//! Caches a costly reply of the broker for a second, so that an overview of many queues sends the request only once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use crate::clock::{Clock, SystemClock, after};

const LIFETIME: Duration = Duration::from_secs(1);

/// Recent answers by their question, each with the end of its lifetime.
pub(crate) struct Memo<T>(Mutex<HashMap<String, (Instant, Arc<T>)>>);

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Memo<T> {
    /// Returns the recent answer, or else awaits `ask`, which must have a timeout. Other callers wait meanwhile.
    pub(crate) async fn get(&self, question: &str, ask: impl Future<Output = T>) -> Arc<T> {
        let mut answers = self.0.lock().await;
        answers.retain(|_, (end, _)| SystemClock.now() < *end);
        if let Some((_, answer)) = answers.get(question) {
            return Arc::clone(answer);
        }
        let answer = Arc::new(ask.await);
        answers.insert(question.to_owned(), (after(SystemClock.now(), LIFETIME), Arc::clone(&answer)));
        answer
    }
}
