//! The fixes that a program and a user of the CLI carry out in different ways.

/// The advice at the end of an error. Public only for the CLI, which has its own words for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // `in_code` has the words
pub enum Fix {
    CreateQueue,
    CreateOrDeclareQueue,
    CreateSqliteFile,
    NameQueues,
    NameConsumer,
    NameDeadLetterQueue,
    FindDeadLetterQueue,
    LookUpVariables,
    CheckAdminLogin,
    CheckAdminCertificates,
    SetServicePassword,
    CheckRegistryLogin,
    CheckRegistryCertificates,
}

impl Fix {
    /// Returns the advice for a program.
    pub(super) fn in_code(self) -> &'static str {
        match self {
            Self::CreateQueue => "create it with `create_queue`",
            Self::CreateOrDeclareQueue => "create it with `create_queue`, or `declare` its topology",
            Self::CreateSqliteFile => {
                "check the path, or create the file with `create_queue` (without a `mode` parameter in the URL)"
            }
            Self::NameQueues => {
                "pass the queue names explicitly; on RabbitMQ, you can set `Connector::management_api` instead"
            }
            Self::NameConsumer => {
                "set the `group` option to the name of a durable consumer, or create one with `nats consumer add`"
            }
            Self::NameDeadLetterQueue => "name that one with `dead_letter_queue`",
            Self::FindDeadLetterQueue => {
                "name that one with `dead_letter_queue`, or let `Connector::management_api` find it"
            }
            Self::LookUpVariables => "for the valid names, see the API docs of `Settings`",
            Self::CheckAdminLogin => "check the management API credentials in `Admin::new`",
            Self::CheckAdminCertificates => "check `Admin::ca` and `Admin::client_certificate`",
            Self::SetServicePassword => "to create it, set a password with `Deployment::password`",
            Self::CheckRegistryLogin => "check `basic_auth` or `bearer_token`, and each `header`",
            Self::CheckRegistryCertificates => {
                "check the host in the URL, `SchemaRegistry::ca` and `client_certificate`"
            }
        }
    }
}
