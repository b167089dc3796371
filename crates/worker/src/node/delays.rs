//! Records how the host delays this worker, for its pause allowance and for the managers' warnings.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster_daemon::delays::{DelayLog, RECENT, StealMeter};
use cluster_daemon::fs_util::SYNC_TIMES;
use cluster_daemon::lock;
use cluster_pb::control::v1::HostDelays;

/// A heartbeat that is sent later than this shows a pause.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// Heartbeats repeat a gap for this long, because the first ones may go to a session that the pause has ended.
const GAP_REPORT_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub struct WorkerDelays(Mutex<Measurements>);

#[derive(Debug, Default)]
struct Measurements {
    pauses: DelayLog,
    steal: StealMeter,
    steal_percent: u32,
}

impl WorkerDelays {
    /// Records a pause if a heartbeat that was due at this time is late.
    pub fn check_heartbeat(&self, due_at: tokio::time::Instant) {
        let pause = due_at.elapsed();
        if pause > MIN_PAUSE {
            lock(&self.0).pauses.record(Instant::now(), pause);
        }
    }

    /// Returns the longest gap between heartbeats that a pause has caused recently, or 0.
    pub fn recent_gap_ms(&self, heartbeat_interval: Duration) -> u64 {
        let pause = lock(&self.0).pauses.longest_within(Instant::now(), GAP_REPORT_TIME);
        if pause.is_zero() { 0 } else { millis(pause + heartbeat_interval) }
    }

    pub fn recent_pause(&self) -> Duration {
        lock(&self.0).pauses.longest_within(Instant::now(), RECENT)
    }

    pub fn sample_steal(&self) {
        let measurements = &mut *lock(&self.0);
        measurements.steal_percent = measurements.steal.sample();
    }

    pub fn report(&self, data_dir: &Path) -> HostDelays {
        let measurements = lock(&self.0);
        let (pauses, longest_pause) = measurements.pauses.pauses(Instant::now());
        let slow_sync = SYNC_TIMES.slowest_if_slow();
        HostDelays {
            slow_fsync_ms: slow_sync.map_or(0, millis),
            data_directory: slow_sync.map(|_| data_dir.display().to_string()).unwrap_or_default(),
            pauses,
            longest_pause_ms: millis(longest_pause),
            steal_percent: measurements.steal_percent,
            elections: 0,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
