//! Large downloads and long connections through every worker.

use std::io::{BufRead as _, BufReader};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use super::super::client::{Client, Entry, HOST};
use super::super::form;
use super::{Drill, all_ok, report, web};

const DOWNLOAD_BYTES: usize = 100_000_000;
/// The web app sends one event each second.
const EVENTS: usize = 60;
const PORT: u16 = 83;

pub(super) fn replicas(drill: &Drill<'_>) -> Result<()> {
    web::create(drill)?;
    transfer(drill, &[Entry::Port(80)])
}

/// With a single replica, all workers but one must relay each connection.
pub(super) fn relayed(drill: &Drill<'_>) -> Result<()> {
    drill.create("single", &format!("--publish {PORT}:80 --route {HOST}"))?;
    println!("    the only replica runs on {}", drill.task_field("single", "node")?);
    transfer(drill, &[Entry::Port(PORT), Entry::Route])
}

/// The long connections stay open while the downloads run.
fn transfer(drill: &Drill<'_>, entries: &[Entry]) -> Result<()> {
    let mut clients = Vec::new();
    for worker in drill.workers() {
        for &entry in entries {
            clients.push(drill.retry("a first answer", || {
                let client = Client::new(drill.lab, &worker, entry)?;
                client.get("/").map(|_| client)
            })?);
        }
    }
    let begin = Instant::now();
    let jobs: [fn(&Client<'_>) -> Result<&'static str>; 2] = [hold, download];
    let pairs: Vec<_> = clients.iter().flat_map(|client| jobs.map(|job| (client, job))).collect();
    all_ok(form::parallel(&pairs, |(client, job)| {
        report(begin, &format!("{client}: {}", job(client)?));
        Ok(())
    }))
}

fn hold(client: &Client<'_>) -> Result<&'static str> {
    let events = client.stream(&format!("/events?count={EVENTS}&ms=1000"), |body| {
        let lines = BufReader::new(body).lines().collect::<Result<Vec<_>, _>>()?;
        Ok(lines.iter().filter(|line| line.starts_with("data: ")).count())
    });
    let events = events.context("a long connection broke")?;
    ensure!(events == EVENTS, "{client}: the connection ended after {events} of {EVENTS} events");
    Ok("a connection stayed open for a minute")
}

fn download(client: &Client<'_>) -> Result<&'static str> {
    let body = client.stream(&format!("/bytes?count={DOWNLOAD_BYTES}"), |body| {
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes).map(|_| bytes)
    });
    let body = body.context("a download broke")?;
    ensure!(body.len() == DOWNLOAD_BYTES, "{client}: the download has {} bytes", body.len());
    ensure!(body == vec![b'#'; DOWNLOAD_BYTES], "{client}: the download has wrong bytes");
    Ok("100 MB arrived intact")
}
