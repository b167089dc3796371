//! `cluster init --from-backup`: the options, and what a recovery changes in the set-up.

use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_client::contexts::Store;
use cluster_identity::Context;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Recovery")]
pub struct RecoveryArgs {
    /// Bring back the cluster whose backups are at this target, with its volumes and images. All its former servers
    /// must be off for good
    #[arg(long, value_name = "TARGET", requires = "key")]
    from_backup: Option<String>,

    /// File with the output of `clusterctl cluster backup-key`
    #[arg(long, value_name = "FILE", requires = "from_backup")]
    key: Option<PathBuf>,

    /// File with the target's credentials, as lines KEY=VALUE
    #[arg(long, value_name = "FILE", requires = "from_backup")]
    credentials: Option<PathBuf>,

    /// Id of the state backup to use instead of the newest
    #[arg(long, value_name = "ID", requires = "from_backup")]
    state_id: Option<String>,
}

/// What `cluster-manager init` needs for a recovery.
pub struct Recovery {
    pub options: Vec<String>,
    /// The key and the credentials, which must not appear on a command line.
    pub input: String,
}

impl RecoveryArgs {
    /// Reads the files. Returns `None` without `--from-backup`.
    pub fn read(&self) -> Result<Option<Recovery>, Error> {
        let (Some(target), Some(key)) = (&self.from_backup, &self.key) else { return Ok(None) };
        let read = |option: &str, file: &Path| {
            std::fs::read_to_string(file).map_err(|error| {
                Error::usage(format!("{option}: cannot read {}", file.display()))
                    .cause(error.to_string())
            })
        };
        let key = read("--key", key)?;
        if key.trim().lines().count() != 1 {
            return Err(Error::usage("--key: the file does not hold a key")
                .hint("it must have the one line that `clusterctl cluster backup-key` printed"));
        }
        let credentials = self.credentials.as_deref().map(|file| read("--credentials", file));
        let credentials = credentials.transpose()?.unwrap_or_default();
        let state_id = self.state_id.iter().map(|id| format!("--state-id={id}"));
        let options = [format!("--from-backup={target}")].into_iter().chain(state_id).collect();
        Ok(Some(Recovery { options, input: format!("{}\n{credentials}", key.trim()) }))
    }
}

/// Returns the name for the context of a recovered cluster. A context of other servers is never replaced, because the
/// recovery may be a drill beside the original cluster.
pub fn context_name(store: &Store, recovered: &Context) -> String {
    let is_available = |name: &String| {
        store.load(name).ok().is_none_or(|existing| {
            existing.cluster_id == recovered.cluster_id
                && recovered.managers.iter().any(|address| existing.managers.contains(address))
        })
    };
    let names = (0..).map(|number| match number {
        0 => recovered.name.clone(),
        1 => format!("{}-recovered", recovered.name),
        _ => format!("{}-recovered-{number}", recovered.name),
    });
    names.into_iter().find(is_available).unwrap_or_default()
}
