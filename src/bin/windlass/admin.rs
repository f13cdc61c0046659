//! Reads the options for the management API of RabbitMQ.

use std::fs;
use std::path::Path;

use windlass::admin::{Admin, Deployment};
use windlass::{Connector, Error, ErrorKind, Result};

use super::args::{Cli, Command, Create, variable};

/// Adds the management API to a connector, if the command has one.
pub(crate) fn add_to(connector: Connector, cli: &Cli) -> Result<Connector> {
    // The variable is not enough for a deployment, which changes the broker. Without its login, it must not stop the
    // commands that need no list.
    let has_login =
        ["WINDLASS_ADMIN_USER", "WINDLASS_ADMIN_PASSWORD"].iter().all(|name| variable(name).is_some());
    let from_variable =
        variable("WINDLASS_ADMIN_URL").filter(|_| has_login && !matches!(cli.command, Command::Create(_)));
    let Some(url) = cli.admin_url.clone().or(from_variable) else {
        return match (&cli.admin_ca_file, &cli.command) {
            (Some(_), _) | (_, Command::Create(Create { deployment: Some(_), .. })) => Err(invalid(
                "`--admin-ca-file` and `--deployment` need the management API; pass `--admin-url`".into(),
            )),
            _ => Ok(connector),
        };
    };
    let mut admin = Admin::new(url, required("WINDLASS_ADMIN_USER")?, required("WINDLASS_ADMIN_PASSWORD")?);
    if let Some(file) = &cli.admin_ca_file {
        admin = admin.ca(read("--admin-ca-file", file)?);
    }
    let Command::Create(create) = &cli.command else { return Ok(connector.management_api(admin)) };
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

fn required(name: &str) -> Result<String> {
    variable(name).ok_or_else(|| {
        invalid(format!("the management API needs a login; set the environment variable {name}"))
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
    Error::new(ErrorKind::Invalid, "read options").with_message(text)
}
