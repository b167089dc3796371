//! Orchestrates a migration (`import docker --go`) and its rollback (`--back`).
//!
//! *Flow.* [`run`] locks the application's directory and starts `migrate` or `rollback`. `preflight` inspects Docker
//! and the cluster and builds a `plan`; `objects`, `images`, `volumes`, `helper_jobs` and `docker` perform the steps.
//!
//! *Guarantees.* Only one run at a time uses an application's directory. Either command can be killed at any point and
//! repeated. The application never runs on Docker and in the cluster at once, and its data is never copied while one of
//! them writes it.

mod context;
mod docker;
mod frontend;
mod helper_jobs;
pub mod helper_protocol;
mod images;
mod migrate;
mod objects;
mod plan;
mod preflight;
mod rollback;
mod volumes;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;

use cluster_client::Error;
use cluster_pb::control::v1::GetClusterRequest;

use self::context::MigrationContext;
pub use self::context::MigrationOptions;
pub use self::frontend::{ClusterView, MigrationFrontend, ProgressReporter};
use crate::migration::progress::{DirLock, MigrationProgress, StateFile as _, io_error};

/// Migrates or rolls back the application `name`. If `signal` resolves to a signal number before the work is done, the
/// run is interrupted.
pub async fn run(
    name: &str,
    options: &MigrationOptions,
    frontend: &mut dyn MigrationFrontend,
    signal: impl Future<Output = Result<i32, Error>>,
) -> Result<(), Error> {
    if name.contains('/') || name.starts_with('.') || name.is_empty() {
        return Err(Error::usage(format!("`{name}` is not a valid application name"))
            .hint("`clusterctl import docker` lists them"));
    }
    let docker = frontend.connect_docker().await?;
    let info = docker.get("/info").await?;
    let mut client = frontend.connect_cluster()?;
    let cluster_id = client.get_cluster(GetClusterRequest::default()).await?.id;
    let app_dir = options.dir.join(name);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&app_dir);
    let app_dir =
        created.and_then(|()| app_dir.canonicalize()).map_err(io_error("creating", &app_dir))?;
    let _lock = DirLock::acquire(&app_dir)?;
    let mut ctx =
        MigrationContext { name, options, app_dir, docker, info, client, cluster_id, frontend };
    let result = run_until_signal(&mut ctx, signal).await;
    // Remove the directory that was created above, in case `name` was mistyped. The removal fails unless the directory
    // is empty.
    let _ = std::fs::remove_dir(&ctx.app_dir);
    result
}

async fn run_until_signal(
    ctx: &mut MigrationContext<'_>,
    signal: impl Future<Output = Result<i32, Error>>,
) -> Result<(), Error> {
    let progress = MigrationProgress::read(&ctx.app_dir)?;
    if let Some(progress) = &progress {
        ctx.ensure_same_endpoints(progress)?;
    }
    let work = async {
        if ctx.options.go {
            Box::pin(migrate::run(ctx, progress)).await
        } else {
            Box::pin(rollback::run(ctx, progress)).await
        }
    };
    // Poll the signal first, so that a deploy that the same signal interrupts is not treated as a failed deploy.
    let signal = tokio::select! {
        biased;
        signal = signal => signal?,
        result = work => return result,
    };
    let hint = match MigrationProgress::read(&ctx.app_dir)?.map(|progress| progress.phase) {
        None => format!("{} is on Docker; repeat the command to resume", ctx.name),
        Some(phase) if phase.is_rollback() => {
            format!("`{}` resumes the rollback", ctx.command_with_flag("--back"))
        }
        Some(_) => {
            format!("repeat the command to resume; `{}` goes back", ctx.command_with_flag("--back"))
        }
    };
    Err(Error::interrupted(signal).hint(hint))
}
