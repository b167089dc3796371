//! Selects an application's Compose files: a project's own files, or a generated file.
//!
//! The first line of a generated file has the checksum of the other lines. If the checksum does not match, the user has
//! edited the file, and it is not overwritten.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use cluster_compose::{YamlNode, emit};

use crate::fields::json_str;
use crate::{Application, ApplicationKind};

const COMPOSE_FILE: &str = "compose.yaml";
/// The file that receives the newly generated content if the user has edited [`COMPOSE_FILE`].
const REGENERATED_FILE: &str = "compose.docker.yaml";
/// The progress file of a migration (`import docker --go`). While it exists, the application is scaled down on Docker,
/// so the Compose file must not be regenerated: it would lose its replicas and ports.
const PROGRESS_FILE: &str = "move.json";
const HEADER_PREFIX: &str =
    "# Written by `clusterctl import docker`, which keeps this file once you edit it. Checksum ";

/// The source of an application's Compose files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileOrigin {
    Project,
    Generated,
    Edited,
    /// The user has edited the generated file, and Docker's state has changed since. The path is that of the
    /// regenerated file.
    Outdated(PathBuf),
}

/// Whether a migration (`--go`) has stopped the application on Docker, or has begun to stop it.
pub fn has_migration_started(application: &Application) -> bool {
    application.folder.join(PROGRESS_FILE).exists()
}

/// Sets the application's Compose files, and writes `root` to the generated file if necessary.
pub fn prepare_files(application: &mut Application, root: &YamlNode) -> io::Result<FileOrigin> {
    if let Some((files, env_files)) = find_project_files(application) {
        (application.files, application.env_files) = (files, env_files);
        return Ok(FileOrigin::Project);
    }
    let (path, regenerated) =
        (application.folder.join(COMPOSE_FILE), application.folder.join(REGENERATED_FILE));
    application.files = vec![path.clone()];
    let body = emit(root);
    let new = checksum_header(body.as_bytes()) + &body;
    let old = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        old => Some(old?),
    };
    let origin = match old {
        Some(_) if has_migration_started(application) => return Ok(FileOrigin::Generated),
        Some(old)
            if is_edited(&old) && old.starts_with(checksum_header(body.as_bytes()).as_bytes()) =>
        {
            FileOrigin::Edited
        }
        Some(old) if is_edited(&old) => {
            return write_atomically(&regenerated, &new)
                .map(|()| FileOrigin::Outdated(regenerated));
        }
        Some(old) if old == new.as_bytes() => FileOrigin::Generated,
        _ => write_atomically(&path, &new).map(|()| FileOrigin::Generated)?,
    };
    if fs::read(&regenerated).is_ok_and(|old| !is_edited(&old)) {
        fs::remove_file(regenerated)?;
    }
    Ok(origin)
}

fn checksum_header(body: &[u8]) -> String {
    format!("{HEADER_PREFIX}{:08x}\n", crc32fast::hash(body))
}

fn is_edited(file: &[u8]) -> bool {
    let header_len = file.iter().position(|byte| *byte == b'\n').map_or(0, |index| index + 1);
    file[..header_len] != *checksum_header(&file[header_len..]).as_bytes()
}

/// Writes a file atomically. Only its owner can read it, because environment variables often contain passwords.
fn write_atomically(path: &Path, text: &str) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path.parent().unwrap_or(Path::new(".")))?;
    let temp_path = path.with_extension("partial");
    if temp_path.symlink_metadata().is_ok() {
        fs::remove_file(&temp_path)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temp_path, path)
}

/// Returns the Compose files and the env files that the project was started with, if all of them still exist.
fn find_project_files(application: &Application) -> Option<(Vec<PathBuf>, Vec<PathBuf>)> {
    let members =
        application.members.iter().filter(|_| application.kind == ApplicationKind::Project);
    // Use the newest container, because Compose does not update the labels of unchanged containers.
    let newest = members.max_by_key(|member| json_str(&member.json["Created"]))?;
    let label = |name: &str| {
        json_str(&newest.json["Config"]["Labels"][format!("com.docker.compose.project.{name}")])
    };
    let label_paths = |name: &str| label(name).split(',').filter(|path| !path.is_empty());
    let project_dir = Path::new(label("working_dir"));
    let (first_file, canonical_dir) =
        (label_paths("config_files").next()?, project_dir.canonicalize().ok()?);
    // Compose 1 records paths as they were typed, without the directory that they are relative to. `stack deploy` has
    // no `--project-directory`, so the first file must be in the project directory.
    let is_base_dir = |base: &&Path| {
        let file = base.join(first_file);
        file.is_file()
            && file.parent().and_then(|parent| parent.canonicalize().ok()).as_ref()
                == Some(&canonical_dir)
    };
    let base = project_dir.ancestors().find(is_base_dir)?;
    let files: Vec<PathBuf> = label_paths("config_files").map(|path| base.join(path)).collect();
    let resolve = |path| {
        [base.join(path), project_dir.join(path)].into_iter().find(|candidate| candidate.is_file())
    };
    let mut env_files: Vec<PathBuf> =
        label_paths("environment_file").map(resolve).collect::<Option<_>>()?;
    if env_files.is_empty() {
        env_files.extend(Some(project_dir.join(".env")).filter(|candidate| candidate.is_file()));
    }
    files.iter().all(|file| file.is_file()).then_some((files, env_files))
}
