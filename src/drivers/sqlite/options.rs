//! Reads the URLs that sqlx accepts, and the settings.

use std::path::PathBuf;
use std::time::Duration;

use crate::clock::LONGEST_WAIT;
use crate::drivers::shared::connecting::endpoint::{Endpoint, OldSchema};
use crate::drivers::shared::retention::Retention;
use crate::error::Result;
use crate::network::connection::Settings;
use crate::network::url::{invalid, split_scheme, wrong_value};

const LEASE: Duration = Duration::from_secs(30);

/// The time for which a call waits for the write lock. It is long, because a migration or `VACUUM` can hold that lock.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of the parameter `mode`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Mode {
    /// The first queue creates the file. So a command with a mistyped path leaves nothing behind.
    CreateLater,
    Create,
    Existing,
    ReadOnly,
    Memory,
}

#[derive(Clone)]
pub(crate) struct Options {
    /// Absolute, because the program may change its working directory.
    pub(super) path: PathBuf,
    pub(super) mode: Mode,
    /// True if the program promises that only one machine at a time opens the file.
    pub(super) is_single_host: bool,
    pub(super) lease: Duration,
    pub(super) publish_timeout: Duration,
    pub(super) retention: Retention,
    pub(super) old_schema: OldSchema,
}

/// Rewrites the URL, so that the parser for all brokers sees a path, and neither a host nor a login.
pub(crate) fn encode_path(mut settings: Settings) -> Result<Settings> {
    let rest = split_scheme(&settings.url).1;
    let rest = rest.strip_prefix("//").unwrap_or(rest);
    let rest = rest.strip_prefix("file://").or(rest.strip_prefix("file:")).unwrap_or(rest);
    // Errors name the path, so it must not be the login of another kind of database.
    if rest.rsplit_once('@').is_some_and(|(start, _)| start.contains(':')) {
        return Err(invalid(
            "a SQLite URL cannot contain a user or password; write `sqlite://queue.db`, and write any `@` in \
             the path as `%40`",
        ));
    }
    // With plain slashes, the parser would resolve `..` against the root.
    let (path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let url = format!("sqlite:///{}{query}", path.replace('/', "%2F"));
    settings.url = url.replace('@', "%40").replace('#', "%23");
    Ok(settings)
}

impl Options {
    pub(super) fn read(endpoint: Endpoint) -> Result<Self> {
        let Endpoint { mut url, tls, password_file, lease, publish_timeout, retention, old_schema, .. } =
            endpoint;
        let has_login = url.user.is_some() || url.password.is_some() || password_file.is_some();
        if has_login || tls.is_some() || !url.hosts.is_empty() {
            return Err(invalid("SQLite does not support host, login or TLS settings; remove them"));
        }
        let mode = match url.take("mode").as_deref() {
            None | Some("rwc" | "rw" | "ro" | "memory") if url.path == ":memory:" => Mode::Memory,
            None => Mode::CreateLater,
            Some("rwc") => Mode::Create,
            Some("rw") => Mode::Existing,
            Some("ro") => Mode::ReadOnly,
            Some("memory") => Mode::Memory,
            Some(_) => return Err(wrong_value("mode", "`rwc`, `rw`, `ro` or `memory`")),
        };
        match url.take("cache").as_deref() {
            Some("shared") if mode == Mode::Memory => {
                return Err(invalid("an in-memory database cannot be shared; use a file, or remove `cache`"));
            }
            None | Some("private" | "shared") => {}
            Some(_) => return Err(wrong_value("cache", "`private` or `shared`")),
        }
        if !matches!(url.take("immutable").as_deref(), None | Some("false" | "0")) {
            return Err(invalid(
                "the `immutable` parameter is not supported, because queues change; remove it, and use \
                 `mode=ro` for read-only access",
            ));
        }
        let is_single_host = match url.take("single_host").as_deref() {
            None | Some("false") => false,
            Some("true") => true,
            Some(_) => return Err(wrong_value("single_host", "`true` or `false`")),
        };
        url.refuse_unknown("docs/reference/sqlite.md")?;
        let path = match mode {
            Mode::Memory => ":memory:".into(),
            _ if url.path.is_empty() => {
                return Err(invalid("the URL has no file path; write `sqlite://queue.db`"));
            }
            _ => std::path::absolute(&url.path).map_err(|error| {
                invalid(
                    "cannot find the working directory; use an absolute path in the \
                                          URL",
                )
                .with_source(error)
            })?,
        };
        let lease = lease.unwrap_or(LEASE).min(LONGEST_WAIT);
        if lease < Duration::from_secs(1) {
            return Err(invalid("the lease is shorter than 1 s; use at least 1 s"));
        }
        Ok(Self {
            path,
            mode,
            is_single_host,
            lease,
            publish_timeout: publish_timeout.unwrap_or(LOCK_TIMEOUT),
            retention,
            old_schema,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Mode;
    use crate::drivers::sqlite::fuzz::options as read;

    #[test]
    fn the_spellings_of_sqlx_are_read() {
        for (url, path, mode) in [
            ("sqlite://queue.db", "queue.db", Mode::CreateLater),
            ("sqlite:queue.db?mode=rwc&cache=shared", "queue.db", Mode::Create),
            ("sqlite://./data/queue.db?mode=rw", "data/queue.db", Mode::Existing),
            ("sqlite:///data/queue.db?mode=ro&immutable=false", "/data/queue.db", Mode::ReadOnly),
            ("sqlite:/data/queue.db?lease_ms=2000", "/data/queue.db", Mode::CreateLater),
            ("sqlite://../a\\b/../queue.db", "../a\\b/../queue.db", Mode::CreateLater),
            ("sqlite:file:queue.db", "queue.db", Mode::CreateLater),
            ("SQLite://me@home/a b,c#d%3F.db", "me@home/a b,c#d?.db", Mode::CreateLater),
        ] {
            let options = read(url).unwrap();
            assert_eq!((options.path, options.mode), (std::path::absolute(path).unwrap(), mode), "{url}");
        }
        for url in ["sqlite::memory:", "sqlite://:memory:", "sqlite://?mode=memory"] {
            assert_eq!(read(url).unwrap().mode, Mode::Memory, "{url}");
        }
    }

    #[test]
    fn a_wrong_url_gets_the_fix() {
        for (url, fix) in [
            ("sqlite://", "has no file path"),
            ("sqlite://user:secret@host/queue", "cannot contain a user or password"),
            ("sqlite://user:a@b?secret@host/queue", "cannot contain a user or password"),
            ("sqlite://queue.db?mode=w", "`rwc`"),
            ("sqlite://queue.db?tls=true", "TLS settings; remove them"),
            ("sqlite://queue.db?immutable=1", "`mode=ro`"),
            ("sqlite://queue.db?vfs=unix-none", "`vfs` is unknown"),
            ("sqlite://queue.db?single_host=maybe", "`true` or `false`"),
            ("sqlite://queue.db?lease_ms=999", "at least 1 s"),
            ("sqlite://shop?mode=memory&cache=shared", "use a file"),
        ] {
            let text = read(url).err().unwrap().to_string();
            assert!(text.contains(fix) && !text.contains("secret"), "{url}: {text}");
        }
    }
}

#[test]
fn the_manual_has_the_defaults() {
    use crate::testing::defaults_page::{assert_row, time};

    assert_row(&["SQLite", &time(LOCK_TIMEOUT), &time(LEASE)]);
}
