//! Keeps the schemas that records have named, and decides when to ask the registry for one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use hashlink::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::client::{Client, is_outage};
use super::schema::Schema;
use crate::clock::after;
use crate::codec::SchemaId;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const LOG: &str = "windlass::codec";

const MAX_SCHEMAS: usize = 1_000;
const MAX_FAILURES: usize = 1_000;

/// The limit for lookups that have a connection at the same time.
const MAX_REQUESTS: usize = 32;

/// The time for which a failure is repeated without a request.
const FAILURE_TTL: Duration = Duration::from_secs(1);

type Lookup<S> = BoxFuture<'static, Result<Arc<S>>>;

/// The schemas of one registry context. Concurrent callers for one id share a request. `state` is never locked across it.
pub(super) struct Cache<S> {
    pub(super) client: Client,
    requests: Semaphore,
    state: Mutex<State<S>>,
}

/// Failures are kept apart from schemas, so that bad ids cannot evict good ones.
struct State<S> {
    schemas: LruCache<SchemaId, Arc<S>>,
    /// Each failure, with the end of its [`FAILURE_TTL`].
    failures: HashMap<SchemaId, (Error, Instant)>,
    /// The callers own and poll a lookup. So there is no task, and a lookup ends with its last caller.
    lookups: HashMap<SchemaId, WeakShared<Lookup<S>>>,
    /// The error of the latest lookup and the end of its [`FAILURE_TTL`], if it has timed out. It applies to all ids.
    timeout: Option<(Error, Instant)>,
    /// The time of the first lookup of an outage.
    down_since: Option<Instant>,
}

impl<S: Schema> Cache<S> {
    pub(super) fn new(client: Client) -> Arc<Self> {
        let (schemas, (failures, lookups)) = (LruCache::new(MAX_SCHEMAS), Default::default());
        let state = Mutex::new(State { schemas, failures, lookups, timeout: None, down_since: None });
        Arc::new(Self { client, requests: Semaphore::new(MAX_REQUESTS), state })
    }

    /// Returns the cache for the context of `subject`. An id means another schema in each context.
    pub(super) fn for_subject(self: &Arc<Self>, subject: &str) -> Arc<Self> {
        self.client.in_context_of(subject).map_or_else(|| Arc::clone(self), Self::new)
    }

    /// Returns a schema without a request.
    pub(super) fn get(&self, id: SchemaId) -> Result<Arc<S>> {
        let known = self.known(&mut self.lock(), id).unwrap_or_else(|| {
            let text = "the schema has not been fetched yet; call `decode_async`, which can wait for it";
            Err(self.client.error(ErrorKind::NotFound, text))
        });
        known.map_err(|error| error.with_context("schema", id.to_string()))
    }

    /// Returns a schema, from the registry if necessary. Cancel safe.
    pub(super) async fn fetch(self: &Arc<Self>, id: SchemaId) -> Result<Arc<S>> {
        let result = async {
            let lookup = {
                let mut state = self.lock();
                match self.known(&mut state, id) {
                    Some(known) => return known,
                    None => self.join_or_start(&mut state, id)?,
                }
            };
            lookup.await
        };
        result.await.map_err(|error| error.with_context("schema", id.to_string()))
    }

    fn known(&self, state: &mut State<S>, id: SchemaId) -> Option<Result<Arc<S>>> {
        if let Some(schema) = state.schemas.get(&id) {
            return Some(Ok(Arc::clone(schema)));
        }
        let (error, end) = state.failures.get(&id)?;
        (self.client.clock.now() < *end).then(|| Err(error.clone()))
    }

    fn join_or_start(self: &Arc<Self>, state: &mut State<S>, id: SchemaId) -> Result<Shared<Lookup<S>>> {
        state.lookups.retain(|_, lookup| lookup.upgrade().is_some());
        // A registry that hangs would occupy every worker, and hold up the records whose schemas are known. So after
        // `FAILURE_TTL`, one caller tries again while the others fail at once. An older timeout is no evidence.
        if let Some((error, end)) = &state.timeout {
            let now = self.client.clock.now();
            if now < *end || !state.lookups.is_empty() && now < after(*end, self.client.timeout) {
                return Err(error.clone());
            }
        }
        if let Some(lookup) = state.lookups.get(&id).and_then(WeakShared::upgrade) {
            return Ok(lookup);
        }
        let lookup = Arc::clone(self).look_up(id).boxed().shared();
        state.lookups.extend(lookup.downgrade().map(|weak| (id, weak)));
        Ok(lookup)
    }

    async fn look_up(self: Arc<Self>, id: SchemaId) -> Result<Arc<S>> {
        let request = async {
            // The semaphore is never closed.
            let _permit = self.requests.acquire().await;
            self.client.fetch(id).await.map(Arc::new)
        };
        let result = self.client.with_timeout(request).await;
        let (mut state, now) = (self.lock(), self.client.clock.now());
        let result = state.follow_outage(result, now);
        state.record(id, &result, now);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock()
    }
}

impl<S> State<S> {
    /// Logs the start and the end of an outage. Adds a delay to its errors, which grows from 1 s to 64 s.
    fn follow_outage(&mut self, result: Result<Arc<S>>, now: Instant) -> Result<Arc<S>> {
        match result {
            Err(error) if is_outage(&error) => {
                if self.down_since.is_none() {
                    tracing::warn!(
                        target: LOG, error = %Escaped(Chain(&error)),
                        "the schema registry is unavailable, so records whose schema is not cached yet are \
                         postponed until the registry recovers"
                    );
                }
                let lasted = now.saturating_duration_since(*self.down_since.get_or_insert(now));
                Err(error.for_outage(Duration::from_secs(lasted.as_secs().min(64).next_power_of_two())))
            }
            result => {
                if self.down_since.take().is_some() {
                    tracing::info!(target: LOG, "the schema registry is available again");
                }
                result
            }
        }
    }

    fn record(&mut self, id: SchemaId, result: &Result<Arc<S>>, now: Instant) {
        self.lookups.remove(&id);
        self.failures.retain(|_, (_, end)| now < *end);
        self.timeout = None;
        match result {
            Ok(schema) => {
                self.schemas.insert(id, Arc::clone(schema));
            }
            Err(error) => {
                let failure = (error.clone(), after(now, FAILURE_TTL));
                if error.kind() == ErrorKind::Timeout {
                    self.timeout = Some(failure);
                } else if self.failures.len() < MAX_FAILURES {
                    self.failures.insert(id, failure);
                }
            }
        }
    }
}
