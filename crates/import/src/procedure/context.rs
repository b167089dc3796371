//! What `--go` and `--back` share: both sides, the application's folder, and the phase that is noted there.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use serde_json::Value;

use super::frontend::Frontend;
use crate::engine::Engine;
use crate::moving::progress::{Copies, Phase, Progress, Stored as _};
use crate::moving::text;

/// The first pause between two looks is short, since the application may be away meanwhile.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The flags of `import docker`, whose help describes them.
pub struct Options {
    /// True for `--go`, false for `--back`.
    pub go: bool,
    pub keep_old_data: bool,
    pub overwrite_changes: bool,
    /// Pairs of a volume and a node.
    pub data_from: Vec<(String, String)>,
    pub use_existing: Vec<String>,
    pub wait_timeout: Duration,
    pub dir: PathBuf,
    pub host: Option<String>,
}

/// A run of `--go` or `--back`.
pub struct Move<'a> {
    pub name: &'a str,
    pub options: &'a Options,
    /// The application's own, as an absolute path.
    pub folder: PathBuf,
    pub docker: Engine,
    /// Docker's `GET /info`.
    pub info: Value,
    pub client: Client,
    pub cluster_id: String,
    pub frontend: &'a mut dyn Frontend,
}

impl Move<'_> {
    pub fn refuse_other_sides(&self, progress: &Progress) -> Result<(), Error> {
        let (side, hint) = if progress.cluster != self.cluster_id {
            ("cluster", "choose its context with --context")
        } else if progress.docker != self.docker_id(progress.kind) {
            ("Docker", "run this where the move began, or name that Docker with --host")
        } else {
            return Ok(());
        };
        let message =
            format!("the move in {} was begun with another {side}", self.folder.display());
        Err(Error::refused(message).hint(hint))
    }

    /// Any manager speaks for a Swarm.
    pub fn docker_id(&self, kind: crate::Kind) -> &str {
        text(if kind.is_of_swarm() {
            &self.info["Swarm"]["Cluster"]["ID"]
        } else {
            &self.info["ID"]
        })
    }

    pub fn say(&mut self, line: impl AsRef<str>) {
        self.frontend.progress(line.as_ref());
    }

    /// This command with another flag, for the user to type.
    pub fn command(&self, flag: &str) -> String {
        let mut words = vec!["clusterctl", "import", "docker", self.name, flag];
        let dir = self.options.dir.to_string_lossy();
        if dir != "import" {
            words.extend(["--dir", &dir]);
        }
        words.extend(self.options.host.iter().flat_map(|host| ["--host", host]));
        line(words)
    }

    pub fn enter(&self, progress: &mut Progress, phase: Phase) -> Result<(), Error> {
        progress.phase = phase;
        progress.write(&self.folder)
    }

    pub fn copies(&self) -> Result<Copies, Error> {
        Copies::read(&self.folder).map(Option::unwrap_or_default)
    }

    pub fn patience(&self) -> Duration {
        self.options.wait_timeout
    }
}

/// As a shell takes it.
pub fn line<'a>(words: impl IntoIterator<Item = &'a str>) -> String {
    let quoted = |word: &str| shlex::try_quote(word).map_or(word.to_owned(), String::from);
    words.into_iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// A wait that is bounded in time.
pub struct Wait {
    begun: Instant,
    bound: Duration,
}

impl Wait {
    pub fn at_most(bound: Duration) -> Self {
        Self { begun: Instant::now(), bound }
    }

    /// Pauses before the next look. `state` says what is not over yet.
    pub async fn more(&self, state: impl FnOnce() -> String) -> Result<(), Error> {
        let waited = self.begun.elapsed();
        if waited >= self.bound {
            let message = format!("{}, after {} s", state(), waited.as_secs());
            return Err(Error::timed_out(message).hint("--wait-timeout allows more time"));
        }
        tokio::time::sleep((waited / 20).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        Ok(())
    }
}

/// How long a step took, for the user.
pub fn since(begun: Instant) -> String {
    format!("{:.1} s", begun.elapsed().as_secs_f64())
}
