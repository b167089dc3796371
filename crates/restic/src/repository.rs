//! A repository: making it, listing it, forgetting and checking what is in it.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::OnceCell;

use crate::error::Error;
use crate::program::Call;
use crate::snapshot::{self, ROUTINE, Snapshot};
use crate::target::Target;

/// Without progress.
const PATIENCE: Duration = Duration::from_secs(600);
/// Others hold locks for a moment too, and for several seconds to add a password.
const LOCKED_PAUSES: [Duration; 3] =
    [Duration::ZERO, Duration::from_secs(3), Duration::from_secs(10)];

#[derive(Clone)]
pub struct Repository {
    pub(crate) target: Target,
    pub(crate) password: String,
    pub(crate) program: PathBuf,
    /// Added to errors if restic is too old. It still runs, because it works with the repositories that it created.
    pub(crate) version_hint: OnceCell<Option<String>>,
    pub(crate) folder: Option<PathBuf>,
    pub(crate) steps_back: bool,
    pub(crate) limit_kib: Option<u32>,
    pub(crate) patience: Duration,
}

/// How many snapshots stay: the last ones, and the last one of so many hours, days and so on. All 0: every one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Keep {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

impl Repository {
    pub fn new(target: Target, password: &str) -> Self {
        let (password, program) = (password.to_owned(), "restic".into());
        Self {
            target,
            password,
            program,
            version_hint: OnceCell::new(),
            folder: None,
            steps_back: false,
            limit_kib: None,
            patience: PATIENCE,
        }
    }

    /// For restic's cache and temporary files, which are encrypted. Without one it has no cache.
    pub fn working_in(self, folder: PathBuf) -> Self {
        Self { folder: Some(folder), ..self }
    }

    /// With low priority.
    pub fn stepping_back(self) -> Self {
        Self { steps_back: true, ..self }
    }

    /// Limits uploads and downloads with low priority to this many KiB per second each. A service waits for the others.
    pub fn with_bandwidth_limit(self, limit_kib: Option<u32>) -> Self {
        Self { limit_kib, ..self }
    }

    /// Instead of the `restic` in `PATH`.
    pub fn with_program(self, program: PathBuf) -> Self {
        Self { program, version_hint: OnceCell::new(), ..self }
    }

    /// How long restic may make no progress.
    pub fn with_patience(self, patience: Duration) -> Self {
        Self { patience, ..self }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Of every host, the oldest first. Writes nothing, and fails soon where the target is away.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        let call = Call { is_first: true, ..Call::of(&["snapshots", "--json", "--no-lock"]) };
        snapshot::parse(&self.run(&call).await?)
    }

    /// Makes the repository unless it is there, and lists it.
    pub async fn open(&self) -> Result<Vec<Snapshot>, Error> {
        match self.snapshots().await {
            Err(Error::Missing { .. }) => {}
            listed => return listed,
        }
        // restic itself refuses to replace one.
        self.run(&Call::of(&["init"])).await.map(|_| Vec::new())
    }

    /// Forgets the routine snapshots of this host that `keep` does not keep. Their data stays until [`Self::prune`].
    /// Returns whether there were any.
    pub async fn forget(&self, host: &str, keep: Keep) -> Result<bool, Error> {
        let Keep { last, hourly, daily, weekly, monthly, yearly } = keep;
        let units = ["last", "hourly", "daily", "weekly", "monthly", "yearly"];
        let counts = units.into_iter().zip([last, hourly, daily, weekly, monthly, yearly]);
        let given = counts.filter(|(_, count)| *count > 0);
        let mut args: Vec<_> =
            given.map(|(unit, count)| format!("--keep-{unit}={count}")).collect();
        if args.is_empty() {
            return Ok(false);
        }
        args.push(format!("--host={host}"));
        // By default each path would keep as many of its own.
        let call = Call::of(&["forget", "--group-by=host", "--tag", ROUTINE]).and(&args);
        let output = self.run_locked(&call).await?;
        Ok(output.lines().any(|line| line.starts_with("remove ")))
    }

    /// Forgets these, whatever they are.
    pub async fn remove(&self, ids: &[String]) -> Result<(), Error> {
        self.run_locked(&Call::of(&["forget", "--"]).and(ids)).await.map(drop)
    }

    /// Frees the room of what no snapshot needs, and that of caches which were not used for a month.
    pub async fn prune(&self) -> Result<(), Error> {
        self.run_locked(&Call::of(&["prune", "--quiet", "--cleanup-cache"])).await.map(drop)
    }

    /// Prunes a full target: deletes the packs that are entirely unused, and rewrites none, which would need space.
    pub async fn prune_without_repacking(&self) -> Result<(), Error> {
        self.run_locked(&Call::of(&["prune", "--quiet", "--max-repack-size=0"])).await.map(drop)
    }

    /// Checks the structure, and reads one of `of` parts of the data, counted from 1.
    pub async fn check(&self, subset: u32, of: u32) -> Result<(), Error> {
        let subset = format!("--read-data-subset={subset}/{of}");
        self.run_locked(&Call::of(&["check", "--quiet", &subset])).await.map(drop)
    }

    /// Runs what needs a lock. Locks of others go only by restic's own rule: their process has ended on this machine,
    /// or they were not renewed for 30 minutes.
    pub(crate) async fn run_locked(&self, call: &Call<'_>) -> Result<String, Error> {
        self.despite_stale_locks(|| self.run(call)).await
    }

    pub(crate) async fn despite_stale_locks<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        for pause in LOCKED_PAUSES {
            match attempt().await {
                Err(Error::Locked { .. }) => tokio::time::sleep(pause).await,
                ended => return ended,
            }
            self.unlock().await?;
        }
        attempt().await
    }
}
