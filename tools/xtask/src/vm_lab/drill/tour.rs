//! The tour of the README: a Compose file with a route, opened by its name over HTTPS.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::cluster::parse_replica;

use super::super::client::{Client, Entry, HOST};
use super::super::form;
use super::{Drill, report};

pub(super) fn run(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    let file = drill.lab.run_folder().join("compose.yaml");
    let compose = format!(
        "services:\n  web:\n    image: web:1\n    x-routes: [{HOST}]\n    deploy: {{replicas: 2}}\n"
    );
    fs::write(&file, compose).with_context(|| format!("writing {}", file.display()))?;
    let (wait, file) = (drill.wait_options(), file.to_string_lossy());
    let deploy = ["stack", "deploy", "shop", "--compose-file", &file];
    form::ctl_output(drill.lab, &deploy.into_iter().chain(wait.split(' ')).collect::<Vec<_>>())?;
    report(begin, "the stack runs");

    let mut tasks = BTreeSet::new();
    drill.retry("answers from both replicas", || {
        for worker in drill.workers() {
            let body = Client::new(drill.lab, &worker, Entry::Route)?.get("/")?;
            tasks.insert(parse_replica(&body).with_context(|| format!("reading {body:?}"))?.task);
        }
        ensure!(tasks.len() == 2, "the answers came from {tasks:?}");
        Ok(())
    })?;
    report(begin, "every worker serves the route over HTTPS, and both replicas answer");
    Ok(())
}
