//! The parameters of other clients and of hosting companies.

/// Parameters that choose neither the server nor the login, and protect nothing.
const IGNORED: [&str; 7] = [
    // libpq. Some only refine a parameter that is refused.
    "authtype client_encoding gssdelegation gsslib krbsrvname max_protocol_version oauth_client_id oauth_client_secret \
     oauth_scope scram_server_key sslcompression sslkeylogfile sslpassword tty",
    // Prisma.
    "connection_limit max_connection_lifetime max_idle_connection_lifetime pgbouncer pool_timeout schema socket_timeout \
     statement_cache_size",
    // JDBC.
    "assumeMinServerVersion autosave binaryTransfer cancelSignalTimeout characterEncoding currentSchema \
     defaultRowFetchSize hostRecheckSeconds loggerFile loggerLevel loginTimeout preferQueryMode prepareThreshold \
     preparedStatementCacheQueries preparedStatementCacheSizeMiB reWriteBatchedInserts stringtype tcpNoDelay useUnicode",
    // pgx, lib/pq, sqlx and golang-migrate.
    "binary_parameters default_query_exec_mode description_cache_capacity pool_health_check_period \
     pool_max_conn_idle_time pool_max_conn_lifetime pool_max_conn_lifetime_jitter pool_max_conns pool_min_conns \
     pool_min_idle_conns prefer_simple_protocol statement_cache_capacity statement_cache_mode x-migrations-table",
    // Rails, Ecto, Doctrine, SQLAlchemy and the clients for Node.js.
    "advisory_locks charset checkout_timeout encoding idle_timeout max max_lifetime pool pool_size prepare \
     prepared_statement_cache_size prepared_statements query_timeout reconnect schema_search_path serverVersion \
     timeout uselibpqcompat",
    // Supabase and Vercel.
    "pool_mode supa workaround",
    // Settings that some clients send to the server.
    "datestyle extra_float_digits idle_in_transaction_session_timeout lock_timeout search_path statement_timeout timezone",
];

/// Removes the differences between `application_name`, `application-name` and `ApplicationName`.
fn plain(word: &str) -> String {
    word.replace(['_', '-'], "").to_ascii_lowercase()
}

pub(super) fn is_same(first: &str, second: &str) -> bool {
    plain(first) == plain(second)
}

pub(super) fn is_ignored(name: &str, value: &str) -> bool {
    match (&*plain(name), &*plain(value)) {
        ("ssl", "false" | "0") => true,
        ("sslfactory", "org.postgresql.ssl.libpqfactory") => true,
        _ => IGNORED.iter().flat_map(|names| names.split(' ')).any(|ignored| is_same(ignored, name)),
    }
}

/// Converts `options[name]=value`, as sqlx writes it, to a part of `options`.
pub(super) fn server_option(name: &str, value: &str) -> Option<String> {
    let name = name.strip_prefix("options[")?.strip_suffix(']').filter(|name| !name.is_empty())?;
    let mut option = "-c ".to_owned();
    for c in format!("{name}={value}").chars() {
        // The server splits the options at white space.
        if c == '\\' || c.is_whitespace() {
            option.push('\\');
        }
        option.push(c);
    }
    Some(option)
}

/// Returns the usual name and value of a parameter that has another form.
pub(super) fn translate<'a>(name: &str, value: &'a str) -> Option<(&'static str, &'a str)> {
    Some(match (&*plain(name), &*plain(value)) {
        ("database", _) => ("dbname", value),
        ("username", _) => ("user", value),
        ("keepalivesretries", _) => ("keepalives_count", value),
        ("tcpkeepalive", "true") => ("keepalives", "1"),
        ("tcpkeepalive", "false") => ("keepalives", "0"),
        ("loadbalancehosts", "true") => ("load_balance_hosts", "random"),
        ("loadbalancehosts", "false") => ("load_balance_hosts", "disable"),
        ("targetservertype", "secondary" | "slave") => ("target_session_attrs", "standby"),
        ("targetservertype", _) => ("target_session_attrs", "primary"),
        ("sslca", _) => ("sslrootcert", value),
        ("ssl", "false" | "0") => return None,
        ("ssl", "" | "true" | "1") | ("requiressl", "1") => ("sslmode", "require"),
        ("ssl", _) => ("sslmode", value),
        ("sslfactory", "org.postgresql.ssl.defaultjavasslfactory") => ("sslaccept", "strict"),
        ("sslfactory", "org.postgresql.ssl.nonvalidatingfactory") => ("sslaccept", "accept_invalid_certs"),
        _ => return None,
    })
}
