//! Samples each daemon's resource usage from `/proc` and its data directory.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use cluster_lab::NodeStatus;

use crate::check::growth::UsageSample;

/// A time series of usage samples for each node.
#[derive(Debug, Default)]
pub struct UsageSeries {
    pub nodes: BTreeMap<String, Vec<UsageSample>>,
}

impl UsageSeries {
    /// Records one sample for a node, unless its daemon is not running.
    pub fn record(&mut self, at: Duration, node: &NodeStatus, data_dir: &Path) {
        let Some(pid) = node.pid else { return };
        let (Some(rss_bytes), Some(fds)) = (rss(pid), fds(pid)) else { return };
        let disk_bytes = disk_usage(data_dir);
        let sample = UsageSample { at, pid, rss_bytes, fds, disk_bytes };
        self.nodes.entry(node.name.clone()).or_default().push(sample);
    }
}

fn rss(pid: i32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.split_ascii_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn fds(pid: i32) -> Option<u64> {
    Some(fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64)
}

/// Returns the disk usage of a directory on its own file system. Mounts below it, such as container roots, are skipped,
/// and so are files that disappear during the scan.
fn disk_usage(root: &Path) -> u64 {
    let Ok(device) = fs::symlink_metadata(root).map(|meta| meta.dev()) else { return 0 };
    let mut pending = vec![root.to_owned()];
    let mut bytes = 0;
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(meta) = fs::symlink_metadata(entry.path()) else { continue };
            if meta.dev() != device {
                continue;
            }
            bytes += meta.blocks() * 512;
            if meta.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_and_directory_usage_are_measured() {
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(rss(pid).unwrap() > 1 << 20);
        assert!(fds(pid).unwrap() > 2);
        let dir = tempfile::tempdir().unwrap();
        let empty = disk_usage(dir.path());
        fs::create_dir(dir.path().join("below")).unwrap();
        fs::write(dir.path().join("below/file"), vec![1; 1 << 20]).unwrap();
        assert!(disk_usage(dir.path()) >= empty + (1 << 20));
    }
}
