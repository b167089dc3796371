//! Measures the free space for this manager's data directory, so that users are warned before the disk is full. A
//! manager stops when it cannot write its log. The same loop samples the host's CPU steal.

use std::path::PathBuf;
use std::time::Duration;

use cluster_daemon::delays::StealMeter;
use cluster_pb::control::v1::DiskSpace;

use crate::context::ManagerContext;

const MEASURE_INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(context: ManagerContext, data_dir: PathBuf) {
    let mut steal = StealMeter::default();
    loop {
        context.health.record_host(data_dir.display().to_string(), steal.sample());
        let path = data_dir.clone();
        let space = cluster_daemon::run_blocking(move || rustix::fs::statvfs(path)).await;
        context.health.record_disk_space(space.ok().and_then(Result::ok).map(|stat| {
            DiskSpace {
                free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
                // Like `df`, this counts the blocks that are reserved for root as neither used nor free.
                size_bytes: (stat.f_blocks.saturating_sub(stat.f_bfree) + stat.f_bavail)
                    .saturating_mul(stat.f_frsize),
            }
        }));
        tokio::time::sleep(MEASURE_INTERVAL).await;
    }
}
