//! Runs cases on the brokers that store keyed queues and shared limits.

/// Declares a test of each case for PostgreSQL, Redis and SQLite. A case takes the URL of an unused broker.
#[macro_export]
macro_rules! on_databases {
    ($($case:ident),+) => {$(
        mod $case {
            use $crate::Server;
            use $crate::sqlite::File;

            #[tokio::test]
            async fn postgres() {
                let server = Server::start("POSTGRES_SERVER", &["-c", "fsync=off"]).await;
                super::$case(&format!("postgres://postgres@127.0.0.1:{}/postgres", server.port())).await;
            }

            #[tokio::test]
            async fn redis() {
                let server = Server::start("REDIS_SERVER", &[]).await;
                super::$case(&format!("redis://127.0.0.1:{}", server.port())).await;
            }

            #[tokio::test]
            async fn sqlite() {
                let file = File::new();
                super::$case(&file.url()).await;
            }
        }
    )+};
}
