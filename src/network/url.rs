//! Reads the URL of any broker. No error contains a part of a password.
//!
//! The crate `url` parses it, after the list of hosts, which that crate cannot read, is cut out. As in every URL, the login
//! and the hosts end at the first `/`, `?` or `#`. An `@` after that may end a password, so such a URL is refused.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use crate::error::{Error, ErrorKind, Result};

const ENCODE: &str = "percent-encode special characters in the user name, the password, the path and the \
                      parameters (`#` as `%23`, `/` as `%2F`, `?` as `%3F`, `@` as `%40`)";

/// The only fragment that is allowed. It becomes a parameter, so drivers that do not know it refuse it.
pub(crate) const INSECURE: &str = "#insecure";

/// The endings of parameters whose values are secret.
const SECRETS: [&str; 6] = ["password", "pass", "pwd", "secret", "token", "key"];

/// The percent-decoded parts of `scheme://user:password@host-1,host-2:port/path?name=value`.
#[derive(Clone, Default)]
pub(crate) struct Url {
    /// The scheme in lower case.
    pub(crate) scheme: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// A password that is not UTF-8, which only PostgreSQL allows. `password` overrides it.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    pub(crate) binary_password: Option<Vec<u8>>,
    pub(crate) hosts: Vec<Host>,
    /// The hosts before the settings have overridden them.
    #[cfg_attr(not(feature = "sqs"), allow(dead_code))]
    pub(crate) written_hosts: Vec<Host>,
    /// The path without its first slash.
    pub(crate) path: String,
    /// The number of slashes at the start of `path` that were not percent-encoded.
    pub(crate) extra_slashes: usize,
    /// The parameters that were not [taken](Self::take).
    pub(crate) parameters: Vec<(String, String)>,
    /// The password and the values of secret parameters, before the settings have overridden them.
    pub(crate) secrets: Vec<String>,
    /// True if a parameter is a password. After a plain `&`, the rest of it looks like another parameter.
    has_secret_parameter: bool,
}

/// Returns the scheme in lower case, and the text after its colon.
pub(crate) fn split_scheme(url: &str) -> (String, &str) {
    let (scheme, rest) = url.trim().split_once(':').unwrap_or_default();
    (scheme.to_ascii_lowercase(), rest)
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let (scheme, rest) = split_scheme(text);
        let rest = rest.strip_prefix("//").unwrap_or(rest);
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if rest.contains('@') {
            return Err(invalid(format!(
                "the URL is ambiguous, because it has an `@` after a `/`, `?` or `#`; {ENCODE}"
            )));
        }
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        // `url` would remove them, and so change a password.
        if [login, rest].iter().any(|part| part.contains(['\t', '\r', '\n'])) {
            return Err(invalid("the URL contains a tab or a line break; remove it, or percent-encode it"));
        }
        // The scheme is a placeholder, too, because `url` has special rules for some.
        let parsed = url::Url::parse(&format!("broker://{login}@hosts{rest}"))
            .map_err(|error| invalid(format!("the URL is invalid: {error}; {ENCODE}")))?;

        let hosts = Host::list(&decode("the host", hosts)?)?;
        let path = parsed.path().strip_prefix('/').unwrap_or_default();
        let mut url = Self {
            scheme,
            user: Some(decode("the user", parsed.username())?).filter(|user| !user.is_empty()),
            written_hosts: hosts.clone(),
            hosts,
            path: decode("the path", path)?,
            extra_slashes: path.len() - path.trim_start_matches('/').len(),
            ..Self::default()
        };
        // `url` drops an empty password, but on NATS, a user without any is a token.
        if let Some(password) = parsed.password().or(login.contains(':').then_some("")) {
            url.read_password(password)?;
        }
        url.read_query(parsed.query().unwrap_or_default())?;
        match parsed.fragment() {
            None => {}
            Some("insecure") => url.parameters.push((INSECURE.into(), String::new())),
            Some(_) => return Err(invalid(format!("the URL contains a `#`; {ENCODE}"))),
        }
        Ok(url)
    }

    fn read_password(&mut self, encoded: &str) -> Result<()> {
        match decode("the password", encoded) {
            Ok(password) => {
                self.secrets.push(password.clone());
                self.password = Some(password);
            }
            Err(_) if matches!(&*self.scheme, "postgres" | "postgresql") => {
                self.binary_password = Some(percent_decode_str(encoded).collect());
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Does not use `query_pairs`, which reads `+` as a space, and replaces bytes that are not UTF-8.
    fn read_query(&mut self, query: &str) -> Result<()> {
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let (name, value) = (decode("a parameter", name)?, decode("a parameter", value)?);
            self.has_secret_parameter |= names_a_password(&name);
            if SECRETS.iter().any(|end| name.to_lowercase().ends_with(end)) {
                self.secrets.push(value.clone());
            }
            self.parameters.push((name, value));
        }
        Ok(())
    }

    /// Returns the hosts, the path and the parameters that tell one broker from another. It has no login, so it may be
    /// shown.
    pub(crate) fn location(&self) -> String {
        const NAMING: [&str; 7] = ["host", "hostaddr", "port", "dbname", "prefix", "domain", "group"];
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
    use super::Url;

    #[test]
    fn all_parts_are_read() {
        let text = " REDIS://a%40b:p@%3A@one,two:99,[::1]:98,[::2],%2Ftmp/x%2Fy?a=1&b=+%26&a=2#insecure\n";
        let mut url = Url::parse(text).unwrap();
        assert_eq!((url.user.as_deref(), url.password.as_deref()), (Some("a@b"), Some("p@:")));
        let hosts: Vec<_> = url.hosts.iter().map(|host| host.address(1).to_string()).collect();
        assert_eq!(hosts, ["one:1", "two:99", "[::1]:98", "[::2]:1", "/tmp:1"]);
        assert_eq!((&*url.scheme, &*url.path), ("redis", "x/y"));
        assert_eq!(url.take("a").as_deref(), Some("2"));
        assert!(url.refuse_unknown("page").unwrap_err().to_string().contains("`b`"));
        assert_eq!(url.take("b").as_deref(), Some("+&"));
        assert!(url.refuse_unknown("page").unwrap_err().to_string().contains("`#insecure`"));
    }

    #[test]
    fn a_login_is_read_as_it_is_written() {
        for (login, user, password) in [
            ("", None, None),
            ("@", None, None),
            ("token@", Some("token"), None),
            ("user:@", Some("user"), Some("")),
            (":a:b@", None, Some("a:b")),
            ("me@server:ü \\[^|&=+,%zz%@", Some("me@server"), Some("ü \\[^|&=+,%zz%")),
        ] {
            let url = Url::parse(&format!("a://{login}host")).unwrap();
            assert_eq!((url.user.as_deref(), url.password.as_deref()), (user, password), "{login}");
        }
    }

    #[test]
    fn an_ambiguous_url_is_refused_with_the_fix_and_without_its_text() {
        for scheme in ["amqp", "postgres", "redis", "a"] {
            for rest in [
                "user:1#secret@host/0",
                "user:1/secret@host/0",
                "user:1?secret@host/0",
                "user:a@secret/secret@host",
                "secret/secret@host",
                "secret:1/d?user=me@server",
                "host?password=secret#secret",
                "user:secret\nsecret@host",
            ] {
                let text = format!("{:?}", Url::parse(&format!("{scheme}://{rest}")).err().unwrap());
                assert!(text.contains("percent-encode") && !text.contains("secret"), "{rest}: {text}");
            }
        }
    }
}
