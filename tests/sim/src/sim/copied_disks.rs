//! The ordeals in which a provider copies a worker's disk, and later restores the copy or boots another server from it.
//!
//! They run without background faults. A copy becomes the node if the original is down, and a rolled-back disk is trusted if
//! the second copy does not answer, so other faults would make a loss of data legitimate.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use cluster_worker::node::data_dir::DataDir;

use super::{SECOND, Simulation};
use crate::faults::Fault;
use crate::volumes::WorkerDataDirs;
use crate::worker::WorkerHost;

/// Time within which the managers must refuse a clone.
const REFUSAL_TIMEOUT: u64 = 60 * SECOND;

impl Simulation {
    pub(super) fn roll_back_disk(&mut self, host: usize) -> anyhow::Result<()> {
        let backup = self.snapshot_disk(host)?;
        for _ in 0..2 {
            self.inject_fault(Fault::Kill { host, down_ms: 100 });
            self.run_for(12 * SECOND)?;
        }
        self.inject_fault(Fault::PowerLoss { host, down_ms: 2_000 });
        let worker = &self.workers[host - self.managers.len()];
        fs::remove_dir_all(&worker.dir)?;
        fs::rename(backup, &worker.dir)?;
        // The files in memory are not part of a disk.
        worker.lose_power()?;
        self.second_copies.write_history.record_disk_rollback();
        self.invariants.forget_assignments(host);
        self.run_for(20 * SECOND)
    }

    pub(super) fn clone_disk(&mut self, host: usize) -> anyhow::Result<()> {
        let dir = self.snapshot_disk(host)?;
        self.run_for(3 * SECOND)?;
        // The last host is the client, and the one after it is kept for the clone.
        let number = self.managers.len() + self.workers.len() + 1;
        let mut clone =
            WorkerHost::new(number, &self.network, dir.clone(), WorkerDataDirs::default());
        clone.join_like(&self.workers[host - self.managers.len()]);
        clone.lose_power()?;
        clone.start(self.now)?;
        let deadline = self.now + REFUSAL_TIMEOUT;
        let is_refused = || DataDir::new(&dir).duplicate_marker().exists();
        while !is_refused() {
            ensure!(self.now < deadline, "the clone was not refused");
            let now = self.now;
            self.step()?;
            clone.host.run(now, self.now);
            ensure!(clone.containers().is_empty(), "the clone has created a container");
        }
        clone.host.kill();
        Ok(fs::remove_dir_all(dir)?)
    }

    /// Copies the data directory of a running worker, and returns the copy.
    fn snapshot_disk(&self, host: usize) -> anyhow::Result<PathBuf> {
        let dir = &self.workers[host - self.managers.len()].dir;
        let copy = dir.with_extension("copy");
        copy_tree(dir, &copy)?;
        Ok(copy)
    }
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for path in crate::data::sorted_entries(from) {
        let target = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_tree(&path, &target)?
        } else {
            fs::copy(&path, target).map(|_| ())?
        }
    }
    Ok(())
}
