//! A node with a simulated runtime, and without images or networks.

use std::path::Path;

use cluster_runtime::simulated::{Script, SimulatedRuntime};

use super::*;
use crate::storage::image_files::ImageFiles;
use crate::volumes::Volumes;

struct NoServices;

#[async_trait]
impl NodeServices for NoServices {
    async fn pull_image(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn network_namespace(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn network_owner(&self, _: &BTreeMap<String, String>) -> Option<TaskId> {
        None
    }
}

pub fn dirs(root: &Path) -> VolumeDirs {
    VolumeDirs::new(root, &root.join("memory"))
}

pub fn image_files(data: VolumeDirs) -> Arc<dyn FileSystems> {
    Arc::new(ImageFiles::new(data, || Ok(())))
}

pub fn volumes(
    id: &str,
    name: &str,
    data: VolumeDirs,
    file_systems: Arc<dyn FileSystems>,
) -> Arc<Volumes> {
    Arc::new(Volumes::new(LocalNode {
        id: id.to_owned(),
        name: name.to_owned(),
        data,
        allowed_binds: Vec::new(),
        backup_bandwidth_kib: None,
        runtime: Arc::new(SimulatedRuntime::new(Script::default())),
        file_systems,
        services: Arc::new(NoServices),
    }))
}
