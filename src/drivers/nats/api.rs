//! Makes JetStream API requests, and parses the fields of their JSON replies that the driver needs.
//!
//! Fields have the names of the JSON API, so renaming one changes what is read. Errors in replies are mapped in
//! `errors`.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use super::connection::{REPLY_TIMEOUT, Session};
use super::errors::{Refusal, reserved_key, unready};
use super::names;
use super::wire::Frame;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Error, ErrorKind, Result};

/// The time after which an idempotent request is sent again. During a leader election, no server replies to it.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a message is sent again to a stream without a leader.
pub(super) const ELECTION_PAUSE: Duration = Duration::from_millis(50);

/// How long [`Api::retry_during_election`] waits for a leader. A planned leader change takes far less.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The metadata key, on a consumer or a stream, that names the owner of an exclusive queue (a claim or a subscription).
pub(super) const OWNER: &str = "windlass_owner";

/// The settings of a stream. A limit of 0 or less means no limit.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Stream {
    pub(super) name: String,
    pub(super) subjects: Vec<String>,
    pub(super) retention: String,
    pub(super) storage: String,
    persist_mode: String,
    pub(super) discard: String,
    pub(super) discard_new_per_subject: bool,
    /// The time for which the stream remembers the ids of messages, in nanoseconds.
    pub(super) duplicate_window: u64,
    pub(super) max_age: i64,
    pub(super) max_bytes: i64,
    pub(super) max_msgs: i64,
    pub(super) max_msgs_per_subject: i64,
    pub(super) max_msg_size: i64,
    pub(super) num_replicas: u8,
    pub(super) allow_msg_schedules: bool,
    pub(super) sealed: bool,
    /// The sequence at which the stream has started, or 0 for the default.
    pub(super) first_seq: u64,
    pub(super) metadata: BTreeMap<String, String>,
    /// All settings, as the server has sent them. An update must repeat them.
    #[serde(skip)]
    original: Map<String, Value>,
    #[serde(skip)]
    pub(super) content: StreamState,
    #[serde(skip)]
    pub(super) is_in_cluster: bool,
}

/// The `state` in a stream's info: the messages that it holds now.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamState {
    pub(super) messages: i64,
    pub(super) bytes: i64,
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    /// The number of gaps between the first sequence and the last one.
    pub(super) num_deleted: u64,
    pub(super) consumer_count: usize,
    /// The arrival time of the oldest message, in RFC 3339 format.
    pub(super) first_ts: String,
}

impl Stream {
    /// Returns true if an ack deletes a message.
    pub(super) fn is_work_queue(&self) -> bool {
        self.retention == "workqueue"
    }

    /// Returns true if the server confirms a message before it has written it to its file.
    pub(super) fn confirms_early(&self) -> bool {
        self.persist_mode == "async"
    }

    /// Returns true for a stream like those of `create_queue` or `claim`, which no other program reads.
    pub(super) fn is_own(&self) -> bool {
        self.is_work_queue() && self.has_main_subject() || self.is_claim()
    }

    /// Returns true if the stream takes the messages of `publish`. That of a new or an ending claim does not.
    pub(super) fn has_main_subject(&self) -> bool {
        self.subjects.contains(&names::subject(&self.name))
    }

    /// Returns true for the stream of a claimed queue, which has a single owner. See [`claims`](super::claims).
    pub(super) fn is_claim(&self) -> bool {
        self.retention == "interest" && self.subjects.contains(&names::claim_subject(&self.name))
    }
}

#[derive(Deserialize)]
struct StreamInfo {
    #[serde(deserialize_with = "with_original")]
    config: Stream,
    #[serde(default)]
    state: StreamState,
    #[serde(default)]
    cluster: Placement,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Placement {
    /// The name of the cluster. Empty on a single server.
    name: String,
}

fn with_original<'de, D: Deserializer<'de>>(json: D) -> Result<Stream, D::Error> {
    let original = Map::deserialize(json)?;
    let stream = Stream::deserialize(&original).map_err(serde::de::Error::custom)?;
    Ok(Stream { original, ..stream })
}

impl From<StreamInfo> for Stream {
    fn from(info: StreamInfo) -> Self {
        Self { content: info.state, is_in_cluster: !info.cluster.name.is_empty(), ..info.config }
    }
}

/// The reply to `CONSUMER.INFO`.
#[derive(Deserialize)]
pub(super) struct Consumer {
    pub(super) name: String,
    pub(super) stream_name: String,
    pub(super) config: ConsumerConfig,
    /// The time of its creation, in the format of RFC 3339.
    #[serde(default)]
    pub(super) created: String,
    #[serde(default)]
    pub(super) paused: bool,
    /// The time of the server.
    #[serde(default, deserialize_with = "from_time")]
    ts: Option<SystemTime>,
    pub(super) delivered: Position,
    /// The position up to which all messages are acked.
    #[serde(default)]
    pub(super) ack_floor: Position,
    /// The number of messages that were never delivered. It includes a message only some time after its confirmation.
    pub(super) num_pending: u64,
    /// The number of messages that were delivered and not acked.
    pub(super) num_ack_pending: u64,
    /// The number of open pulls.
    #[serde(default)]
    pub(super) num_waiting: u64,
}

impl Consumer {
    /// Returns the owner, if the consumer belongs to a claim or to a subscription.
    pub(super) fn owner(&self) -> Option<&str> {
        self.config.metadata.get(OWNER).map(String::as_str)
    }

    /// Returns how long ago `time` was, by the server's clock.
    pub(super) fn since(&self, time: Option<SystemTime>) -> Option<Duration> {
        Some(self.ts?.duration_since(time?).unwrap_or_default())
    }
}

/// A sequence pair of a consumer.
#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Position {
    /// The number of the delivery. Each redelivery has a new one.
    #[serde(default)]
    pub(super) consumer_seq: u64,
    pub(super) stream_seq: u64,
    /// For `delivered`, the time of the last delivery, renewal or delayed nak. For `ack_floor`, that of the last ack.
    #[serde(default, deserialize_with = "from_time")]
    pub(super) last_active: Option<SystemTime>,
}

/// The settings of a consumer. Times are in nanoseconds, and a limit of 0 or less means no limit.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerConfig {
    pub(super) durable_name: String,
    pub(super) deliver_subject: String,
    pub(super) deliver_policy: String,
    pub(super) ack_policy: String,
    pub(super) ack_wait: i64,
    pub(super) backoff: Vec<i64>,
    pub(super) max_deliver: i64,
    pub(super) headers_only: bool,
    pub(super) mem_storage: bool,
    pub(super) inactive_threshold: i64,
    pub(super) priority_groups: Vec<String>,
    pub(super) filter_subject: String,
    pub(super) filter_subjects: Vec<String>,
    pub(super) max_ack_pending: i64,
    pub(super) max_waiting: i64,
    pub(super) max_batch: i64,
    pub(super) max_bytes: i64,
    pub(super) max_expires: i64,
    metadata: BTreeMap<String, String>,
}

impl ConsumerConfig {
    /// Returns `ack_wait`.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_nanos(self.ack_wait.try_into().unwrap_or(0))
    }
}

/// A message that was read from a stream without a consumer.
#[derive(Deserialize)]
pub(super) struct Stored {
    pub(super) seq: u64,
    pub(super) subject: String,
    /// The time of its arrival, in the format of RFC 3339.
    #[serde(default)]
    time: String,
    #[serde(default, deserialize_with = "from_base64")]
    hdrs: Bytes,
    #[serde(default, deserialize_with = "from_base64")]
    pub(super) data: Bytes,
}

impl Stored {
    pub(super) fn arrived_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(&self.time).ok()
    }

    pub(super) fn into_frame(self) -> Frame {
        Frame { subject: self.subject.into(), reply: Bytes::new(), headers: self.hdrs, body: self.data }
    }
}

fn from_time<'de, D: Deserializer<'de>>(json: D) -> Result<Option<SystemTime>, D::Error> {
    Ok(Option::<String>::deserialize(json)?.and_then(|text| humantime::parse_rfc3339(&text).ok()))
}

fn from_base64<'de, D: Deserializer<'de>>(json: D) -> Result<Bytes, D::Error> {
    STANDARD.decode(String::deserialize(json)?).map(Into::into).map_err(serde::de::Error::custom)
}

/// The reply with which a stream confirms a publish.
#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct PubAck {
    pub(super) seq: u64,
    /// True if the stream has dropped the message. The sequence is then that of the first one with its id.
    #[serde(default)]
    pub(super) duplicate: bool,
}

/// The API on one connection. Its errors name `operation`.
#[derive(Clone, Copy)]
pub(super) struct Api<'a> {
    pub(super) session: &'a Session,
    pub(super) operation: &'static str,
}

impl Api<'_> {
    pub(super) fn error(self, kind: ErrorKind, text: impl Into<String>) -> Error {
        Error::new(kind, self.operation).with_message(text)
    }

    /// Sends a request without a timeout, and reads the JSON of its reply.
    async fn request<T: DeserializeOwned>(self, subject: Bytes, headers: &[u8], body: Bytes) -> Result<T> {
        #[derive(Deserialize)]
        struct Outcome {
            error: Option<Refusal>,
        }
        let reply = self.session.send(self.operation, subject, headers, body).get().await?;
        let unreadable = |error| {
            self.error(
                ErrorKind::Other,
                "the reply is not from JetStream; check `api_prefix` in the URL, and that no other \
                 application replies on the same subject",
            )
            .with_source(error)
        };
        match serde_json::from_slice::<Outcome>(&reply.body).map_err(unreadable)?.error {
            Some(refusal) => Err(refusal.into_error(self.operation)),
            None => serde_json::from_slice(&reply.body).map_err(unreadable),
        }
    }

    /// Runs `store`, and repeats it while its request has no responders, as during a planned leader change.
    pub(super) async fn retry_during_election<T, F: Future<Output = Result<T>>>(
        self,
        store: impl Fn() -> F,
    ) -> Result<T> {
        let end = after(SystemClock.now(), ELECTION_TIMEOUT);
        let may_wait = || self.session.has_peers() && SystemClock.now() < end;
        loop {
            match store().await {
                Err(error) if error.kind() == ErrorKind::NotFound && may_wait() => {
                    SystemClock.sleep(ELECTION_PAUSE).await;
                }
                stored => return stored,
            }
        }
    }

    /// Publishes a message, and waits without a timeout until a stream has stored it. Returns its sequence.
    pub(super) async fn store(self, subject: Bytes, headers: &[u8], body: Bytes) -> Result<u64> {
        Ok(self.confirm(subject, headers, body).await?.ok_or_else(|| reserved_key(self.operation))?.seq)
    }

    /// Like [`store`](Self::store), and returns the whole reply.
    ///
    /// Returns `None` if a stream with replicas has reserved the `Nats-Msg-Id` for a message that it has not stored. That
    /// message can still fail, so this one is no duplicate yet.
    pub(super) async fn confirm(self, subject: Bytes, headers: &[u8], body: Bytes) -> Result<Option<PubAck>> {
        let (size, limit) = (headers.len() + body.len(), self.session.server.max_payload);
        check_size(
            self.operation,
            size,
            limit,
            "send a smaller message, or raise the server's `max_payload`",
        )?;
        match self.request(subject, headers, body).await {
            // The reply of NATS 2.10.
            Ok(PubAck { seq: 0, duplicate: true }) => Ok(None),
            Err(error) if Refusal::is(&error, &[Refusal::DUPLICATE_IN_FLIGHT]) => Ok(None),
            reply => reply.map(Some),
        }
    }

    /// Calls an API endpoint, within [`REPLY_TIMEOUT`]. Returns `None` for an error with one of the `expected` codes.
    async fn call<T: DeserializeOwned>(
        self,
        endpoint: String,
        body: Value,
        expected: &[u16],
    ) -> Result<Option<T>> {
        let subject = format!("{}.{endpoint}", self.session.options.api_prefix);
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        // A cluster of version 2.10 can apply the update of a new stream without a reply.
        let is_idempotent = [".INFO.", ".LIST.", ".GET.", ".NAMES.", "STREAM.UPDATE."]
            .iter()
            .any(|verb| endpoint.contains(verb));
        // Only a server with peers drops requests during an election. The last two endpoints have no dot after their verb.
        let may_repeat = self.session.has_peers()
            && (is_idempotent || ["STREAM.NAMES", "STREAM.LIST"].contains(&&*endpoint));
        // Earlier requests stay open, because their replies may only be slow.
        let (mut requests, rounds) =
            (FuturesUnordered::new(), REPLY_TIMEOUT.div_duration_f32(RESEND_INTERVAL) as u32);
        for round in 0..rounds {
            if round == 0 || may_repeat {
                requests.push(self.request(subject.clone().into(), b"", body.clone()));
            }
            match self.session.await_reply(RESEND_INTERVAL, requests.next()).await.flatten() {
                Some(Err(error)) if Refusal::is(&error, expected) => return Ok(None),
                Some(reply) => return reply.map(Some).map_err(|error| self.explain(error)),
                None => {}
            }
        }
        let text =
            format!("no reply to `{subject}`; check that JetStream is running on a majority of the servers");
        Err(self.error(ErrorKind::Timeout, text))
    }

    /// Adds advice to a "no responders" error. If JetStream is unavailable on this server, also moves later calls to
    /// another.
    fn explain(self, error: Error) -> Error {
        if Refusal::is(&error, &[Refusal::UNAVAILABLE]) {
            self.session.try_another_server();
        }
        // "No responders" is the only `NotFound` without a source. One from JetStream has its `Refusal`.
        if error.kind() != ErrorKind::NotFound || error.source().is_some() {
            return error;
        }
        match self.session.has_peers() {
            true => unready(
                self.operation,
                "JetStream is disabled or unreachable; check `domain` or `api_prefix` in the URL, and the \
                 connections between the servers",
            ),
            false => self.error(
                ErrorKind::Refused,
                "JetStream is disabled; enable it for the server and the account, or check \
                 `domain` in the URL",
            ),
        }
    }

    pub(super) async fn stream(self, name: &str) -> Result<Option<Stream>> {
        let info = self
            .call::<StreamInfo>(format!("STREAM.INFO.{name}"), Value::Null, &[Refusal::NO_STREAM])
            .await?;
        Ok(info.map(Into::into))
    }

    pub(super) async fn stream_names(self) -> Result<Vec<String>> {
        self.list("STREAM.NAMES".into(), json!({})).await
    }

    /// Returns the streams that take a subject which matches the filter.
    pub(super) async fn streams_with(self, filter: &str) -> Result<Vec<Stream>> {
        let found = self.list::<StreamInfo>("STREAM.LIST".into(), json!({ "subject": filter })).await?;
        Ok(found.into_iter().map(Into::into).collect())
    }

    pub(super) async fn consumers(self, stream: &str) -> Result<Vec<Consumer>> {
        self.list(format!("CONSUMER.LIST.{stream}"), json!({})).await
    }

    pub(super) async fn consumer_names(self, stream: &str) -> Result<Vec<String>> {
        self.list(format!("CONSUMER.NAMES.{stream}"), json!({})).await
    }

    /// Returns the items of all pages. A missing stream has none.
    async fn list<T: DeserializeOwned>(self, endpoint: String, mut request: Value) -> Result<Vec<T>> {
        #[derive(Deserialize)]
        struct Page<T> {
            total: usize,
            #[serde(alias = "streams", alias = "consumers")]
            items: Option<Vec<T>>,
        }
        let mut all = Vec::new();
        loop {
            request["offset"] = all.len().into();
            let page = self.call(endpoint.clone(), request.clone(), &[Refusal::NO_STREAM]).await?;
            let Some(Page { total, items: Some(items) }) = page else { return Ok(all) };
            let is_empty = items.is_empty();
            all.extend(items);
            if is_empty || all.len() >= total {
                return Ok(all);
            }
        }
    }

    /// Returns the number of subjects that have messages and match the filter.
    pub(super) async fn count_subjects(self, stream: &str, filter: &str) -> Result<u64> {
        #[derive(Deserialize)]
        struct Page {
            #[serde(default)]
            total: u64,
        }
        // A page beyond the end has only the total.
        let request = json!({ "subjects_filter": filter, "offset": i32::MAX });
        let page = self.call::<Page>(format!("STREAM.INFO.{stream}"), request, &[]).await?;
        Ok(page.map_or(0, |page| page.total))
    }

    /// Returns the number of messages with this subject.
    pub(super) async fn count_messages(self, stream: &str, subject: &str) -> Result<u64> {
        #[derive(Deserialize)]
        struct Info {
            state: State,
        }
        #[derive(Deserialize)]
        struct State {
            #[serde(default)]
            subjects: BTreeMap<String, u64>,
        }
        let request = json!({ "subjects_filter": subject });
        let info = self.call::<Info>(format!("STREAM.INFO.{stream}"), request, &[]).await?;
        Ok(info.map_or(0, |info| info.state.subjects.values().sum()))
    }

    /// Creates a stream, unless it exists.
    pub(super) async fn create_stream(self, name: &str, config: Value) -> Result<()> {
        let create =
            self.call::<IgnoredAny>(format!("STREAM.CREATE.{name}"), config, &[Refusal::STREAM_EXISTS]);
        // If several processes create it at once, a cluster of version 2.10 can reply to only one. The request has the
        // timeout, and reports an error that lasts.
        let appear = async {
            SystemClock.sleep(RESEND_INTERVAL).await;
            while !matches!(self.stream(name).await, Ok(Some(_))) {
                SystemClock.sleep(RESEND_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            created = create => created.map(drop),
            () = Box::pin(appear) => Ok(()),
        }
    }

    /// Stores the metadata of `stream`, and these subjects. The server refuses this if a work queue has replaced a stream
    /// of another kind.
    pub(super) async fn update_stream(self, stream: Stream, subjects: Vec<String>) -> Result<()> {
        let mut config = Value::from(stream.original);
        (config["subjects"], config["metadata"]) = (subjects.into(), json!(stream.metadata));
        self.call::<IgnoredAny>(format!("STREAM.UPDATE.{}", stream.name), config, &[]).await.map(drop)
    }

    pub(super) async fn delete_stream(self, name: &str) -> Result<()> {
        self.call::<IgnoredAny>(format!("STREAM.DELETE.{name}"), Value::Null, &[Refusal::NO_STREAM])
            .await
            .map(drop)
    }

    pub(super) async fn consumer(self, stream: &str, name: &str) -> Result<Option<Consumer>> {
        let missing = [Refusal::NO_STREAM, Refusal::NO_CONSUMER];
        self.call(format!("CONSUMER.INFO.{stream}.{name}"), Value::Null, &missing).await
    }

    /// Creates a consumer, unless it exists.
    pub(super) async fn create_consumer(self, stream: &str, name: &str, config: Value) -> Result<()> {
        let request = json!({ "stream_name": stream, "config": config, "action": "create" });
        let endpoint = format!("CONSUMER.CREATE.{stream}.{name}");
        self.call::<IgnoredAny>(endpoint, request, &Refusal::CONSUMER_EXISTS).await.map(drop)
    }

    pub(super) async fn delete_consumer(self, stream: &str, name: &str) -> Result<()> {
        let missing = [Refusal::NO_STREAM, Refusal::NO_CONSUMER];
        self.call::<IgnoredAny>(format!("CONSUMER.DELETE.{stream}.{name}"), Value::Null, &missing)
            .await
            .map(drop)
    }

    pub(super) async fn update_consumer(self, stream: &str, name: &str, config: Value) -> Result<()> {
        let request = json!({ "stream_name": stream, "config": config, "action": "update" });
        self.call::<IgnoredAny>(format!("CONSUMER.CREATE.{stream}.{name}"), request, &[]).await.map(drop)
    }

    /// Returns the first message from this sequence on whose subject matches the filter.
    pub(super) async fn message(self, stream: &str, sequence: u64, filter: &str) -> Result<Option<Stored>> {
        #[derive(Deserialize)]
        struct Found {
            message: Stored,
        }
        let request = json!({ "seq": sequence, "next_by_subj": filter });
        let found =
            self.call::<Found>(format!("STREAM.MSG.GET.{stream}"), request, &[Refusal::NO_MESSAGE]).await?;
        Ok(found.map(|found| found.message))
    }

    /// Returns false if the message was gone.
    pub(super) async fn delete_message(self, stream: &str, sequence: u64) -> Result<bool> {
        let request = json!({ "seq": sequence, "no_erase": true });
        let Err(error) = self.call::<IgnoredAny>(format!("STREAM.MSG.DELETE.{stream}"), request, &[]).await
        else {
            return Ok(true);
        };
        // The code of that refusal differs between versions, and stands for other causes, too.
        match self.message(stream, sequence, ">").await {
            Ok(next) if next.as_ref().is_none_or(|next| next.seq != sequence) => Ok(false),
            _ => Err(error),
        }
    }
}
