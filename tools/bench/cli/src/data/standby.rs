//! Measures PostgreSQL's own synchronous standby, as the manual sets it up.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use cluster_tests::data::{DatabaseKind, TestDatabase};

use super::super::report::format_duration;
use super::super::scenarios::wait_until;
use super::database::BenchDatabase;
use super::steps::{ResultTable, measure_writes};

const START_SCRIPT: &str = "pg_basebackup --host=db --username=postgres --pgdata=$PGDATA --checkpoint=fast --write-recovery-conf; \
                            exec docker-entrypoint.sh postgres";

pub(super) fn measure(
    db: &BenchDatabase<'_>,
    window: Duration,
    table: &mut ResultTable,
) -> Result<()> {
    let cluster = db.cluster;
    table.add("commits on one volume", measure_writes(db, window)?);
    cluster.ctl(&[
        "exec",
        "db",
        "sh",
        "-c",
        "echo 'host replication all all trust' >> $PGDATA/pg_hba.conf",
    ])?;
    db.query("SELECT pg_reload_conf()")?;
    let primary = db.part()?["node"].as_str().context("the volume has no node")?.to_owned();
    let create = format!(
        "service create --name standby --publish 5433:5432 --constraint node.hostname!={primary} \
         --mount source=standby,target={} postgres:15 sh -ec",
        DatabaseKind::Postgres.data_dir()
    );
    cluster.ctl(&Vec::from_iter(create.split_whitespace().chain([START_SCRIPT])))?;
    db.query("ALTER SYSTEM SET synchronous_standby_names = walreceiver; SELECT pg_reload_conf()")?;
    wait_until("the standby's synchronization", || {
        Ok(db.query("SELECT sync_state FROM pg_stat_replication")? == ["sync"])
    })?;
    table.add("commits with a synchronous standby", measure_writes(db, window)?);

    let mut writer = db.start_writer(Duration::ZERO)?;
    sleep(Duration::from_secs(3));
    cluster.lab.kill(&primary)?;
    writer.stop();
    let started = Instant::now();
    db.timed_ctl("service rm db")?;
    cluster.ctl(&["exec", "-u", "postgres", "standby", "psql", "-c", "SELECT pg_promote()"])?;
    let elapsed = format_duration(started.elapsed());
    let standby = TestDatabase::new(&cluster.lab, DatabaseKind::Postgres, "standby", 5433);
    let (stored, rows) = (standby.rows().map_err(|error| anyhow!(error))?, writer.rows());
    let lost = rows.iter().filter(|row| !stored.contains(&row.number)).count();
    table.add(
        "failover after a power cut",
        format!("the commands take {elapsed}; {lost} of {} rows lost", rows.len()),
    );
    Ok(())
}
