//! Reads the options for RabbitMQ's management API.

use windlass::admin::{Admin, Deployment};
use windlass::{Connector, Error, ErrorKind, Result};

use super::args::{Cli, Command, Create, variable};
use super::files::{parse, read};

/// Adds the management API to a connector, if the command has one.
pub(crate) fn add_to(connector: Connector, cli: &Cli) -> Result<Connector> {
    let Some(url) = cli.management_url() else {
        return match (&cli.admin_ca_file, &cli.command) {
            (Some(_), _) | (_, Command::Create(Create { deployment: Some(_), .. })) => Err(invalid(
                "`--admin-ca-file` and `--deployment` require the management API; pass `--admin-url`".into(),
            )),
            _ => Ok(connector),
        };
    };
    let mut admin = Admin::new(url, required("WINDLASS_ADMIN_USER")?, required("WINDLASS_ADMIN_PASSWORD")?);
    if let Some(file) = &cli.admin_ca_file {
        admin = admin.ca(read("--admin-ca-file", file)?);
    }
    let Command::Create(create) = &cli.command else { return Ok(connector.management_api(admin)) };
    let mut deployment = match &create.deployment {
        Some(file) => parse("--deployment", file, "windlass create --help")?,
        None => Deployment::default(),
    };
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
        invalid(format!("missing credentials for the management API; set the environment variable {name}"))
    })
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "read options").with_message(text)
}
