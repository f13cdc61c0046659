//! Reads the service file and the password file of libpq.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::text::Charset;
use crate::error::{Escaped, Result};
use crate::network::small_file;
use crate::network::url::invalid;

/// Returns the numbered lines of a service, from the first file that has it.
pub(super) fn service(name: &str, files: impl Iterator<Item = PathBuf>) -> Result<Vec<(usize, String)>> {
    let heading = format!("[{name}]");
    for file in files {
        let text = small_file::read_text(&file, Charset::UTF_8).map_err(|error| {
            invalid(format!("cannot read the service file `{}`", file.display())).with_source(error)
        })?;
        let lines = (1..).zip(text.lines().map(|line| line.trim().to_owned()));
        let mut lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        if lines.any(|(_, line)| line.starts_with(&heading)) {
            return Ok(lines.take_while(|(_, line)| !line.starts_with('[')).collect());
        }
    }
    Err(invalid(format!(
        "the service `{}` is not defined; add it to `~/.pg_service.conf`, or set `PGSERVICEFILE`",
        name.escape_debug()
    )))
}

/// Returns the password for a host, a port, a database and a user.
///
/// A file that cannot be used is no error, because the server may need no password.
pub(super) fn password(file: &Path, wanted: [&str; 4]) -> Option<String> {
    match read_private(file) {
        Ok(text) => text.lines().find_map(|line| password_in(line, wanted)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::warn!(
                target: "windlass::postgres", error = %Escaped(&error),
                "ignoring the PostgreSQL password file, so the login may fail; fix the file, or set the \
                 password in `PGPASSWORD`"
            );
            None
        }
    }
}

fn read_private(file: &Path) -> io::Result<String> {
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(file)?) & 0o077 != 0 {
        return Err(io::Error::other("the file is accessible to other users; run `chmod 600` on it"));
    }
    small_file::read_text(file, Charset::UTF_8)
}

fn password_in(mut line: &str, wanted: [&str; 4]) -> Option<String> {
    for wanted in wanted {
        let (text, rest) = field(line);
        line = rest.filter(|_| text == wanted || line.starts_with("*:"))?;
    }
    Some(field(line).0)
}

/// Returns the first field without its escapes, and the text after its colon.
fn field(line: &str) -> (String, Option<&str>) {
    let (mut text, mut rest) = (String::new(), line.chars());
    while let Some(c) = rest.next() {
        match c {
            ':' => return (text, Some(rest.as_str())),
            '\\' => text.push(rest.next().unwrap_or(c)),
            _ => text.push(c),
        }
    }
    (text, None)
}

#[test]
fn lines_have_wildcards_and_escapes() {
    let password = |line| password_in(line, ["::1", "5432", "shop", "me"]);
    assert_eq!(password(r"\:\:1:*:shop:me:a\:b\\:rest").as_deref(), Some(r"a:b\"));
    for line in [r"\*:*:*:*:a", "#*:*:*:*:a", "*:5433:*:*:a", "*:*:*:me", ""] {
        assert_eq!(password(line), None, "{line}");
    }
}
