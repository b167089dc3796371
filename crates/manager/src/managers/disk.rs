//! Measures the file system of this manager's data directory. A manager stops when it cannot write its log.

use std::path::PathBuf;
use std::time::Duration;

use cluster_pb::control::v1::DiskSpace;

use crate::context::Context;

const PERIOD: Duration = Duration::from_secs(10);

pub async fn run(context: Context, data_dir: PathBuf) {
    loop {
        let path = data_dir.clone();
        let space = cluster_daemon::blocking(move || rustix::fs::statvfs(path)).await;
        context.wellbeing.disk_measured(space.ok().and_then(Result::ok).map(|it| DiskSpace {
            free_bytes: it.f_bavail.saturating_mul(it.f_frsize),
            size_bytes: it.f_blocks.saturating_mul(it.f_frsize),
        }));
        tokio::time::sleep(PERIOD).await;
    }
}
