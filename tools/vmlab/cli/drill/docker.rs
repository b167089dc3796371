//! Tests the Docker CLI in a task that has a Docker socket with the scope `view`.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::cluster::HOST_TOOLS_OPTIONS;
use super::{DrillContext, print_progress};

const SERVICE: &str = "viewer";
/// The path of the Docker CLI in the lab's VM image.
const DOCKER_CLI: &str = "/usr/lib/vm-lab/docker";

pub(super) fn run(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    drill.create_service(SERVICE, &format!("{HOST_TOOLS_OPTIONS} --docker-api view"))?;
    for command in ["service ls", &format!("service ps {SERVICE}"), "ps"] {
        let table = drill.exec(SERVICE, &format!("{DOCKER_CLI} {command}"))?;
        ensure!(table.contains(SERVICE), "`docker {command}` does not list {SERVICE}:\n{table}");
    }
    print_progress(started, "Docker lists the service, its task and its container");

    let refusal =
        drill.exec(SERVICE, &format!("! {DOCKER_CLI} service scale --detach {SERVICE}=2 2>&1"))?;
    ensure!(
        refusal.contains("scope manage"),
        "the refusal does not name the necessary scope: {refusal}"
    );
    let tasks = drill.ctl_list(&format!("service ps {SERVICE}"))?;
    ensure!(tasks.len() == 1, "the service was scaled: {tasks:?}");
    print_progress(started, &format!("scaling is refused: {refusal}"));
    Ok(())
}
