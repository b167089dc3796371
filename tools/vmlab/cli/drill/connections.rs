//! Tests large downloads and long-lived connections through every worker.

use std::io::{BufRead as _, BufReader};
use std::sync::{Barrier, Once};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST};
use super::super::provision;
use super::{DrillContext, all_ok, print_progress, web};

const DOWNLOAD_BYTES: usize = 100_000_000;
/// Number of events on a long-lived connection. The web app sends one each second.
const EVENTS: usize = 60;
const PORT: u16 = 83;

pub(super) fn two_replicas(drill: &DrillContext<'_>) -> Result<()> {
    web::create(drill)?;
    check_transfers(drill, &[EntryPoint::Port(80)])
}

/// With a single replica, all workers but one must reach a remote task.
pub(super) fn single_replica(drill: &DrillContext<'_>) -> Result<()> {
    drill.create_service("single", &format!("--publish {PORT}:80 --route {ROUTE_HOST}"))?;
    println!("    the only replica runs on {}", drill.task_field("single", "node")?);
    check_transfers(drill, &[EntryPoint::Port(PORT), EntryPoint::Route])
}

/// Runs the downloads while the long-lived connections stay open. The downloads start last, because they keep an emulated
/// CPU so busy that a new connection can time out.
fn check_transfers(drill: &DrillContext<'_>, entries: &[EntryPoint]) -> Result<()> {
    let mut clients = Vec::new();
    for worker in drill.workers() {
        for &entry in entries {
            clients.push(drill.retry("the first response", || {
                let client = HttpClient::new(drill.lab, &worker, entry)?;
                client.get("/").map(|_| client)
            })?);
        }
    }
    let started = Instant::now();
    let jobs: [fn(&HttpClient<'_>, &Barrier) -> Result<&'static str>; 2] =
        [hold_connection, download];
    let pairs: Vec<_> = clients.iter().flat_map(|client| jobs.map(|job| (client, job))).collect();
    let all_open = Barrier::new(pairs.len());
    all_ok(provision::map_parallel(&pairs, |(client, job)| {
        print_progress(started, &format!("{client}: {}", job(client, &all_open)?));
        Ok(())
    }))
}

fn hold_connection(client: &HttpClient<'_>, all_open: &Barrier) -> Result<&'static str> {
    let has_waited = Once::new();
    let wait_for_others = || has_waited.call_once(|| _ = all_open.wait());
    let events = client.stream(&format!("/events?count={EVENTS}&ms=1000"), |body| {
        let lines = BufReader::new(body).lines().inspect(|_| wait_for_others());
        let lines = lines.collect::<Result<Vec<_>, _>>()?;
        Ok(lines.iter().filter(|line| line.starts_with("data: ")).count())
    });
    wait_for_others();
    let events = events.context("a long connection broke")?;
    ensure!(events == EVENTS, "{client}: the connection ended after {events} of {EVENTS} events");
    Ok("a connection stayed open for a minute")
}

fn download(client: &HttpClient<'_>, all_open: &Barrier) -> Result<&'static str> {
    all_open.wait();
    let body = client.stream(&format!("/bytes?count={DOWNLOAD_BYTES}"), |body| {
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes).map(|_| bytes)
    });
    let body = body.context("a download broke")?;
    ensure!(body.len() == DOWNLOAD_BYTES, "{client}: the download has {} bytes", body.len());
    ensure!(body == vec![b'#'; DOWNLOAD_BYTES], "{client}: the download has wrong bytes");
    Ok("100 MB arrived intact")
}
