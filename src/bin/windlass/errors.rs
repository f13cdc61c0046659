//! Rewords errors for the CLI, so that their fixes name commands and flags instead of library calls.

use windlass::Error;
use windlass::error::{Chain, Fix};

/// Returns an error with all its causes.
pub(crate) fn explain(error: &Error) -> String {
    Chain(&error.clone().with_wording(advice)).to_string()
}

fn advice(fix: Fix) -> &'static str {
    match fix {
        Fix::CreateQueue | Fix::CreateOrDeclareQueue => "create it with `windlass create`",
        Fix::CreateSqliteFile => {
            "check the path, or create the file with `windlass create` (without a `mode` parameter in the URL)"
        }
        Fix::NameQueues => "pass the queue names; on RabbitMQ, you can pass `--admin-url` instead",
        Fix::NameConsumer => {
            "set `--group` to the name of a durable consumer, or create one with `nats consumer add`"
        }
        Fix::NameDeadLetterQueue => "name that one with `--dead-letter-queue`",
        Fix::FindDeadLetterQueue => {
            "name that one with `--dead-letter-queue`, or pass `--admin-url` to find it"
        }
        Fix::LookUpVariables => "`windlass --help` lists the valid names",
        Fix::CheckAdminLogin => "check WINDLASS_ADMIN_USER and WINDLASS_ADMIN_PASSWORD",
        Fix::CheckAdminCertificates => "check the host in the URL, and `--admin-ca-file`",
        Fix::SetServicePassword => "to create it, set its password in WINDLASS_ADMIN_SERVICE_PASSWORD",
        Fix::CheckRegistryLogin => "check the login in WINDLASS_REGISTRY_URL, and WINDLASS_REGISTRY_HEADERS",
        Fix::CheckRegistryCertificates => {
            "check the host in the URL, `--registry-ca-file` and `--registry-certificate-file`"
        }
    }
}
