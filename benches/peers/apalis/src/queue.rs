//! apalis on each of its backends, with the settings that its documentation gives for speed.
//!
//! See `Config` in <https://docs.rs/apalis-sqlite>, <https://docs.rs/apalis-postgres> and <https://docs.rs/apalis-redis>.

use std::ops::Range;
use std::task::Poll;
use std::time::Duration;

use apalis::prelude::{BackendExt, TaskSink, WorkerBuilder, WorkerBuilderExt, WorkerContext};
use apalis_postgres::PostgresStorage;
use apalis_redis::{ConnectionManager, RedisStorage};
use apalis_sqlite::SqliteStorage;
use apalis_sqlite::callback::HookCallbackListener;
use futures::{Stream, stream};
use redis::AsyncCommands;
use serde::{Deserialize, Serialize};
use sqlx::postgres::{PgPool, PgPoolOptions};
use sqlx::sqlite::{SqliteConnectOptions, SqlitePool, SqlitePoolOptions, SqliteSynchronous};

pub const BULK_SIZE: usize = 1_000;
const QUEUE: &str = "apalis";
const WORKERS: usize = 16;
/// As many jobs as a consumer of windlass buffers at most. The default is 10.
const BATCH_SIZE: usize = 1_000;
/// As for River and graphile-worker.
const POOL_SIZE: u32 = 25;
/// As for River. On Redis, a push notifies no worker, so this interval decides the latency. On the others, a
/// worker can miss a notification that arrives during a fetch.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Creates the settings of a backend. Without `lock_tasks`, the start of a job costs no write. `persist_results` stays on,
/// because apalis acks no job without it.
macro_rules! config {
    ($backend:ident) => {
        $backend::Config::default().queue(QUEUE).batch_size(BATCH_SIZE).lock_tasks(false)
    };
}

/// A job, which has about 200 bytes as JSON.
#[derive(Serialize, Deserialize)]
struct Payload {
    number: usize,
    text: String,
}

#[derive(Clone)]
pub enum Queue {
    /// As in windlass, only a publish waits for the disk.
    Sqlite {
        publisher: SqlitePool,
        worker: SqlitePool,
        inserts: Option<HookCallbackListener>,
    },
    Postgres {
        publisher: PgPool,
        worker: PgPool,
    },
    Redis {
        publisher: ConnectionManager,
        worker: ConnectionManager,
    },
}

impl Queue {
    /// Connects to a file or a port, and creates the tables.
    pub async fn open(backend: &str, place: &str) -> Self {
        match backend {
            "sqlite" => {
                let file = SqliteConnectOptions::new().filename(place).create_if_missing(true);
                // `setup` sets `synchronous` to OFF, so its connections are not used again.
                let setup = sqlite_pool(&file, SqliteSynchronous::Off);
                SqliteStorage::setup(&setup).await.unwrap();
                // With this index, each ack of apalis-sqlite 1.0.0 passes all jobs that its worker has ever had, also
                // after `ANALYZE`. A drain then takes quadratic time.
                sqlx::raw_sql("DROP INDEX IF EXISTS LIdx").execute(&setup).await.unwrap();
                setup.close().await;
                let [publisher, worker] =
                    [SqliteSynchronous::Full, SqliteSynchronous::Normal].map(|mode| sqlite_pool(&file, mode));
                Self::Sqlite { publisher, worker, inserts: None }
            }
            "postgres" => {
                let url = format!("postgres://postgres@127.0.0.1:{place}/postgres?sslmode=disable");
                // By default, sqlx spends a round trip on checking each connection that it takes from the pool.
                let pool = PgPoolOptions::new().max_connections(POOL_SIZE).test_before_acquire(false);
                let [publisher, worker] = [pool.clone(), pool].map(|pool| pool.connect_lazy(&url).unwrap());
                PostgresStorage::setup(&publisher).await.unwrap();
                Self::Postgres { publisher, worker }
            }
            "redis" => {
                let client = redis::Client::open(format!("redis://127.0.0.1:{place}")).unwrap();
                let patient = redis::aio::ConnectionManagerConfig::new().set_response_timeout(None);
                let connect = async || client.get_connection_manager_with_config(patient.clone()).await;
                Self::Redis { publisher: connect().await.unwrap(), worker: connect().await.unwrap() }
            }
            _ => panic!("`{backend}` is not a backend; see benches/peers/run"),
        }
    }

    /// Returns a queue whose inserts wake its worker. On SQLite, that needs a special pool, which buffers each insert.
    pub fn with_wake_ups(&self) -> Self {
        let Self::Sqlite { publisher, worker, .. } = self else { return self.clone() };
        let (hooked, inserts) = SqliteStorage::connect_with_callback(":memory:").unwrap();
        hooked.set_connect_options((*publisher.connect_options()).clone());
        Self::Sqlite { publisher: hooked, worker: worker.clone(), inserts: Some(inserts) }
    }

    /// Adds jobs with these numbers, in one transaction or script.
    pub async fn add(&self, numbers: Range<usize>) {
        let jobs = Vec::from_iter(numbers.map(|number| Payload { number, text: "x".repeat(174) }));
        match self {
            Self::Sqlite { publisher, .. } => {
                let mut storage = SqliteStorage::new(publisher).with_config(config!(apalis_sqlite));
                storage.push_bulk(jobs).await.unwrap();
            }
            Self::Postgres { publisher, .. } => {
                let mut storage = PostgresStorage::new(publisher).with_config(config!(apalis_postgres));
                storage.push_bulk(jobs).await.unwrap();
            }
            Self::Redis { publisher, .. } => {
                let mut storage = RedisStorage::new(publisher.clone()).with_config(redis_config());
                storage.push_bulk(jobs).await.unwrap();
            }
        }
    }

    /// Calls `is_last` for each job until it returns true. Returns when the worker has stored all results.
    pub async fn work(&self, is_last: impl Fn() -> bool + Clone + Send + Sync + 'static) {
        let handle = move |_: Payload, worker: WorkerContext| {
            if is_last() {
                worker.stop().unwrap();
            }
            async {}
        };
        // apalis refuses the name of a worker that was active a moment ago.
        let builder = WorkerBuilder::new(format!("worker-{}", fastrand::u64(..)));
        macro_rules! run {
            ($storage:expr) => {{
                let backend = $storage.poll_with_stream(ticks());
                builder.backend(backend).concurrency(WORKERS).build(handle).run().await.unwrap()
            }};
        }
        match self {
            Self::Sqlite { worker, inserts, .. } => {
                let storage = SqliteStorage::<Payload>::new(worker).with_config(config!(apalis_sqlite));
                match inserts {
                    Some(inserts) => run!(storage.with_callback(inserts.clone())),
                    None => run!(storage),
                }
            }
            Self::Postgres { worker, .. } => {
                let storage = PostgresStorage::<Payload>::new(worker).with_config(config!(apalis_postgres));
                run!(storage.with_pubsub());
            }
            Self::Redis { worker, .. } => {
                run!(RedisStorage::<Payload>::new(worker.clone()).with_config(redis_config()));
            }
        }
    }

    /// Readies the server for draining a backlog.
    pub async fn prepare(&self) {
        match self {
            Self::Sqlite { .. } => {}
            Self::Postgres { publisher, .. } => {
                sqlx::raw_sql("VACUUM ANALYZE apalis.jobs").execute(publisher).await.unwrap();
            }
            // apalis-redis 1.0.0 pushes each job as a scheduled one. Its next fetch moves all of them to the list in one
            // call of Lua, which fails for 8,000 or more. So they are moved here, outside of the measurement.
            Self::Redis { publisher, .. } => {
                let (mut client, config) = (publisher.clone(), redis_config());
                let ids: Vec<String> = client.zrange(config.scheduled_jobs_set(), 0, -1).await.unwrap();
                for part in ids.chunks(BULK_SIZE) {
                    let () = client.rpush(config.active_jobs_list(), part).await.unwrap();
                }
                let () = client.del(config.scheduled_jobs_set()).await.unwrap();
            }
        }
    }

    pub async fn clear(&self) {
        match self {
            Self::Sqlite { publisher, .. } => {
                sqlx::raw_sql("DELETE FROM Jobs").execute(publisher).await.unwrap();
            }
            Self::Postgres { publisher, .. } => {
                sqlx::raw_sql("TRUNCATE apalis.jobs").execute(publisher).await.unwrap();
            }
            // Each job has its own key, and the server belongs to the bench.
            Self::Redis { publisher, .. } => publisher.clone().flushdb().await.unwrap(),
        }
    }

    pub async fn count_unfinished(&self) -> usize {
        let count: i64 = match self {
            Self::Sqlite { publisher, .. } => {
                let query = sqlx::query_scalar("SELECT count(*) FROM Jobs WHERE status <> 'Done'");
                query.fetch_one(publisher).await.unwrap()
            }
            Self::Postgres { publisher, .. } => {
                let query = sqlx::query_scalar("SELECT count(*) FROM apalis.jobs WHERE status <> 'Done'");
                query.fetch_one(publisher).await.unwrap()
            }
            Self::Redis { publisher, .. } => {
                let (mut client, config) = (publisher.clone(), redis_config());
                let all: i64 = client.hlen(config.job_data_hash()).await.unwrap();
                let done: i64 = client.scard(config.done_jobs_set()).await.unwrap();
                all - done
            }
        };
        count.try_into().unwrap()
    }
}

/// Wakes a worker at each interval. `poll_with_interval` of apalis 1.0.0 loses its timer if a tick meets the end of an
/// empty fetch, and the worker then sleeps for up to 30 s.
fn ticks() -> impl Stream<Item = ()> + Unpin + Send + Sync {
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    stream::poll_fn(move |context| {
        while interval.poll_tick(context).is_ready() {}
        Poll::Pending
    })
}

/// Returns a pool with the cache that `setup` chooses. It has one connection, because further ones would sleep on the lock.
fn sqlite_pool(file: &SqliteConnectOptions, mode: SqliteSynchronous) -> SqlitePool {
    let options = file.clone().synchronous(mode).pragma("cache_size", "64000").pragma("temp_store", "MEMORY");
    SqlitePoolOptions::new().max_connections(1).test_before_acquire(false).connect_lazy_with(options)
}

/// Turns off the events for each job, which no program reads here.
fn redis_config() -> apalis_redis::Config {
    config!(apalis_redis).emit_events(false)
}
