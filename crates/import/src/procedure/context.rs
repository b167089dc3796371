//! The context that a migration (`import docker --go`) and its rollback (`--back`) share: the Docker and cluster
//! clients, the application's directory, and its persisted phase.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use serde_json::Value;

use super::frontend::MigrationFrontend;
use crate::engine::DockerClient;
use crate::migration::json_str;
use crate::migration::progress::{
    CopiedObjects, MigrationPhase, MigrationProgress, StateFile as _,
};

/// Polling starts with a short interval, because the wait may add to the application's downtime.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The flags of `import docker`. The command's help describes them.
pub struct MigrationOptions {
    /// True for `--go`, false for `--back`.
    pub go: bool,
    pub keep_old_data: bool,
    pub overwrite_changes: bool,
    /// Pairs of a volume name and the node to copy its data from.
    pub data_from: Vec<(String, String)>,
    pub use_existing: Vec<String>,
    pub wait_timeout: Duration,
    pub dir: PathBuf,
    pub host: Option<String>,
}

/// The state of one run of `--go` or `--back`.
pub struct MigrationContext<'a> {
    /// The application's name.
    pub name: &'a str,
    pub options: &'a MigrationOptions,
    /// The absolute path of the application's directory.
    pub app_dir: PathBuf,
    pub docker: DockerClient,
    /// Docker's response to `GET /info`.
    pub info: Value,
    pub client: Client,
    pub cluster_id: String,
    pub frontend: &'a mut dyn MigrationFrontend,
}

impl MigrationContext<'_> {
    /// Fails if the migration in `progress` was started with another cluster or another Docker.
    pub fn ensure_same_endpoints(&self, progress: &MigrationProgress) -> Result<(), Error> {
        let (mismatched, hint) = if progress.cluster_id != self.cluster_id {
            ("cluster", "choose its context with --context")
        } else if progress.docker_id != self.docker_id(progress.kind) {
            ("Docker", "run this where the move began, or name that Docker with --host")
        } else {
            return Ok(());
        };
        let message =
            format!("the move in {} was begun with another {mismatched}", self.app_dir.display());
        Err(Error::refused(message).hint(hint))
    }

    /// Returns the ID of the Docker installation. For a Swarm application this is the Swarm's ID, so that any Swarm
    /// manager can resume a migration. Otherwise it is the daemon's ID.
    pub fn docker_id(&self, kind: crate::ApplicationKind) -> &str {
        json_str(if kind.is_swarm() {
            &self.info["Swarm"]["Cluster"]["ID"]
        } else {
            &self.info["ID"]
        })
    }

    pub fn print_progress(&mut self, line: impl AsRef<str>) {
        self.frontend.progress(line.as_ref());
    }

    /// Returns the current command line with `flag` as its action, for use in hints.
    pub fn command_with_flag(&self, flag: &str) -> String {
        let mut args = vec!["clusterctl", "import", "docker", self.name, flag];
        let dir = self.options.dir.to_string_lossy();
        if dir != "import" {
            args.extend(["--dir", &dir]);
        }
        args.extend(self.options.host.iter().flat_map(|host| ["--host", host]));
        shell_join(args)
    }

    pub fn enter_phase(
        &self,
        progress: &mut MigrationProgress,
        phase: MigrationPhase,
    ) -> Result<(), Error> {
        progress.phase = phase;
        progress.write(&self.app_dir)
    }

    pub fn read_copied_objects(&self) -> Result<CopiedObjects, Error> {
        CopiedObjects::read(&self.app_dir).map(Option::unwrap_or_default)
    }

    pub fn wait_timeout(&self) -> Duration {
        self.options.wait_timeout
    }
}

/// Joins arguments into a command line with shell quoting.
pub fn shell_join<'a>(args: impl IntoIterator<Item = &'a str>) -> String {
    let quoted = |word: &str| shlex::try_quote(word).map_or(word.to_owned(), String::from);
    args.into_iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Paces a polling loop, and fails it after a timeout.
pub struct BoundedPoller {
    started: Instant,
    timeout: Duration,
}

impl BoundedPoller {
    pub fn new(timeout: Duration) -> Self {
        Self { started: Instant::now(), timeout }
    }

    /// Sleeps until the next poll, or fails if the timeout has expired. `describe_pending` provides the error message.
    pub async fn sleep_or_time_out(
        &self,
        describe_pending: impl FnOnce() -> String,
    ) -> Result<(), Error> {
        let waited = self.started.elapsed();
        if waited >= self.timeout {
            let message = format!("{}, after {} s", describe_pending(), waited.as_secs());
            return Err(Error::timed_out(message).hint("--wait-timeout allows more time"));
        }
        tokio::time::sleep((waited / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
        Ok(())
    }
}

/// Formats the time since `started` for progress messages.
pub fn format_elapsed(started: Instant) -> String {
    format!("{:.1} s", started.elapsed().as_secs_f64())
}
