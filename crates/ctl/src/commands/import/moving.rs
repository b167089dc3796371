//! What `--go` and `--back` share: both sides, the application's folder, and the phase that is noted there.
//!
//! *Guarantees.* One run at a time works with a folder. Either command can be killed at any point and repeated. The
//! application never runs on both sides at once, and its data is never copied while one of them writes it.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::values::duration::duration;
use cluster_import::engine::Engine;
use cluster_import::moving::progress::{Copies, Lock, Phase, Progress, Stored as _, failed};
use cluster_import::moving::text;
use cluster_pb::control::v1::GetClusterRequest;
use serde_json::Value;

use super::{Args, back, go};
use crate::invocation::Invocation;
use crate::signals::Signals;

/// The first pause between two looks is short, since the application may be away meanwhile.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// With --go: the machine whose data a volume gets, if several have some; `none`: nothing is copied
    #[arg(long, value_name = "VOLUME=NODE", requires = "go", conflicts_with = "back", value_parser = choice)]
    pub data_from: Vec<(String, String)>,

    /// With --go: use the secret, config or volume of this name that the cluster has, instead of Docker's
    #[arg(long, value_name = "NAME", requires = "go", conflicts_with = "back")]
    pub use_existing: Vec<String>,

    /// With --go or --back: give up when a task makes no progress for this long
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    pub wait_timeout: Duration,
}

fn choice(text: &str) -> Result<(String, String), String> {
    let parted =
        text.split_once('=').filter(|(volume, node)| !volume.is_empty() && !node.is_empty());
    let (volume, node) = parted.ok_or("write VOLUME=NODE, such as shop_data=worker-1")?;
    Ok((volume.to_owned(), node.to_owned()))
}

/// A run of `--go` or `--back`.
pub struct Move<'a> {
    pub name: &'a str,
    pub args: &'a Args,
    /// The application's own, as an absolute path.
    pub folder: PathBuf,
    pub docker: Engine,
    /// Docker's `GET /info`.
    pub info: Value,
    pub client: Client,
    pub cluster_id: String,
    pub invocation: &'a mut Invocation,
}

pub async fn run(name: &str, args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    if name.contains('/') || name.starts_with('.') || name.is_empty() {
        return Err(Error::usage(format!("`{name}` is no name of an application"))
            .hint("`clusterctl import docker` lists them"));
    }
    let docker = Engine::open(args.host()?, invocation.global.timeout).await?;
    let info = docker.get("/info").await?;
    let mut client = invocation.client()?;
    let cluster_id = client.get_cluster(GetClusterRequest::default()).await?.id;
    let folder = args.dir.join(name);
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    let folder = made.and_then(|()| folder.canonicalize()).map_err(failed("making", &folder))?;
    let _lock = Lock::take(&folder)?;
    let mut it = Move { name, args, folder, docker, info, client, cluster_id, invocation };
    let done = it.until_signal().await;
    // It stays unless the name was a mistake, and nothing is in it.
    let _ = std::fs::remove_dir(&it.folder);
    done
}

impl Move<'_> {
    async fn until_signal(&mut self) -> Result<(), Error> {
        let progress = Progress::read(&self.folder)?;
        if let Some(progress) = &progress {
            self.refuse_other_sides(progress)?;
        }
        let mut signals = Signals::listen()?;
        let work = async {
            match self.args.go {
                true => Box::pin(go::run(self, progress)).await,
                false => Box::pin(back::run(self, progress)).await,
            }
        };
        // First, so that a deploy that ends for the same signal is not taken for one that failed.
        let signal = tokio::select! {
            biased;
            signal = signals.next() => signal,
            done = work => return done,
        };
        let hint = match Progress::read(&self.folder)?.map(|progress| progress.phase) {
            None => format!("{} is on Docker; the same command goes on", self.name),
            Some(phase) if phase.leads_back() => format!("`{}` goes on", self.command("--back")),
            Some(_) => format!("the same command goes on; `{}` goes back", self.command("--back")),
        };
        Err(Error::interrupted(signal.as_raw_value()).hint(hint))
    }

    fn refuse_other_sides(&self, progress: &Progress) -> Result<(), Error> {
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
    pub fn docker_id(&self, kind: cluster_import::Kind) -> &str {
        text(if kind.is_of_swarm() {
            &self.info["Swarm"]["Cluster"]["ID"]
        } else {
            &self.info["ID"]
        })
    }

    pub fn say(&mut self, line: impl AsRef<str>) {
        self.invocation.printer.say(line.as_ref());
    }

    /// This command with another flag, for the user to type.
    pub fn command(&self, flag: &str) -> String {
        let mut words = vec!["clusterctl", "import", "docker", self.name, flag];
        let dir = self.args.dir.to_string_lossy();
        if dir != "import" {
            words.extend(["--dir", &dir]);
        }
        words.extend(self.args.host.iter().flat_map(|host| ["--host", host]));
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
        self.args.moving.wait_timeout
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
