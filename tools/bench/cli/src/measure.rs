//! `cargo xtask bench measure`: the cost of collecting container metrics on a worker. The benchmark needs the real-host
//! fixture of the worker's tests, so it is implemented as one of these tests.

use anyhow::Result;
use xtask::{cargo, setup};

pub(super) fn run() -> Result<()> {
    setup::ensure_root_and_tools(&[setup::LAB, setup::BASIC])?;
    let mut command = cargo::cargo(["test", "--release", "--quiet"]);
    command.args(["--package", "cluster-worker", "--test", "it"]);
    command.args(["--", "--ignored", "--nocapture", "measure::cost"]);
    cargo::run(&mut command)
}
