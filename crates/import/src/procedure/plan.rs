//! The migration plan: `preflight` builds it, and the steps of `--go` follow it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster_compose::stack::Stack;

use super::frontend::ClusterView;
use crate::Application;
use crate::migration::volume_plan::{DataDir, PlannedVolume};

/// A migration that has passed all preflight checks.
pub struct MigrationPlan {
    pub application: Application,
    /// The stack to deploy, pinned to the images that ran on Docker.
    pub stack: Stack,
    /// The arguments for `stack deploy`.
    pub deploy_args: Vec<String>,
    /// The override file that pins images by digest, if one is needed.
    pub digests_file: Option<PathBuf>,
    /// Images that only Docker has, as a map from name to Docker image ID.
    pub unpublished_images: BTreeMap<String, String>,
    pub volumes: Vec<PlannedVolume>,
    pub cluster: Box<dyn ClusterView>,
    pub notices: Vec<String>,
}

impl MigrationPlan {
    pub fn data_dirs(&self) -> impl Iterator<Item = &DataDir> {
        self.volumes.iter().filter_map(|volume| volume.source.as_ref())
    }
}
