//! Corrupts or deletes state files while the daemon is stopped.
//!
//! A manager with a corrupt log or snapshot must refuse to start and name the file. Its files are then restored from a
//! copy, or the manager is replaced: removed from the cluster, wiped and rejoined. A worker must start, because the
//! managers resend the state that it lost.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_lab::NodeRole;

use super::{FaultInjector, RevertAction};
use crate::error::{ChaosError, Result};

const EXIT_TIMEOUT: Duration = Duration::from_secs(6);
const MIN_UPTIME: Duration = Duration::from_secs(3);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);
const LOG_TAIL_LINES: usize = 15;
/// Worker files whose contents can be fetched from the managers again.
const WORKER_FILES: [&str; 3] = ["assignments", "endpoints", "contact"];
/// This manager is never replaced: with an empty data directory it would bootstrap a new cluster.
const BOOTSTRAP_MANAGER: &str = "manager-1";

impl FaultInjector<'_> {
    pub(super) fn corrupt_state(
        &mut self,
        node: &str,
        selector: u64,
    ) -> Result<(String, RevertAction)> {
        self.lab.kill_agent(node)?;
        match self.role(node) {
            NodeRole::Manager => self.corrupt_manager(node, selector),
            NodeRole::Worker => self.corrupt_worker(node, selector),
        }
    }

    fn corrupt_manager(&mut self, node: &str, selector: u64) -> Result<(String, RevertAction)> {
        let data = self.lab.data_path(node);
        let copy = data.with_file_name("data.copy");
        copy_dir(&data, &copy)?;
        let description = match selector % 3 {
            0 => {
                let log = data.join("raft/log");
                fs::remove_dir_all(&log)
                    .map_err(|source| ChaosError::file("removing", &log, source))?;
                "its log is deleted".to_owned()
            }
            1 => {
                let Some(file) = fullest_file(&data.join("raft/snapshots")) else {
                    return self.corrupt_log(node, &data, copy);
                };
                flip_bit(&file)?;
                format!("a byte of {} is flipped", relative_path(&data, &file))
            }
            _ => return self.corrupt_log(node, &data, copy),
        };
        self.expect_start_failure(node, description, copy, selector)
    }

    fn corrupt_log(
        &mut self,
        node: &str,
        data: &Path,
        copy: PathBuf,
    ) -> Result<(String, RevertAction)> {
        let log = data.join("raft/log");
        let Some(file) = fullest_file(&log) else {
            let source = io::Error::other("the directory has no files");
            return Err(ChaosError::file("looking for a log segment in", &log, source));
        };
        flip_bit(&file)?;
        let description = format!("a byte of {} is flipped", relative_path(data, &file));
        self.expect_start_failure(node, description, copy, 0)
    }

    fn expect_start_failure(
        &mut self,
        node: &str,
        description: String,
        copy: PathBuf,
        selector: u64,
    ) -> Result<(String, RevertAction)> {
        let exit_status = self.lab.start_agent_until_exit(node, EXIT_TIMEOUT)?;
        let tail = self.log_tail(node, LOG_TAIL_LINES);
        match exit_status {
            None => {
                self.add_violation("damage", format!("{node} runs although {description}"));
                self.lab.kill_agent(node)?;
            }
            Some(_) if !logs_corrupt_path(&tail, &self.lab.data_path(node)) => {
                self.add_violation(
                    "damage",
                    format!("{node} does not say what is damaged: {tail}"),
                );
            }
            Some(_) => {}
        }
        let replaced = node != BOOTSTRAP_MANAGER && selector % 2 == 1;
        let revert = if replaced { RevertAction::Replace } else { RevertAction::Restore(copy) };
        Ok((format!("{description}; it refuses to start"), revert))
    }

    fn corrupt_worker(&mut self, node: &str, selector: u64) -> Result<(String, RevertAction)> {
        let data = self.lab.data_path(node);
        let index = usize::try_from(selector % WORKER_FILES.len() as u64).unwrap_or(0);
        let file = data.join(WORKER_FILES[index]);
        let description = if selector.is_multiple_of(2) || !file.exists() {
            match fs::remove_file(&file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(ChaosError::file("removing", &file, error));
                }
                _ => format!("its file {} is deleted", relative_path(&data, &file)),
            }
        } else {
            flip_bit(&file)?;
            format!("a byte of its file {} is flipped", relative_path(&data, &file))
        };
        if let Some(exit_status) = self.lab.start_agent_until_exit(node, MIN_UPTIME)? {
            let tail = self.log_tail(node, LOG_TAIL_LINES);
            self.add_violation(
                "damage",
                format!("{node} does not start after {description} ({exit_status}): {tail}"),
            );
            // Remove the file so that the run can continue.
            let _ = fs::remove_file(&file);
        }
        Ok((description, RevertAction::StartAgent))
    }

    /// Recovers a manager by restoring its data directory from a copy.
    pub(super) fn restore(&mut self, node: &str, copy: &Path) -> Result<String> {
        let data = self.lab.data_path(node);
        clear_dir(&data)?;
        copy_dir(copy, &data)?;
        fs::remove_dir_all(copy).map_err(|source| ChaosError::file("removing", copy, source))?;
        self.lab.start_agent(node)?;
        Ok("its files are restored and its daemon is restarted".to_owned())
    }

    /// Recovers a manager without the copy: removes it from the cluster, wipes it and lets it rejoin.
    pub(super) fn replace(&mut self, node: &str) -> Result<String> {
        let data = self.lab.data_path(node);
        let copy = data.with_file_name("data.copy");
        fs::remove_dir_all(&copy).map_err(|source| ChaosError::file("removing", &copy, source))?;
        self.load.remove_node(node)?;
        clear_dir(&data)?;
        self.lab.start_agent(node)?;
        let start = Instant::now();
        while !self.load.voters()?.iter().any(|voter| voter == node) {
            if start.elapsed() > PROMOTION_TIMEOUT {
                let tail = self.log_tail(node, LOG_TAIL_LINES);
                let detail =
                    format!("{node} has no vote {PROMOTION_TIMEOUT:?} after it joined: {tail}");
                self.add_violation("replace", detail);
                break;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        let elapsed = start.elapsed().as_secs_f64();
        Ok(format!("it was removed and wiped, and is a voter again after {elapsed:.1} s"))
    }
}

/// Returns whether the log ends with an error that names the data directory or a file in it.
fn logs_corrupt_path(log: &str, data: &Path) -> bool {
    let errors = log.lines().rev().take(3).filter(|line| line.to_lowercase().contains("error"));
    let data = data.display().to_string();
    errors.into_iter().any(|line| line.contains(&data))
}

fn relative_path(data: &Path, file: &Path) -> String {
    file.strip_prefix(data).unwrap_or(file).display().to_string()
}

/// Returns the file in `dir` with the most data, ignoring trailing zeros.
fn fullest_file(dir: &Path) -> Option<PathBuf> {
    let files = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
    files.filter(|path| path.is_file()).max_by_key(|path| used_bytes(path))
}

/// Returns the file's length without trailing zeros, because log segments are preallocated with zeros.
fn used_bytes(path: &Path) -> usize {
    let bytes = fs::read(path).unwrap_or_default();
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |index| index + 1)
}

/// Flips one bit in the middle of the file's used bytes.
fn flip_bit(path: &Path) -> Result<()> {
    let mut bytes = fs::read(path).map_err(|source| ChaosError::file("reading", path, source))?;
    let middle = used_bytes(path) / 2;
    if let Some(byte) = bytes.get_mut(middle) {
        *byte ^= 0x10;
    }
    fs::write(path, bytes).map_err(|source| ChaosError::file("damaging", path, source))
}

/// Removes the contents of a directory, which may be a mount point.
fn clear_dir(dir: &Path) -> Result<()> {
    let entries = fs::read_dir(dir).map_err(|source| ChaosError::file("listing", dir, source))?;
    for entry in entries.flatten() {
        let path = entry.path();
        let removed =
            if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(|source| ChaosError::file("removing", &path, source))?;
    }
    Ok(())
}

/// Copies a directory with owners, modes and links. The destination may already exist.
fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to).map_err(|source| ChaosError::file("creating", to, source))?;
    let status = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(ChaosError::file("copying", from, io::Error::other(status.to_string()))),
        Err(source) => Err(ChaosError::file("copying", from, source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flip_hits_used_bytes_of_fullest_file() {
        let dir = tempfile::tempdir().unwrap();
        let (full, zeroed) = (dir.path().join("1"), dir.path().join("2"));
        fs::write(&full, [[7u8; 100].as_slice(), &[0; 1000]].concat()).unwrap();
        fs::write(&zeroed, [0u8; 5000]).unwrap();
        assert_eq!(fullest_file(dir.path()), Some(full.clone()));
        flip_bit(&full).unwrap();
        assert_eq!(fs::read(&full).unwrap()[50], 7 ^ 0x10);
    }

    #[test]
    fn start_failure_must_name_the_corrupt_path() {
        let data = Path::new("/lab/manager-1/data");
        let good = "INFO joined\nerror: /lab/manager-1/data/raft/log/1.log: its checksum is wrong";
        assert!(logs_corrupt_path(good, data));
        assert!(!logs_corrupt_path("INFO joined\nerror: damaged", data));
        assert!(!logs_corrupt_path("INFO opened /lab/manager-1/data", data));
    }

    #[test]
    fn directory_is_copied_and_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("below")).unwrap();
        fs::write(from.join("below/file"), "x").unwrap();
        copy_dir(&from, &to).unwrap();
        assert_eq!(fs::read_to_string(to.join("below/file")).unwrap(), "x");
        clear_dir(&to).unwrap();
        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    }
}
