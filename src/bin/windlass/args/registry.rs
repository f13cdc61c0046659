//! The options for a schema registry.

use std::path::{Path, PathBuf};

use clap::Args;
use windlass::codec::{RecordViewer, SchemaRegistry};
use windlass::{Error, ErrorKind, Result};

use super::super::files;
use super::{has_password, variable};

#[derive(Debug, Args)]
#[command(next_help_heading = "Schema registry options")]
pub(crate) struct Registry {
    /// Schema registry URL, used to show Avro and JSON Schema records as JSON. If the URL contains a password, set
    /// WINDLASS_REGISTRY_URL instead. Set HTTP headers in WINDLASS_REGISTRY_HEADERS, one `Name: value` per line
    /// [default: $WINDLASS_REGISTRY_URL]
    #[arg(long, global = true, value_name = "URL")]
    registry_url: Option<String>,

    /// Schema context that the producers use, such as `.staging`
    #[arg(long, global = true, value_name = "NAME")]
    registry_context: Option<String>,

    /// PEM file with additional CA certificates to trust for the registry
    #[arg(long, global = true, value_name = "FILE")]
    registry_ca_file: Option<PathBuf>,

    /// PEM file with the client certificate for the registry
    #[arg(long, global = true, value_name = "FILE")]
    registry_certificate_file: Option<PathBuf>,

    /// PEM file with the client certificate's private key
    #[arg(long, global = true, value_name = "FILE")]
    registry_key_file: Option<PathBuf>,
}

impl Registry {
    /// Returns `None` if no registry is set.
    pub(crate) fn viewer(&self) -> Result<Option<RecordViewer>> {
        let Some(url) = self.url()? else { return Ok(None) };
        let mut registry =
            self.registry_context.iter().fold(SchemaRegistry::new(url), SchemaRegistry::context);
        if let Some(file) = &self.registry_ca_file {
            registry = registry.ca(read("--registry-ca-file", file)?);
        }
        match (&self.registry_certificate_file, &self.registry_key_file) {
            (Some(certificate), Some(key)) => {
                let certificate = read("--registry-certificate-file", certificate)?;
                registry = registry.client_certificate(certificate, read("--registry-key-file", key)?);
            }
            (None, None) => {}
            _ => {
                return Err(invalid(
                    "a client certificate requires both `--registry-certificate-file` and \
                     `--registry-key-file`",
                ));
            }
        }
        let headers = variable("WINDLASS_REGISTRY_HEADERS").unwrap_or_default();
        for line in headers.lines().filter(|line| !line.trim().is_empty()) {
            let text = "each line of WINDLASS_REGISTRY_HEADERS must have the form `Name: value`";
            let (name, value) = line.split_once(':').ok_or_else(|| invalid(text))?;
            registry = registry.header(name.trim(), value);
        }
        RecordViewer::new(&registry).map(Some)
    }

    fn url(&self) -> Result<Option<String>> {
        if self.registry_url.as_deref().is_some_and(has_password) {
            return Err(invalid(
                "`--registry-url` contains a password, which other users can see in the process list; set \
                 the environment variable WINDLASS_REGISTRY_URL instead",
            ));
        }
        let url = self.registry_url.clone().or_else(|| variable("WINDLASS_REGISTRY_URL"));
        let files = [&self.registry_ca_file, &self.registry_certificate_file, &self.registry_key_file];
        if url.is_none() && (self.registry_context.is_some() || files.into_iter().any(Option::is_some)) {
            return Err(invalid("missing schema registry URL; pass `--registry-url`"));
        }
        Ok(url)
    }
}

/// The error does not quote the path, which may be a key that was passed by mistake.
fn read(option: &str, file: &Path) -> Result<String> {
    files::read_text(file)
        .map_err(|error| invalid(&format!("cannot read the `{option}` file")).with_source(error))
}

fn invalid(text: &str) -> Error {
    Error::new(ErrorKind::Invalid, "read options").with_message(text)
}
