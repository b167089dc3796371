//! Writable secrets and configs whose target is inside a volume: they are copied into it, not mounted over it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cluster_model::secrets::{Content, FileUse};
use cluster_model::spec::MountKind;
use cluster_volume::Volumes;
use cluster_volume::error::MountError;
use cluster_volume::storage::seed_files::{self, LaidFile};

use super::mounts::enclosing_mount;
use super::{Missing, Secrets};
use crate::assignments::Assignment;
use crate::volumes;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Missing(#[from] Missing),
    #[error(transparent)]
    Volume(#[from] MountError),
    #[error("laying files of the cluster into volume {name}")]
    Laying {
        name: String,
        #[source]
        source: io::Error,
    },
}

/// Writes the files into their volumes, before the task starts. Blocking.
pub fn write(secrets: &Secrets, volumes: &Volumes, assignment: &Assignment) -> Result<(), Error> {
    let container = &assignment.spec.container;
    let mut laid: BTreeMap<&str, Vec<(PathBuf, Content, &FileUse)>> = BTreeMap::new();
    for using in &container.options.files {
        let Some(mount) = enclosing_mount(container, using) else { continue };
        let MountKind::Volume { name } = &mount.kind else { continue };
        let how = container.options.volume_mounts.get(&mount.target);
        let rest = Path::new(&using.target).strip_prefix(&mount.target).unwrap_or(Path::new(""));
        let path = Path::new(how.map_or("", |how| &how.subpath)).join(rest);
        let content = secrets.content(assignment.task, using)?;
        laid.entry(name).or_default().push((path, content, using));
    }
    for (name, files) in laid {
        let folder = cluster_volume::mount::folder(volumes, volumes::of_task(assignment), name)?;
        let file = |(path, content, using): &'_ (PathBuf, Content, &FileUse)| LaidFile {
            path: path.clone(),
            content: content.expose().to_vec(),
            mode: using.mode,
            owner: (using.uid, using.gid),
        };
        let files: Vec<LaidFile> = files.iter().map(file).collect();
        let failed = |source| Error::Laying { name: name.to_owned(), source };
        for path in seed_files::lay(&folder, &files).map_err(failed)? {
            let path = path.display();
            tracing::info!(volume = name, %path, "a program changed this file: its new version is not taken");
        }
    }
    Ok(())
}
