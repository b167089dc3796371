//! `cluster snapshot restore FILE`: verifies the file, then runs `cluster-manager recover` to create a manager from it.
//! It never restores into a running cluster, whose managers and workers would have a history that diverges from the
//! snapshot's.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_client::Error;
use cluster_setup::address;

use crate::invocation::Invocation;

const MANAGER_BINARY: &str = "cluster-manager";

#[derive(Debug, clap::Args)]
pub struct SnapshotRestoreArgs {
    /// Snapshot file, written by `cluster snapshot save` or by a manager's schedule
    file: PathBuf,

    /// Data directory of the new manager; must not belong to a manager yet
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Address and port (7100 if none is given) at which others will reach the new manager
    #[arg(long, value_name = "IP[:PORT]", value_parser = address::parse_manager_address)]
    advertise: SocketAddr,

    /// Name of the new manager [default: the host name]
    #[arg(long)]
    name: Option<String>,

    /// Restore; without this flag, only show which data would be kept and lost
    #[arg(long)]
    yes: bool,
}

pub fn run(args: &SnapshotRestoreArgs, _: &mut Invocation) -> Result<(), Error> {
    super::read_snapshot(&args.file)?;
    let binary = find_manager_binary();
    let mut command = Command::new(&binary);
    command.arg("recover").arg("--from-snapshot").arg(&args.file);
    command.arg("--data-dir").arg(&args.data_dir);
    command.arg("--advertise").arg(args.advertise.to_string());
    if let Some(name) = &args.name {
        command.arg("--name").arg(name);
    }
    if args.yes {
        command.arg("--yes");
    }
    let status = command.status().map_err(|error| {
        Error::refused(format!("cannot run {}", binary.display()))
            .cause(error.to_string())
            .hint("put cluster-manager beside clusterctl or into the PATH of this machine")
    })?;
    if status.success() { Ok(()) } else { Err(Error::refused("nothing was restored")) }
}

/// Returns the manager binary next to this executable, or else its bare name for a lookup in `PATH`.
fn find_manager_binary() -> PathBuf {
    let sibling =
        std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join(MANAGER_BINARY)));
    sibling.filter(|path| path.is_file()).unwrap_or_else(|| Path::new(MANAGER_BINARY).to_owned())
}
