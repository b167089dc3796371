//! The procedure of `import docker --go` and `--back`.
//!
//! *Flow.* [`run`] locks the application's directory and starts `go` or `back`. `checks` inspects both sides and builds
//! a `plan`; `files`, `images`, `volumes`, `helper_jobs` and `docker` carry out the steps.
//!
//! *Guarantees.* One run at a time works with a folder. Either command can be killed at any point and repeated. The
//! application never runs on both sides at once, and its data is never copied while one of them writes it.

mod back;
mod checks;
mod context;
mod docker;
mod files;
mod frontend;
mod go;
mod helper_jobs;
pub mod helper_protocol;
mod images;
mod plan;
mod volumes;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;

use cluster_client::Error;
use cluster_pb::control::v1::GetClusterRequest;

use self::context::Move;
pub use self::context::Options;
pub use self::frontend::{ClusterView, Frontend, Reporter};
use crate::moving::progress::{Lock, Progress, Stored as _, failed};

/// Moves the application `name`. If `signal` resolves first, to the number of a signal, the move is interrupted.
pub async fn run(
    name: &str,
    options: &Options,
    frontend: &mut dyn Frontend,
    signal: impl Future<Output = Result<i32, Error>>,
) -> Result<(), Error> {
    if name.contains('/') || name.starts_with('.') || name.is_empty() {
        return Err(Error::usage(format!("`{name}` is no name of an application"))
            .hint("`clusterctl import docker` lists them"));
    }
    let docker = frontend.connect_docker().await?;
    let info = docker.get("/info").await?;
    let mut client = frontend.connect_cluster()?;
    let cluster_id = client.get_cluster(GetClusterRequest::default()).await?.id;
    let folder = options.dir.join(name);
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    let folder = made.and_then(|()| folder.canonicalize()).map_err(failed("making", &folder))?;
    let _lock = Lock::take(&folder)?;
    let mut it = Move { name, options, folder, docker, info, client, cluster_id, frontend };
    let done = until_signal(&mut it, signal).await;
    // It stays unless the name was a mistake, and nothing is in it.
    let _ = std::fs::remove_dir(&it.folder);
    done
}

async fn until_signal(
    it: &mut Move<'_>,
    signal: impl Future<Output = Result<i32, Error>>,
) -> Result<(), Error> {
    let progress = Progress::read(&it.folder)?;
    if let Some(progress) = &progress {
        it.refuse_other_sides(progress)?;
    }
    let work = async {
        match it.options.go {
            true => Box::pin(go::run(it, progress)).await,
            false => Box::pin(back::run(it, progress)).await,
        }
    };
    // First, so that a deploy that ends for the same signal is not taken for one that failed.
    let signal = tokio::select! {
        biased;
        signal = signal => signal?,
        done = work => return done,
    };
    let hint = match Progress::read(&it.folder)?.map(|progress| progress.phase) {
        None => format!("{} is on Docker; the same command goes on", it.name),
        Some(phase) if phase.leads_back() => format!("`{}` goes on", it.command("--back")),
        Some(_) => format!("the same command goes on; `{}` goes back", it.command("--back")),
    };
    Err(Error::interrupted(signal).hint(hint))
}
