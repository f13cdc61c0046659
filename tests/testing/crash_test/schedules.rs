//! A service whose only messages come from a schedule.

use windlass::crash_test::{CrashTest, FailedRun, Report, point};
use windlass::handler::WithState;
use windlass::{Broker, Context, QueueConsumer, Schedule};

use super::{Database, Handled};

async fn report((database, has_inbox): (Database, bool), _: u32, context: Context) -> Handled {
    point("before the commit").await;
    {
        let mut tables = database.0.lock().await;
        if tables.admit(&context) || !has_inbox {
            tables.add("reports", 1);
        }
    }
    point("after the commit").await;
    Ok(())
}

async fn check(has_inbox: bool) -> Result<Report, FailedRun> {
    let serve = async move |broker: Broker, database: Database| {
        let schedule = Schedule::cron("report", "@hourly").start(&broker, "reports", "7").await?;
        let handler = WithState::new((database, has_inbox), report);
        QueueConsumer::new(broker.source("reports").await?, handler).schedule(schedule).start()
    };
    CrashTest::new(async || Database::default(), serve)
        .seeds(3)
        .queue("reports")
        .until(async |database: Database| database.0.lock().await.inbox.len() >= 2)
        .try_check(async |database, _| {
            let tables = database.0.lock().await;
            assert_eq!(tables.get("reports"), tables.inbox.len() as i64);
        })
        .await
}

#[tokio::test]
async fn a_scheduled_job_needs_an_inbox_like_any_other() {
    assert_eq!(check(false).await.unwrap_err().faults().len(), 1);
    check(true).await.unwrap();
}
