//! Test helpers that build a node with a simulated runtime, and without images or networks.

use std::path::Path;

use cluster_runtime::simulated::{SimulatedRuntime, SimulationScript};

use super::*;
use crate::storage::image_files::ImageFiles;
use crate::volumes::LocalVolumes;

struct StubServices;

#[async_trait]
impl NodeServices for StubServices {
    async fn pull_image(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn network_namespace(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn network_owner(&self, _: &BTreeMap<String, String>) -> Option<TaskId> {
        None
    }

    fn is_sandboxed(&self, _: &BTreeMap<String, String>) -> bool {
        false
    }
}

pub fn dirs(root: &Path) -> VolumeDirs {
    VolumeDirs::new(root, &root.join("memory"))
}

pub fn image_files(dirs: VolumeDirs) -> Arc<dyn FileSystems> {
    Arc::new(ImageFiles::new(dirs, || Ok(())))
}

pub fn volumes(
    id: &str,
    name: &str,
    dirs: VolumeDirs,
    file_systems: Arc<dyn FileSystems>,
) -> Arc<LocalVolumes> {
    Arc::new(LocalVolumes::new(LocalNode {
        id: id.to_owned(),
        name: name.to_owned(),
        dirs,
        allowed_binds: Vec::new(),
        backup_bandwidth_kib: None,
        runtime: Arc::new(SimulatedRuntime::new(SimulationScript::default())),
        file_systems,
        services: Arc::new(StubServices),
    }))
}
