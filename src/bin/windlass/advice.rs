//! Rewrites the advice in the library's errors and warnings, which names Rust items, for users of the CLI. Does no I/O.

/// Each name or phrase of the library, with what the CLI says instead. A phrase stands before the names in it.
pub(crate) const REPLACEMENTS: &[(&str, &str)] = &[
    ("call `create_keyed_queue` on this `Broker`", "create the keyed queue in the service's code"),
    ("`create_queue`", "`windlass create`"),
    ("`create_keyed_queue`", "`windlass create --max-per-key`"),
    ("`convert_queue` with `None`", "`windlass convert QUEUE --plain`"),
    ("`convert_queue`", "`windlass convert`"),
    ("`bind` or `declare`", "`windlass create --topology`"),
    ("`declare`", "use `windlass create --topology` to declare"),
    ("`Broker::migrate`", "`windlass migrate`"),
    ("`postgres::SCHEMA`", "`windlass migrate`"),
    ("`Connector::management_api`", "`--admin-url`"),
    ("`Connector::credentials` or `password_file`", "`password_file`"),
    ("`Connector::credentials`", "`password_file`"),
    ("`Settings`", "`windlass --help`"),
    ("`Admin::apply`", "applying the deployment from the service's code"),
    ("`Admin::ca`", "`--admin-ca-file`"),
    ("`Deployment::password`", "the environment variable WINDLASS_ADMIN_SERVICE_PASSWORD"),
    ("`Deployment`", "`--deployment` file"),
    ("`windlass::json_lines`", "`windlass publish --help`"),
    ("`max_line_bytes`", "`--max-line-bytes`"),
    ("`max_per_key`", "`--max-per-key`"),
    ("`max_concurrent`", "`--max-concurrent`"),
    ("`dead_letter_queue`", "`--dead-letter-queue`"),
    ("option `group`", "option `--group`"),
    ("`SourceOptions::body`", "`--body`"),
    ("`Body::Field`", "`field:NAME`"),
    ("`Body::AllFields`", "`all-fields`"),
    ("`Body::Sns`", "`--body sns`"),
    ("`Body::EventBridge`", "`--body event-bridge`"),
    ("`kafka::KEY`", "`windlass-key`"),
    ("`SchemaRegistry::ca`", "`--registry-ca-file`"),
    ("`ca` or `client_certificate`", "`--registry-ca-file` or `--registry-certificate-file`"),
    ("`client_certificate`", "`--registry-certificate-file`"),
    (
        "`basic_auth` or `bearer_token`, and each `header`",
        "WINDLASS_REGISTRY_URL and WINDLASS_REGISTRY_HEADERS",
    ),
];

/// The names for which the CLI has no command or flag.
pub(crate) const ONLY_IN_CODE: &[&str] = &[
    "`Admin::client_certificate`",
    "`ConfluentProtobuf`",
    "`Outbox::row`",
    "`QueueSpec::temporary`",
    "`RetryPolicy`",
    "`SourceOptions::with_dead_letter_broker`",
    "`max_prefetch`",
    "`native_dead_letters`",
    "`ordered_by`",
    "`ordered_by_key`",
    "`publish_to`",
    "`retry_policy`",
];

/// Returns an error or a warning that advises commands and flags. Never pass it a message body or other user data.
pub(crate) fn for_cli(text: &str) -> String {
    // The library has two spellings for these.
    let mut text = text
        .replace("`group` option", "option `group`")
        .replace("an `admin::Deployment`", "the `Deployment`");
    for (name, replacement) in REPLACEMENTS {
        remove_alternative(&mut text, name, replacement);
        text = text.replace(name, replacement);
    }
    let in_code = Vec::from_iter(ONLY_IN_CODE.iter().copied().filter(|name| text.contains(name)));
    if !in_code.is_empty() {
        text += &format!(" (only available in the service's Rust code: {})", in_code.join(", "));
    }
    text.replace("call `windlass ", "run `windlass ")
}

/// Removes a clause such as ", or use `convert_queue`" if the text has just advised the same in the terms of the CLI.
fn remove_alternative(text: &mut String, name: &str, replacement: &str) {
    let Some((before, after)) = text.split_once(name) else { return };
    let Some((advice, verb)) = before.rsplit_once(" or ") else { return };
    let first_word = replacement.split(' ').next().unwrap_or_default().trim_end_matches('`');
    if first_word.starts_with('`') && advice.contains(first_word) && !verb.contains([';', ',', '`']) {
        *text = format!("{}{after}", advice.trim_end_matches(','));
    }
}
