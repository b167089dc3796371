//! Docker's command line in a task that has a Docker socket with the scope `view`.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::cluster::TOOLS;
use super::{Drill, report};

const SERVICE: &str = "viewer";
/// The lab's image has it there.
const DOCKER: &str = "/usr/lib/vm-lab/docker";

pub(super) fn run(drill: &Drill<'_>) -> Result<()> {
    let begin = Instant::now();
    drill.create(SERVICE, &format!("{TOOLS} --docker-api view"))?;
    for command in ["service ls", &format!("service ps {SERVICE}"), "ps"] {
        let table = drill.exec(SERVICE, &format!("{DOCKER} {command}"))?;
        ensure!(table.contains(SERVICE), "`docker {command}` does not list {SERVICE}:\n{table}");
    }
    report(begin, "Docker lists the service, its task and its container");

    let refusal =
        drill.exec(SERVICE, &format!("! {DOCKER} service scale --detach {SERVICE}=2 2>&1"))?;
    ensure!(
        refusal.contains("scope manage"),
        "the refusal does not name the necessary scope: {refusal}"
    );
    let tasks = drill.list(&format!("service ps {SERVICE}"))?;
    ensure!(tasks.len() == 1, "the service was scaled: {tasks:?}");
    report(begin, &format!("scaling is refused: {refusal}"));
    Ok(())
}
