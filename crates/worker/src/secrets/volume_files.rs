//! Writable secrets and configs whose target is inside a volume. They are copied into the volume instead of being
//! bind-mounted.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cluster_model::secrets::{FileContent, FileReference};
use cluster_model::spec::MountKind;
use cluster_volume::LocalVolumes;
use cluster_volume::error::MountError;
use cluster_volume::storage::seed_files::{self, SeedFile};

use super::mounts::enclosing_mount;
use super::{MissingFileError, SecretStore};
use crate::assignments::Assignment;
use crate::volumes;

#[derive(Debug, thiserror::Error)]
pub enum VolumeFileError {
    #[error(transparent)]
    Missing(#[from] MissingFileError),
    #[error(transparent)]
    Volume(#[from] MountError),
    #[error("laying files of the cluster into volume {name}")]
    Write {
        name: String,
        #[source]
        source: io::Error,
    },
}

/// Writes the files into their volumes, before the task starts. Blocking.
pub fn write(
    secrets: &SecretStore,
    volumes: &LocalVolumes,
    assignment: &Assignment,
) -> Result<(), VolumeFileError> {
    let container = &assignment.spec.container;
    let mut by_volume: BTreeMap<&str, Vec<(PathBuf, FileContent, &FileReference)>> =
        BTreeMap::new();
    for file_ref in &container.options.files {
        let Some(mount) = enclosing_mount(container, file_ref) else { continue };
        let MountKind::Volume { name } = &mount.kind else { continue };
        let mount_options = container.options.volume_mounts.get(&mount.target);
        let relative =
            Path::new(&file_ref.target).strip_prefix(&mount.target).unwrap_or(Path::new(""));
        let path = Path::new(mount_options.map_or("", |mount_options| &mount_options.subpath))
            .join(relative);
        let content = secrets.content(assignment.task, file_ref)?;
        by_volume.entry(name).or_default().push((path, content, file_ref));
    }
    for (name, files) in by_volume {
        let dir =
            cluster_volume::mount::data_dir(volumes, volumes::task_volumes(assignment), name)?;
        let to_seed_file =
            |(path, content, file_ref): &'_ (PathBuf, FileContent, &FileReference)| SeedFile {
                path: path.clone(),
                content: content.expose().to_vec(),
                mode: file_ref.mode,
                owner: (file_ref.uid, file_ref.gid),
            };
        let seeds: Vec<SeedFile> = files.iter().map(to_seed_file).collect();
        let write_error = |source| VolumeFileError::Write { name: name.to_owned(), source };
        for modified_path in seed_files::seed(&dir, &seeds).map_err(write_error)? {
            let path = modified_path.display();
            tracing::info!(volume = name, %path, "not updating a file that the container has modified");
        }
    }
    Ok(())
}
