//! Retains the logs of removed containers until each target has received them. Each target has its own hard links to
//! the log files, in `ended/<task>/` under its directory. All functions block.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use cluster_model::TaskId;
use cluster_runtime::bookmark::link_log;

use super::source::SourceLabels;
use crate::node::data_dir::DataDir;

/// Maximum size of the retained logs of one target. Beyond this limit or `TASKS_MAX`, the oldest logs are deleted and
/// their lines count as lost.
pub const BYTES_MAX: u64 = 64 << 20;
pub const TASKS_MAX: usize = 500;
const SOURCE_FILE: &str = "source.json";

pub fn root_dir(target_dir: &Path) -> PathBuf {
    target_dir.join("ended")
}

/// Retains a task's log for all targets, even if their filter excludes the task: the filters are unknown until the
/// worker has connected to a manager.
pub fn retain_log(data: &DataDir, task: TaskId, source: Option<&SourceLabels>) -> io::Result<()> {
    let container_dir = data.containers_dir().join(task.to_string());
    for target_dir in fs::read_dir(data.log_targets_dir()).into_iter().flatten().flatten() {
        let root = root_dir(&target_dir.path());
        let (log_dir, temp_dir) = (root.join(task.to_string()), root.join(format!("{task}.tmp")));
        // A running sender enforces `TASKS_MAX`. This limit of twice as many logs bounds the directory while no sender
        // runs.
        let has_capacity = fs::read_dir(&root).is_ok_and(|entries| entries.count() < 2 * TASKS_MAX);
        if !has_capacity || log_dir.exists() || !container_dir.exists() {
            continue;
        }
        let _ = fs::remove_dir_all(&temp_dir);
        fs::create_dir(&temp_dir)?;
        let result = link_log(&container_dir, &temp_dir)
            .and_then(|()| fs::write(temp_dir.join(SOURCE_FILE), serde_json::to_vec(&source)?))
            .and_then(|()| fs::rename(&temp_dir, &log_dir));
        result.inspect_err(|_| drop(fs::remove_dir_all(&temp_dir)))?;
    }
    Ok(())
}

/// Returns the IDs of the tasks whose logs are retained for a target.
pub fn task_ids(target_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(root_dir(target_dir)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.parse::<TaskId>().is_ok()).collect()
}

/// Returns the labels of a retained log, or `None` if the task was no longer assigned or must not be forwarded.
pub fn load_source(target_dir: &Path, task: &str) -> Option<SourceLabels> {
    serde_json::from_slice(&fs::read(root_dir(target_dir).join(task).join(SOURCE_FILE)).ok()?)
        .ok()?
}
