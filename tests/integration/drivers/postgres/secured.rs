//! A server with a certificate, passwords and sockets.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use tokio_postgres::Client;

use crate::support::{Authority, Identity, Ports, Server, until};
use crate::{connect, migrate, url};

/// Each user can log in only in the way that its name says.
const RULES: &str = "host all postgres all trust
hostssl all over_tls all scram-sha-256
hostnossl all in_plain all scram-sha-256
hostssl all by_certificate all cert
local all by_socket scram-sha-256";

/// Returns false before PostgreSQL 14.
pub(crate) fn has_abstract_sockets() -> bool {
    !std::env::var("POSTGRES_VERSION").is_ok_and(|version| version.starts_with("13"))
}

/// A server with the queue `orders`. Each user has the password `secret`.
pub(crate) struct Secured {
    server: Server,
    pub(crate) client: Client,
    pub(crate) authority: Authority,
    /// Has the socket, and the authority as `ca.pem`.
    pub(crate) folder: String,
    /// Reserves the name of the folder.
    _ports: Ports,
}

impl Secured {
    /// Starts a server with a certificate for `localhost`.
    pub(crate) async fn start() -> Self {
        let ports = Ports::claim().unwrap();
        let folder = format!("{}:files:p1", Server::folder(ports.plain).display());
        fs::create_dir_all(format!("{folder}/.postgresql")).unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(0o1777)).unwrap();
        let sockets =
            if has_abstract_sockets() { format!("{folder},@windlass-tests") } else { folder.clone() };
        let server = Server::start(
            "POSTGRES_SERVER",
            &["-c", "fsync=off", "-c", "password_encryption=scram-sha-256", "-k", &sockets],
        )
        .await;
        let (client, authority) = (migrate(&url(&server)).await, Authority::new("windlass tests"));
        let secured = Self { server, client, authority, folder, _ports: ports };
        for user in ["over_tls", "in_plain", "by_certificate", "by_socket"] {
            secured.run(&format!("CREATE ROLE {user} LOGIN SUPERUSER PASSWORD 'secret'")).await;
        }
        secured.write("ca.pem", &secured.authority.certificate());
        secured.upload("ca.pem", &secured.authority.certificate()).await;
        secured.upload("pg_hba.conf", RULES).await;
        secured.run("ALTER SYSTEM SET ssl_ca_file = 'ca.pem'").await;
        secured.run("ALTER SYSTEM SET ssl = on").await;
        secured.present("signed.pem", &secured.authority.server(&["localhost"])).await;
        secured
    }

    pub(crate) fn port(&self) -> u16 {
        self.server.port()
    }

    /// Returns a URL. `~` in the parameters stands for the folder.
    pub(crate) fn url(&self, login: &str, parameters: &str) -> String {
        format!(
            "postgres://{login}@127.0.0.1:{}/postgres?{}",
            self.port(),
            parameters.replace('~', &self.folder)
        )
    }

    pub(crate) async fn run(&self, script: &str) {
        self.client.batch_execute(script).await.unwrap();
    }

    /// Writes a private file for the client.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let file = format!("{}/{name}", self.folder);
        fs::write(&file, text).unwrap();
        fs::set_permissions(file, Permissions::from_mode(0o600)).unwrap();
    }

    /// Replaces the certificate of the server.
    pub(crate) async fn present(&self, name: &str, identity: &Identity) {
        self.upload(name, &identity.certificate).await;
        self.upload("server.key", &identity.key).await;
        self.set("ssl_cert_file", name).await;
    }

    /// Changes a setting, and waits until new connections have it.
    pub(crate) async fn set(&self, name: &str, value: &str) {
        self.run(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
        self.run("SELECT pg_reload_conf()").await;
        until("the server has the setting", async || {
            let client = connect(&url(&self.server)).await;
            client.query_one("SELECT current_setting($1) = $2", &[&name, &value]).await.unwrap().get(0)
        })
        .await;
    }

    /// Writes a file to the folder of the server, which is the only one to read it.
    async fn upload(&self, name: &str, text: &str) {
        let lines = format!("SELECT unnest(string_to_array('{text}', E'\\n'))");
        self.run(&format!("COPY ({lines}) TO PROGRAM 'umask 077; cat >{name}'")).await;
    }
}

impl Drop for Secured {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.folder).unwrap();
    }
}
