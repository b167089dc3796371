//! `cargo xtask bench measure`: what measuring costs a worker. It needs the real machine of the worker's tests, so it
//! is one of them.

use anyhow::Result;

use crate::{cargo, setup};

pub(super) fn run() -> Result<()> {
    setup::ensure(&[setup::LAB, setup::BASIC])?;
    let mut command = cargo::cargo(["test", "--release", "--quiet"]);
    command.args(["--package", "cluster-worker", "--test", "it"]);
    command.args(["--", "--ignored", "--nocapture", "measure::cost"]);
    cargo::run(&mut command)
}
