//! Shows messages, dead letters and their groups, as text and as JSON.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use windlass::Message;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::{Breakdown, CauseGroup, Summary};
use windlass::json_lines::write_value;
use windlass::message::{HeaderValue, Headers};
use windlass::source::DeadLetter;
use windlass::text::{age, shorten};

use super::bodies::{self, Decoded, Plain, Shown};
use super::terminal::{Output, amount, printable, sparse_table, table};

/// The number of groups in a table.
const MAX_GROUPS: usize = 30;

/// The number of kinds of one group in a table.
const MAX_KINDS: usize = 5;

/// The size of a decoded record in `--json`. Indenting deeply nested JSON can make it a hundred times larger.
const MAX_DECODED_MIB: usize = 1;

/// The limits for the shown part of a message: the bytes of its body, its headers, and the characters of each.
const MAX_BODY: usize = 16 << 10;
const MAX_HEADERS: usize = 100;
const MAX_HEADER: usize = 1_100;

pub(crate) fn id(message: &Message) -> String {
    shorten(message.id(), 256)
}

/// Returns the key as a cell of a table. It is as long as in `status`.
pub(crate) fn key(message: &Message) -> String {
    message.key().map_or("-".into(), |key| shorten(&key, 80))
}

/// Returns the priority as a cell of a table.
pub(crate) fn priority(message: &Message) -> String {
    message.priority().map_or("-".into(), |priority| priority.to_string())
}

/// Returns the kind by which `--kind` selects a dead letter.
fn kind(message: &Message) -> Option<String> {
    let recorded = DeadLetter::of(message).and_then(|letter| letter.cause.kind().map(str::to_owned));
    let published = || message.headers().get("windlass-kind")?.as_str().map(str::to_owned);
    recorded.or_else(published).filter(|kind| !kind.is_empty())
}

pub(crate) fn list(messages: &[Shown]) -> String {
    let rows = messages.iter().map(|Shown { message, .. }| {
        let letter = DeadLetter::of(message);
        let cell = |text: &dyn Fn(&DeadLetter) -> String| letter.as_ref().map_or("-".to_owned(), text);
        [
            id(message),
            key(message),
            priority(message),
            kind(message).map_or("-".into(), |kind| shorten(&kind, 60)),
            cell(&|letter| shorten(&letter.cause.to_string(), 60)),
            cell(&|letter| letter.attempts.to_string()),
            cell(&|letter| age_of(Some(letter.at))),
        ]
    });
    sparse_table(
        &["key", "priority", "kind"],
        ["id", "key", "priority", "kind", "cause", "attempts", "age"],
        rows,
    )
}

/// Shows the facts, the headers and the body of each message. Those of a dead letter include its reason.
pub(crate) fn peek<'a>(
    messages: impl Iterator<Item = (&'a Shown, Vec<(&'static str, String)>)>,
    is_full: bool,
) -> String {
    let [max_body, max_headers, max_header] =
        if is_full { [usize::MAX; 3] } else { [MAX_BODY, MAX_HEADERS, MAX_HEADER] };
    let texts = messages.map(|(shown @ Shown { message, .. }, facts)| {
        let headers = message.headers().iter().take(max_headers).map(|(name, value)| {
            let value = to_json_value(value);
            [name.to_owned(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)]
        });
        let priority = message.priority().map(|priority| ("priority", priority.to_string()));
        let facts = facts.into_iter().chain(priority).chain(schema_facts(shown));
        let rows = Vec::from_iter(facts.map(|(name, value)| [name.into(), value]).chain(headers));
        let is_long = |text: &String| text.chars().nth(max_header).is_some();
        let are_headers_cut =
            message.headers().iter().nth(max_headers).is_some() || rows.iter().flatten().any(is_long);
        let rows = rows.iter().map(|row| row.each_ref().map(|text| shorten(text, max_header)));
        let mut text = format!("{}\n\n", table(["id", &shorten(message.id(), max_header)], rows));
        let body = bodies::start(shown.body(), max_body);
        for (number, line) in String::from_utf8_lossy(body).lines().enumerate() {
            text.extend([if number == 0 { "" } else { "\n" }, &printable(line)]);
        }
        let notes = [
            shown.note(body.len()),
            are_headers_cut.then(|| "the headers are truncated; `--full` shows all of them".into()),
        ];
        text.extend(notes.into_iter().flatten().map(|note| format!("\n\n({})", printable(&note))));
        text + "\n"
    });
    texts.collect::<Vec<_>>().join("\n")
}

fn schema_facts(shown: &Shown) -> impl Iterator<Item = (&'static str, String)> {
    let body = shown.decoded.as_ref();
    let key = shown.key.as_ref();
    let facts = [
        ("schema id", body.map(|body| body.id.to_string())),
        ("not decoded", body.and_then(Decoded::error_text).map(Into::into)),
        ("key schema id", key.map(|key| key.id.to_string())),
        ("key", key.and_then(Decoded::json).map(Into::into)),
        ("key not decoded", key.and_then(Decoded::error_text).map(Into::into)),
    ];
    facts.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

pub(crate) fn breakdown(Breakdown { groups, summary, .. }: &Breakdown) -> Output {
    let total = share(summary);
    let text = if groups.is_empty() { total } else { format!("{}\n\n{total}", self::groups(groups)) };
    let groups = Value::from_iter(groups.iter().map(group_to_json));
    Output::new(text, json!({ "total": summary.total, "selected": summary.done, "groups": groups }))
        .with_accuracy(summary.total())
}

/// Returns a text such as "3 of about 610 dead letters".
pub(crate) fn share(summary: &Summary) -> String {
    format!("{} of {} dead letters", summary.done, amount(summary.total()))
}

pub(crate) fn groups(groups: &[CauseGroup]) -> String {
    let (shown, others) = groups.split_at(groups.len().min(MAX_GROUPS));
    let rows = shown.iter().map(|group| {
        let unknown = if group.is_rest { "(various)" } else { "-" };
        [
            group.count.to_string(),
            group.cause.as_deref().unwrap_or(unknown).to_owned(),
            shorten(group.error.as_deref().unwrap_or(unknown), 80),
            age_of(group.first_at),
            age_of(group.last_at),
            kinds(group),
        ]
    });
    let mut text =
        sparse_table(&["kinds"], ["count", "cause", "last error", "oldest", "newest", "kinds"], rows);
    if !others.is_empty() {
        let count: u64 = others.iter().map(|group| group.count).sum();
        text += &format!("\n and {count} in {} smaller groups; `--json` shows all", others.len());
    }
    text
}

fn kinds(group: &CauseGroup) -> String {
    match &group.kinds[..] {
        [] => "-".into(),
        [(kind, count)] if *count == group.count => shorten(kind, 60),
        kinds => {
            let shown = &kinds[..kinds.len().min(MAX_KINDS)];
            let others = group.count - shown.iter().map(|(_, count)| count).sum::<u64>();
            let texts = shown.iter().map(|(kind, count)| format!("{} ({count})", shorten(kind, 60)));
            Vec::from_iter(texts.chain((others > 0).then(|| format!("{others} more")))).join(", ")
        }
    }
}

fn age_of(time: Option<SystemTime>) -> String {
    let time = time.filter(|time| *time > SystemTime::UNIX_EPOCH);
    time.map_or("-".into(), |time| age(SystemClock.wall().duration_since(time).unwrap_or_default()))
}

pub(crate) fn group_to_json(group: &CauseGroup) -> Value {
    let time =
        |at: Option<SystemTime>| Some(time(at?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs()));
    let mut json = json!({
        "cause": group.cause,
        "error": group.error,
        "is_rest": group.is_rest,
        "count": group.count,
        "first_at": time(group.first_at),
        "last_at": time(group.last_at),
    });
    if !group.kinds.is_empty() {
        json["kinds"] =
            group.kinds.iter().map(|(kind, count)| json!({ "kind": kind, "count": count })).collect();
    }
    json
}

pub(crate) fn to_json(shown: &Shown) -> Value {
    let (mut json, letter) = (content_to_json(shown), DeadLetter::of(&shown.message));
    json["cause"] = letter.as_ref().map(|letter| letter.cause.code()).into();
    json["error"] = letter.as_ref().and_then(|letter| letter.cause.detail()).into();
    json["attempts"] = letter.as_ref().map(|letter| letter.attempts).into();
    json
}

pub(crate) fn content_to_json(shown: &Shown) -> Value {
    let message = &shown.message;
    let text = std::str::from_utf8(message.body()).ok();
    let mut json = json!({
        "id": message.id(),
        "content_type": message.content_type(),
        "content_encoding": message.content_encoding(),
        "headers": to_json_object(message.headers()),
        "body": text,
        "body_base64": text.is_none().then(|| STANDARD.encode(message.body())),
    });
    if let Some(id) = message.correlation_id() {
        json["correlation_id"] = id.into();
    }
    if let Some(kind) = kind(message) {
        json["kind"] = kind.into();
    }
    if let Some(key) = message.key() {
        json["key"] = key.into();
    }
    if let Some(priority) = message.priority() {
        json["priority"] = priority.into();
    }
    match &shown.plain {
        Some(Ok(Plain { start, bytes })) => {
            let text = std::str::from_utf8(start).ok();
            json["decompressed"] = json!({
                "body": text,
                "body_base64": text.is_none().then(|| STANDARD.encode(start)),
                "bytes": bytes,
                "is_cut": start.len() < *bytes,
            });
        }
        Some(Err(error)) => json["decompressed"] = json!({ "error": error }),
        None => {}
    }
    for (name, decoded) in [("decoded", &shown.decoded), ("decoded_key", &shown.key)] {
        if let Some(decoded) = decoded {
            json[name] = decoded_to_json(decoded);
        }
    }
    json
}

fn decoded_to_json(Decoded { id, result }: &Decoded) -> Value {
    let mut json = json!({ "schema_id": id.to_string() });
    match result.as_ref().map(|result| result.as_deref().map(parse_decoded)) {
        Some(Ok(Ok(value))) => json["value"] = value,
        Some(Ok(Err(error))) => json["error"] = format!("{error}; omit `--json` to see the record").into(),
        Some(Err(error)) => json["error"] = error.as_str().into(),
        None => {}
    }
    json
}

fn parse_decoded(json: &str) -> Result<Value, String> {
    if json.len() > MAX_DECODED_MIB << 20 {
        return Err(format!("the JSON exceeds {MAX_DECODED_MIB} MiB"));
    }
    serde_json::from_str(json).map_err(|error| error.to_string())
}

fn to_json_object(headers: &Headers) -> Value {
    let headers = headers.iter().map(|(name, value)| (name.to_owned(), to_json_value(value)));
    Value::Object(headers.collect())
}

fn to_json_value(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Null => Value::Null,
        HeaderValue::Bool(value) => json!(value),
        HeaderValue::F32(value) => json!(value),
        HeaderValue::F64(value) => json!(value),
        HeaderValue::Text(text) => json!(text),
        HeaderValue::Timestamp(seconds) => json!(time(*seconds)),
        HeaderValue::List(values) => values.iter().map(to_json_value).collect(),
        HeaderValue::Table(headers) => to_json_object(headers),
        other => other.as_i64().map_or_else(|| write_value(other), |number| json!(number)),
    }
}

/// Returns a time in the format of RFC 3339, at most the end of the year 9999.
pub(crate) fn time(seconds: u64) -> String {
    let seconds = Duration::from_secs(seconds.min(253_402_300_799));
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + seconds).to_string()
}
