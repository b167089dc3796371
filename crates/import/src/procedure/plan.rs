//! The plan of a move: `checks` builds it, and the steps of `--go` follow it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster_compose::stack::Stack;

use super::frontend::ClusterView;
use crate::Application;
use crate::moving::data::{Folder, Wanted};

/// A move that nothing is known to stand against.
pub struct Plan {
    pub application: Application,
    /// With the images that ran.
    pub stack: Stack,
    /// What follows `stack deploy`.
    pub deploy: Vec<String>,
    pub digests: Option<PathBuf>,
    /// Images that only Docker has: their names, and their ids there.
    pub unpublished: BTreeMap<String, String>,
    pub volumes: Vec<Wanted>,
    pub present: Box<dyn ClusterView>,
    pub remarks: Vec<String>,
}

impl Plan {
    pub fn folders(&self) -> impl Iterator<Item = &Folder> {
        self.volumes.iter().filter_map(|volume| volume.from.as_ref())
    }
}
