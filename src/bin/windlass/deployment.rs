//! Reads the options with which `create` uses the management API of RabbitMQ.

use std::path::Path;
use std::{env, fs};

use windlass::admin::{Admin, Deployment};
use windlass::{Connector, Error, ErrorKind, Result};

use super::args::Create;

/// Adds the management API and the deployment to a connector, if the command has them.
pub(crate) fn add_to(connector: Connector, create: &Create) -> Result<Connector> {
    let Some(url) = &create.admin_url else { return Ok(connector) };
    let mut admin = Admin::new(url, required("WINDLASS_ADMIN_USER")?, required("WINDLASS_ADMIN_PASSWORD")?);
    if let Some(file) = &create.admin_ca_file {
        admin = admin.ca(read("--admin-ca-file", file)?);
    }
    let mut deployment = create.deployment.as_deref().map(parse).transpose()?.unwrap_or_default();
    if let Some(password) = variable("WINDLASS_ADMIN_SERVICE_PASSWORD") {
        deployment = deployment.password(password);
    }
    // As a part of the deployment, the names are checked before the virtual host is created.
    Ok(connector.admin(
        admin,
        create.queues.iter().filter(|queue| !queue.ends_with(".dlq")).fold(deployment, Deployment::queue),
    ))
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn required(name: &str) -> Result<String> {
    variable(name).ok_or_else(|| {
        invalid(format!(
            "`--admin-url` needs the login of an administrator; set the environment variable {name}"
        ))
    })
}

fn read(option: &str, file: &Path) -> Result<String> {
    fs::read_to_string(file).map_err(|error| {
        let text = format!("cannot read the file of `{option}`");
        invalid(text).with_context("file", file.display().to_string()).with_source(error)
    })
}

fn parse(file: &Path) -> Result<Deployment> {
    let text = read("--deployment", file)?;
    // The full error quotes its line, which can have a password.
    toml::from_str(&text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        invalid(format!("{}; see `windlass::admin` for the format", error.message().trim()))
            .with_context("file", file.display().to_string())
            .with_context("line", before.split('\n').count().to_string())
    })
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "read deployment").with_message(text)
}
