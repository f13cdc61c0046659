//! Reads the URL of any broker. No error contains a part of a password.
//!
//! The crate `url` does not fit: brokers have lists of hosts, and `+` in their parameters is no space.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use crate::error::{Error, ErrorKind, Result};

const ENCODE: &str = "percent-encode special characters in the user name and password (`#` as `%23`, `/` as \
                      `%2F`, `?` as `%3F`), and write `%40` for each `@` except the one before the host";

/// The percent-decoded parts of `scheme://user:password@host-1,host-2:port/path?name=value`.
#[derive(Clone, Default)]
pub(crate) struct Url {
    /// The scheme in lower case.
    pub(crate) scheme: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// A password that is not UTF-8, in a [`Dialect`] that allows it. `password` overrides it.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    pub(crate) binary_password: Option<Vec<u8>>,
    pub(crate) hosts: Vec<Host>,
    /// The hosts before the settings have overridden them.
    pub(crate) written_hosts: Vec<Host>,
    /// The path without its first slash.
    pub(crate) path: String,
    /// The number of slashes at the start of `path` that were not percent-encoded.
    pub(crate) extra_slashes: usize,
    /// The parameters that were not [taken](Self::take).
    pub(crate) parameters: Vec<(String, String)>,
    /// The text after `#`, in a [`Dialect`] with fragments.
    pub(crate) fragment: Option<String>,
    pub(crate) clarity: Clarity,
    /// True if a parameter is a password. After a plain `&`, the rest of it looks like another parameter.
    has_secret_parameter: bool,
}

/// The differences between the URLs of brokers.
#[derive(Clone, Copy)]
pub(crate) struct Dialect {
    /// The characters among `#`, `/` and `?` that a login can have without percent-encoding.
    pub(crate) plain_in_login: &'static str,
    /// False if `#` is an ordinary character after the host.
    pub(crate) has_fragments: bool,
    /// False if a password must be UTF-8.
    pub(crate) has_binary_passwords: bool,
}

impl Dialect {
    pub(crate) const STANDARD: Self =
        Self { plain_in_login: "", has_fragments: true, has_binary_passwords: false };
}

/// The certainty about the end of the login.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Clarity {
    #[default]
    Clear,
    /// An `@` follows the host. So the host, the path and the parameters may be parts of a password.
    Ambiguous,
}

impl Clarity {
    /// Removes all details from an error, if they may quote a password.
    pub(crate) fn conceal(self, error: Error) -> Error {
        if self == Self::Clear {
            return error;
        }
        let text = format!(
            "the URL has an `@` after the host, probably from a password with special characters; {ENCODE} (the \
             original error is hidden, as it may quote the password)"
        );
        Error::new(error.kind(), error.operation()).with_transient(error.is_transient()).with_message(text)
    }
}

/// Returns the scheme in lower case, and the text after its colon.
pub(crate) fn split_scheme(url: &str) -> (String, &str) {
    let (scheme, rest) = url.trim().split_once(':').unwrap_or_default();
    (scheme.to_ascii_lowercase(), rest)
}

impl Url {
    pub(crate) fn parse(text: &str, dialect: Dialect) -> Result<Self> {
        let (scheme, rest) = split_scheme(text);
        let (login, rest) = split_login(rest.strip_prefix("//").unwrap_or(rest), dialect)?;
        let (user, password) = login.split_once(':').map_or((login, None), |(user, rest)| (user, Some(rest)));
        let clarity = if rest.contains('@') { Clarity::Ambiguous } else { Clarity::Clear };
        let (password, binary_password) = match password.map(|text| decode("the password", text)) {
            Some(Err(_)) if dialect.has_binary_passwords => {
                (None, password.map(|text| percent_decode_str(text).collect()))
            }
            decoded => (decoded.transpose()?, None),
        };
        let mut url = Self {
            scheme,
            user: Some(decode("the user", user)?).filter(|user| !user.is_empty()),
            password,
            binary_password,
            clarity,
            ..Self::default()
        };
        url.read_address(rest, dialect).map_err(|error| clarity.conceal(error))?;
        Ok(url)
    }

    fn read_address(&mut self, mut rest: &str, dialect: Dialect) -> Result<()> {
        if let Some((start, fragment)) = rest.split_once('#').filter(|_| dialect.has_fragments) {
            (rest, self.fragment) = (start, Some(fragment.to_owned()));
        }
        let (rest, parameters) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        self.hosts = Host::list(&decode("the host", hosts)?)?;
        self.written_hosts = self.hosts.clone();
        self.path = decode("the path", path)?;
        self.extra_slashes = path.len() - path.trim_start_matches('/').len();
        for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let name = decode("a parameter", name)?;
            self.has_secret_parameter |= names_a_password(&name);
            self.parameters.push((name, decode("a parameter", value)?));
        }
        Ok(())
    }

    /// Returns the parts that tell one system from another. Returns nothing if they may be parts of a password.
    pub(crate) fn location(&self) -> String {
        const NAMING: [&str; 7] = ["host", "hostaddr", "port", "dbname", "prefix", "domain", "group"];
        if self.clarity == Clarity::Ambiguous {
            return String::new();
        }
        let hosts = self.hosts.iter().map(|host| match host.port {
            Some(port) => host.address(port).to_string(),
            None => host.name.clone(),
        });
        let mut text = Vec::from_iter(hosts).join(",");
        if !text.is_empty() && !self.path.is_empty() && self.path != "/" {
            text.push('/');
        }
        text += &self.path;
        for (name, value) in self.parameters.iter().filter(|_| !self.has_secret_parameter) {
            if NAMING.contains(&&**name) {
                text += &format!(" {name}={value}");
            }
        }
        text.trim_start().to_owned()
    }

    /// Removes a parameter, and returns its last value.
    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.parameters.extract_if(.., |(found, _)| found == name).last().map(|(_, value)| value)
    }

    /// Removes a parameter and parses it. `expected` completes "must be".
    #[cfg_attr(not(any(feature = "_socket", feature = "sqs")), allow(dead_code))]
    pub(crate) fn take_as<T: FromStr>(&mut self, name: &str, expected: &str) -> Result<Option<T>> {
        self.take(name).map(|value| value.parse().map_err(|_| wrong_value(name, expected))).transpose()
    }

    /// Returns an error if a parameter is left. `page` is the part of the manual that lists the known ones.
    pub(crate) fn refuse_unknown(&self, page: &str) -> Result<()> {
        let Some((name, _)) = self.parameters.first() else { return Ok(()) };
        Err(invalid(match self.has_secret_parameter {
            true => format!(
                "a URL parameter is unknown; if a password contains `&`, write it as `%26`; see `{page}` for \
                 the valid names"
            ),
            false => {
                format!(
                    "the parameter `{}` is unknown; see `{page}` for the valid names",
                    name.escape_debug()
                )
            }
        }))
    }
}

/// Returns true for the name of a password, also if a mistyped `=` has made the value a part of that name.
fn names_a_password(name: &str) -> bool {
    name.to_ascii_lowercase().split(['=', ':']).any(|part| part.ends_with("password"))
}

/// Returns the login, and the text after its `@`.
fn split_login(text: &str, dialect: Dialect) -> Result<(&str, &str)> {
    let Some(first) = text.find('@') else { return Ok(("", text)) };
    let start = &text[..first];
    let (address, query) = start.split_once('?').unwrap_or_default();
    let has_hosts = address.split_once('/').is_some_and(|(hosts, _)| Host::list(hosts).is_ok());
    let parameter = query.rsplit('&').next().unwrap_or_default();
    let query = query.to_ascii_lowercase();
    let is_in_parameter = ["password=", "password:", "password%3d"].iter().any(|start| query.contains(start))
        || parameter.split_once('=').is_some_and(|(name, _)| has_hosts || name == "user");
    if is_in_parameter || start.contains(['/', '?']) && !start.contains(':') {
        return Ok(("", text));
    }
    let hosts_end = text[first..].find(['/', '?']).map_or(text.len(), |length| first + length);
    let end = text[..hosts_end].rfind('@').unwrap_or(first);
    if text[..end].contains(|c| "#/?".contains(c) && !dialect.plain_in_login.contains(c)) {
        return Err(invalid(ENCODE));
    }
    Ok((&text[..end], &text[end + 1..]))
}

/// A host name, an IP address without brackets, or the path of a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    /// Empty if there is only a port.
    pub(crate) name: String,
    pub(crate) port: Option<u16>,
}

impl Host {
    /// Reads hosts with commas between them.
    pub(crate) fn list(text: &str) -> Result<Vec<Self>> {
        text.split_terminator(',').map(|host| Self::parse(host.trim())).collect()
    }

    /// Reads `name` or `name:port`. The error quotes nothing, because a login without a host has this form, too.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let wrong = || invalid("the host is invalid; write `name` or `name:port`, with a port up to 65535");
        let (name, port) = match text.rsplit_once(':') {
            // The path of a socket can have colons, as on Cloud SQL.
            Some((name, port)) if name.starts_with('/') && port.parse::<u16>().is_ok() => (name, port),
            // An IPv6 address needs brackets before a port.
            Some((name, port)) if !name.contains(':') || name.ends_with(']') => (name, port),
            _ => (text, ""),
        };
        let port = (!port.is_empty()).then(|| port.parse().map_err(|_| wrong())).transpose()?;
        let name = name.trim_start_matches('[').trim_end_matches(']');
        let is_strange = |c: char| c.is_whitespace() || c.is_control() || "/@?#".contains(c);
        let address = name.split('%').next().unwrap_or_default();
        let is_wrong_address = name.contains(':') && address.parse::<std::net::Ipv6Addr>().is_err();
        if !name.starts_with('/') && (name.contains(is_strange) || is_wrong_address) {
            return Err(wrong());
        }
        Ok(Self { name: name.to_owned(), port })
    }

    /// Fills in `localhost` and the default port.
    pub(crate) fn address(&self, default_port: u16) -> Address {
        let name = if self.name.is_empty() { "localhost" } else { &self.name };
        Address { name: name.to_owned(), port: self.port.unwrap_or(default_port) }
    }
}

/// A host with its port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) name: String,
    pub(crate) port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, port } = self;
        if name.contains(':') { write!(f, "[{name}]:{port}") } else { write!(f, "{name}:{port}") }
    }
}

fn decode(part: &str, text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8().map(Into::into);
    decoded.map_err(|_| {
        invalid(format!("{part} is not valid UTF-8 after percent-decoding; write `%25` for `%`"))
    })
}

/// Returns the error for the value of a parameter. `expected` completes "must be".
pub(crate) fn wrong_value(name: &str, expected: &str) -> Error {
    invalid(format!("`{}` must be {expected}", name.escape_debug()))
}

pub(crate) fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "read settings").with_message(text)
}

#[cfg(test)]
mod tests {
    use super::{Clarity, Dialect, Url};

    #[test]
    fn all_parts_are_read() {
        let text = " REDIS://a%40b:p@%3A@one,two:99,[::1]:98,[::2],%2Ftmp/x%2Fy?a=1&b=+%26&a=2#end\n";
        let mut url = Url::parse(text, Dialect::STANDARD).unwrap();
        assert_eq!((url.user.as_deref(), url.password.as_deref()), (Some("a@b"), Some("p@:")));
        let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(1).to_string()).collect();
        assert_eq!(hosts, ["one:1", "two:99", "[::1]:98", "[::2]:1", "/tmp:1"]);
        assert_eq!((&*url.scheme, &*url.path, url.fragment.as_deref()), ("redis", "x/y", Some("end")));
        assert_eq!(url.take("a").as_deref(), Some("2"));
        assert!(url.refuse_unknown("page").unwrap_err().to_string().contains("`b`"));
        assert_eq!(url.take("b").as_deref(), Some("+&"));
    }

    #[test]
    fn a_special_character_in_a_password_gets_a_hint_unless_the_dialect_allows_it() {
        for password in ["1#x", "1/x", "1?x"] {
            let text = format!("a://user:{password}@host/0");
            assert!(Url::parse(&text, Dialect::STANDARD).err().unwrap().to_string().contains("%23"));
            let url = Url::parse(&text, Dialect { plain_in_login: "#/?", ..Dialect::STANDARD }).unwrap();
            assert_eq!((url.password.as_deref(), &*url.hosts[0].name), (Some(password), "host"));
        }
    }

    #[test]
    fn an_at_sign_after_the_host_is_accepted_as_ambiguous() {
        for text in [
            "a://user:password@host/a@b",
            "a://host/a@b",
            "a://host:1/d?a=b&c=d@e",
            "a://host:1?user=me@server",
        ] {
            let url = Url::parse(text, Dialect::STANDARD).unwrap();
            assert!(url.hosts[0].name == "host" && url.clarity == Clarity::Ambiguous, "{text}");
        }
    }
}

#[test]
fn a_password_may_end_with_that_word() {
    let dialect = Dialect { plain_in_login: "?", ..Dialect::STANDARD };
    let url = Url::parse("postgres://me:my?password@host/shop", dialect).unwrap();
    assert_eq!(url.password.as_deref(), Some("my?password"));
}
