//! Measures how soon a branch answers, and its effect on the database whose data it copies.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xtask::cluster::http_get_host;

use super::super::report::{format_duration, median_f64};
use super::super::scenarios::wait_until;
use super::database::BenchDatabase;
use super::steps::{ResultTable, measure_writes, measure_writes_during, start_backup_target};

const BRANCHES: usize = 20;
const COMPOSE: &str = r#"
x-branches:
  domain: preview.internal
  route: tls=off
  max: 20
  data: {data: {mask: "psql -U postgres -c \"UPDATE ballast SET body = '' WHERE ctid < '(1000,0)'\""}}
services:
  web: {image: "web:1", x-routes: ["${HOST:-shop}.internal,port=80,tls=off"]}
volumes:
  data: {external: true, name: db}
"#;
const SHORT_SLEEP: &str = "services: {web: {x-scaling: {replicas: '0..1', sleep-after: 10s}}}";
const WITH_DATA: &str = r#"
services:
  web: {depends_on: {db: {condition: service_healthy}}}
  db:
    image: postgres:15
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, --host=127.0.0.1], interval: 10s, start_period: 5m}
"#;

pub(super) fn measure(
    db: &BenchDatabase<'_>,
    window: Duration,
    table: &mut ResultTable,
) -> Result<()> {
    let (lab, dir) = (&db.cluster.lab, db.cluster.lab.dir());
    lab.load_image(&xtask::image::build()?)?;
    let deploy = |name: &str, file: &str, flags: &str| {
        fs::write(dir.join("compose.yaml"), file)?;
        db.timed_ctl(&format!("stack deploy {name} -c {}/compose.yaml{flags}", dir.display()))
    };
    deploy("shop", COMPOSE, "")?;
    let services = &COMPOSE[COMPOSE.find("services:").context("no services")?..];

    fs::write(dir.join("compose.branch.yaml"), SHORT_SLEEP)?;
    let (mut ordinary, mut branches) = (Vec::new(), Vec::new());
    for run in 0..BRANCHES {
        let file = services.replace("${HOST:-shop}", &format!("plain{run}"));
        ordinary.push(time_to_answer(db, &format!("plain{run}.internal"), || {
            deploy(&format!("plain{run}"), &file, " --detach")
        })?);
        db.timed_ctl(&format!("stack rm plain{run}"))?;
        let flags = format!(" --branch pr-{run} --detach");
        branches.push(time_to_answer(db, &format!("pr-{run}-shop.preview.internal"), || {
            deploy("shop", COMPOSE, &flags)
        })?);
    }
    for (row, samples) in
        [("an ordinary stack answers", ordinary), ("a branch without data answers", branches)]
    {
        let median = median_f64(samples.iter().map(Duration::as_secs_f64));
        table.add(row, format_duration(Duration::from_secs_f64(median)));
    }
    std::thread::sleep(Duration::from_secs(30));
    let mut running = 0;
    for run in 0..BRANCHES {
        let states = db.cluster.ctl(&[
            "service",
            "ps",
            "--format={{.CurrentState}}",
            &format!("shop-pr-{run}_web"),
        ])?;
        running += states.lines().filter(|state| !state.starts_with("Shutdown")).count();
        db.timed_ctl(&format!("stack rm shop --branch pr-{run}"))?;
    }
    table.add("containers of twenty idle branches", running.to_string());

    table.add("production's commits before", measure_writes(db, window)?);
    let _sftp = start_backup_target(db)?;
    db.timed_ctl("volume backup db")?;
    fs::write(dir.join("compose.branch.yaml"), WITH_DATA)?;
    let mut elapsed = Duration::ZERO;
    let writes = measure_writes_during(db, || {
        elapsed = time_to_answer(db, "data-shop.preview.internal", || {
            deploy("shop", COMPOSE, " --branch data --detach")
        })?;
        Ok(())
    })?;
    table.add("a branch with masked data answers", format_duration(elapsed));
    table.add("production's commits meanwhile", writes);
    table.add("production's commits afterwards", measure_writes(db, window)?);
    Ok(())
}

fn time_to_answer(
    db: &BenchDatabase<'_>,
    host: &str,
    deploy: impl FnOnce() -> Result<Duration>,
) -> Result<Duration> {
    let worker = SocketAddr::new(db.cluster.workers()?[0].1, 80);
    let started = Instant::now();
    deploy()?;
    wait_until("the site's answer", || {
        let host = host.to_owned();
        let get = move || http_get_host(worker, &host, Duration::from_secs(60)).is_ok();
        Ok(db.cluster.lab.in_netns("client", get)?)
    })?;
    Ok(started.elapsed())
}
