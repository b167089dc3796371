//! The Compose files of an application: a project's own, or one that is written for it.
//!
//! A written file begins with the checksum of its other lines. One that no longer fits it is the user's, and stays.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use cluster_compose::{Node, emit};

use crate::fields::text;
use crate::{Application, Kind};

const FILE: &str = "compose.yaml";
/// What would be written now, beside an edited file.
const FRESH: &str = "compose.docker.yaml";
/// While `--go` has this, Docker's specs say that nothing runs.
const MOVE: &str = "move.json";
const HEAD: &str =
    "# Written by `clusterctl import docker`, which keeps this file once you edit it. Checksum ";

/// Where the files of an application come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Project,
    Written,
    Edited,
    /// Edited, and Docker has changed since: this file says how it is now.
    Outdated(PathBuf),
}

/// Whether `--go` has stopped it on Docker.
pub fn has_moved(application: &Application) -> bool {
    application.folder.join(MOVE).exists()
}

/// Gives the application its files.
pub fn provide(application: &mut Application, root: &Node) -> io::Result<Origin> {
    if let Some((files, env_files)) = of_project(application) {
        (application.files, application.env_files) = (files, env_files);
        return Ok(Origin::Project);
    }
    let (path, fresh) = (application.folder.join(FILE), application.folder.join(FRESH));
    application.files = vec![path.clone()];
    let body = emit(root);
    let new = head(body.as_bytes()) + &body;
    let old = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        old => Some(old?),
    };
    let origin = match old {
        Some(_) if has_moved(application) => return Ok(Origin::Written),
        Some(old) if is_edited(&old) && old.starts_with(head(body.as_bytes()).as_bytes()) => {
            Origin::Edited
        }
        Some(old) if is_edited(&old) => {
            return write(&fresh, &new).map(|()| Origin::Outdated(fresh));
        }
        Some(old) if old == new.as_bytes() => Origin::Written,
        _ => write(&path, &new).map(|()| Origin::Written)?,
    };
    if fs::read(&fresh).is_ok_and(|old| !is_edited(&old)) {
        fs::remove_file(fresh)?;
    }
    Ok(origin)
}

fn head(body: &[u8]) -> String {
    format!("{HEAD}{:08x}\n", crc32fast::hash(body))
}

fn is_edited(file: &[u8]) -> bool {
    let end = file.iter().position(|byte| *byte == b'\n').map_or(0, |place| place + 1);
    file[..end] != *head(&file[end..]).as_bytes()
}

/// Whole or not at all, and only for its owner: variables often hold passwords.
fn write(path: &Path, text: &str) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(Path::new(".")))?;
    let partial = path.with_extension("partial");
    if partial.symlink_metadata().is_ok() {
        fs::remove_file(&partial)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(partial, path)
}

/// The files that Compose was given and those with its variables, if all are there.
fn of_project(application: &Application) -> Option<(Vec<PathBuf>, Vec<PathBuf>)> {
    let members = application.members.iter().filter(|_| application.kind == Kind::Project);
    // Containers that did not change keep the labels of earlier runs.
    let newest = members.max_by_key(|member| text(&member.json["Created"]))?;
    let label = |name: &str| {
        text(&newest.json["Config"]["Labels"][format!("com.docker.compose.project.{name}")])
    };
    let listed = |name: &str| label(name).split(',').filter(|path| !path.is_empty());
    let folder = Path::new(label("working_dir"));
    let (first, real) = (listed("config_files").next()?, folder.canonicalize().ok()?);
    // Compose 1 notes paths as they were typed, but not where. `stack deploy` has no `--project-directory`, so the
    // first file must lie in the project's folder.
    let leads_there = |start: &&Path| {
        let file = start.join(first);
        file.is_file()
            && file.parent().and_then(|it| it.canonicalize().ok()).as_ref() == Some(&real)
    };
    let start = folder.ancestors().find(leads_there)?;
    let files: Vec<PathBuf> = listed("config_files").map(|path| start.join(path)).collect();
    let either = |path| [start.join(path), folder.join(path)].into_iter().find(|it| it.is_file());
    let mut env_files: Vec<PathBuf> =
        listed("environment_file").map(either).collect::<Option<_>>()?;
    if env_files.is_empty() {
        env_files.extend(Some(folder.join(".env")).filter(|it| it.is_file()));
    }
    files.iter().all(|file| file.is_file()).then_some((files, env_files))
}
