//! The SSH destination of each server, stored as `NAME.servers` beside a context. It only says where to look: a machine is
//! identified by the node ids in its data directories, and `--ssh` replaces a missing entry. So its errors are ignored.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_client::contexts;
use cluster_client::ssh::parse_host;
use serde::{Deserialize, Serialize};

use crate::provision::Machine;

const FORMAT_VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct StoredDestinations {
    version: u32,
    cluster_id: String,
    hosts: BTreeMap<String, String>,
}

/// Returns the destinations by the names of the servers. A context that another person has sent has none, because it must not
/// choose the arguments of `ssh`.
pub fn load(context_file: &Path, cluster_id: &str) -> BTreeMap<String, String> {
    let bytes = std::fs::read(context_file.with_extension("servers"))
        .ok()
        .filter(|_| contexts::is_kept_here(context_file));
    let stored = bytes.and_then(|bytes| serde_json::from_slice::<StoredDestinations>(&bytes).ok());
    let stored =
        stored.filter(|stored| stored.version == FORMAT_VERSION && stored.cluster_id == cluster_id);
    stored
        .into_iter()
        .flat_map(|stored| stored.hosts)
        .filter(|(_, host)| parse_host(host).is_ok())
        .collect()
}

pub fn edit(
    context_file: &Path,
    cluster_id: &str,
    change: impl FnOnce(&mut BTreeMap<String, String>),
) {
    let mut hosts = load(context_file, cluster_id);
    change(&mut hosts);
    let stored =
        StoredDestinations { version: FORMAT_VERSION, cluster_id: cluster_id.to_owned(), hosts };
    if let Some(dir) = context_file.parent().filter(|_| contexts::is_kept_here(context_file))
        && let Ok(file) = tempfile::NamedTempFile::new_in(dir)
        && serde_json::to_writer_pretty(&file, &stored).is_ok()
    {
        let _ = file.persist(context_file.with_extension("servers"));
    }
}

/// Stores new machines, whose nodes are named after them.
pub fn remember(context_file: &Path, cluster_id: &str, machines: &[Machine]) {
    let entries = machines
        .iter()
        .map(|machine| (machine.facts.hostname().to_owned(), machine.ssh.host.clone()));
    edit(context_file, cluster_id, |hosts| hosts.extend(entries));
}
