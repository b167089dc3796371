//! Tests the manual's tour: deploys a Compose file with a route, and requests its host name over HTTPS.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::cluster::parse_replica;

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST};
use super::super::provision;
use super::{DrillContext, print_progress};

pub(super) fn run(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    let file = drill.lab.run_dir().join("compose.yaml");
    let compose = format!(
        "services:\n  web:\n    image: web:1\n    x-routes: [{ROUTE_HOST}]\n    deploy: {{replicas: 2}}\n"
    );
    fs::write(&file, compose).with_context(|| format!("writing {}", file.display()))?;
    let (wait, file) = (drill.wait_options(), file.to_string_lossy());
    let deploy = ["stack", "deploy", "shop", "--compose-file", &file];
    provision::ctl_output(
        drill.lab,
        &deploy.into_iter().chain(wait.split(' ')).collect::<Vec<_>>(),
    )?;
    print_progress(started, "the stack runs");

    let mut tasks = BTreeSet::new();
    drill.retry("responses from both replicas", || {
        for worker in drill.workers() {
            let body = HttpClient::new(drill.lab, &worker, EntryPoint::Route)?.get("/")?;
            tasks.insert(parse_replica(&body).with_context(|| format!("reading {body:?}"))?.task);
        }
        ensure!(tasks.len() == 2, "the responses came from {tasks:?}");
        Ok(())
    })?;
    print_progress(started, "every worker serves the route over HTTPS, and both replicas answer");
    Ok(())
}
