//! Converts bind mounts of local paths, which nodes do not have. Existing files are uploaded as configs and secrets.
//! Paths that do not exist yet, or that may be written, become volumes.

use std::path::Path;

use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::secrets::file_kind_number;

use crate::ComposeError;
use crate::stack::StackNotice;
use crate::stack::data_dirs::{DataDir, hidden_subpaths, is_read_only_target, volume_name};
use crate::stack::field::YamlField;
use crate::stack::local_files::{LocalEntry, LocalFile, is_owner_only, looks_like_file};
use crate::stack::objects::StackObjects;

/// Directories with the user's credentials for other systems. They are never uploaded to a cluster.
const CREDENTIAL_DIRS: [&str; 7] =
    ["~/.aws", "~/.azure", "~/.config", "~/.docker", "~/.gnupg", "~/.kube", "~/.ssh"];
/// The notice for data that is stored in a volume. All mounts use the same text, so that it is printed once.
const VOLUME_NOTICE: &str =
    "the cluster keeps the data in volumes; `clusterctl volume ls` shows them";

/// A bind mount of a local path, together with the container and the stack's objects to which it will be added.
pub struct LocalMount<'a, 'o> {
    pub service: &'a str,
    pub item: &'a YamlField<'a>,
    pub mount: pb::Mount,
    pub container: &'a mut pb::ContainerSpec,
    pub objects: &'a mut StackObjects<'o>,
    pub notices: &'a mut Vec<StackNotice>,
}

/// The inferred purpose of a mounted path.
enum MountPurpose {
    Credentials,
    /// Source code that is too large to upload and is in the image's build context. Developers mount it for live
    /// reloading.
    SourceCode,
    ConfigFile(LocalFile),
    ConfigDir(Vec<LocalFile>),
    /// A file that the application writes, such as Traefik's certificate store.
    DataFile(LocalFile),
    /// A directory that is stored in a volume, and the files that seed the volume.
    DataDir(DataDir, Vec<LocalFile>),
    /// A file that does not exist. Docker would create a directory of that name, and the application would fail to
    /// start.
    MissingFile,
    EmptyDir,
}

impl LocalMount<'_, '_> {
    /// Adds the mount to the container. `siblings` contains all mounts of the service.
    pub fn add(mut self, siblings: &[YamlField<'_>]) -> Result<(), ComposeError> {
        let mut hidden_paths = hidden_subpaths(&self.mount.target, siblings);
        // Subdirectories of the source may have become separate volumes. They are mounted too, so that a service such
        // as a backup job sees all data below the directory.
        let mut nested_volumes = self.objects.data_dirs_under(&self.mount.source);
        nested_volumes.retain(|(path, _)| !hidden_paths.contains(path));
        hidden_paths.extend(nested_volumes.iter().map(|(path, _)| path.clone()));
        // A mount of the whole project directory is meant for source code, so it does not get the nested volumes.
        let is_project = self.mount.source.trim_matches(['.', '/']).is_empty();
        let mounts_before = self.container.mounts.len();
        self.add_path(&hidden_paths)?;
        if is_project || self.container.mounts.len() == mounts_before {
            return Ok(());
        }
        for (path, volume) in nested_volumes {
            let target = format!("{}/{path}", self.mount.target);
            self.push_volume(volume, pb::Mount { target, no_copy: true, ..self.mount.clone() });
        }
        Ok(())
    }

    fn add_path(&mut self, hidden_paths: &[String]) -> Result<(), ComposeError> {
        let path = &self.mount.source.trim_end_matches('/').to_owned();
        match self.classify(path, hidden_paths)? {
            MountPurpose::Credentials => {
                return Err(self.item.error(format!(
                    "{path} holds your personal credentials; put the files that the service needs into a directory beside this file"
                )));
            }
            MountPurpose::SourceCode => self.notice(format!(
                "left out: {path} is too much to send along, and the image is built from it"
            )),
            MountPurpose::ConfigFile(file) => self.add_config_file(path, file),
            MountPurpose::ConfigDir(files) => {
                self.push_tmpfs();
                files.into_iter().for_each(|file| self.upload(path, file, false));
            }
            MountPurpose::DataFile(file) => self.add_data_file(path, &file),
            MountPurpose::DataDir(dir, files) => self.add_data_dir(path, dir, files),
            MountPurpose::MissingFile => {
                self.objects.record_missing(self.item.error(format!("there is no file {path}")))
            }
            MountPurpose::EmptyDir => {
                if hidden_paths.is_empty() {
                    self.notice(format!("{path} is empty, so an empty tmpfs is mounted"));
                }
                self.push_tmpfs();
            }
        }
        Ok(())
    }

    fn classify(
        &mut self,
        path: &str,
        hidden_paths: &[String],
    ) -> Result<MountPurpose, ComposeError> {
        if CREDENTIAL_DIRS.iter().any(|dir| Path::new(path).starts_with(dir))
            && matches!(self.objects.read_local(path, self.item), Ok(LocalEntry::Dir(_)) | Err(_))
        {
            return Ok(MountPurpose::Credentials);
        }
        let data_dir = self.objects.data_dir(path);
        let entry = match self.objects.read_local_except(path, hidden_paths, self.item) {
            Ok(entry) => entry,
            Err(_) if data_dir.as_ref().is_some_and(|data_dir| data_dir.volume_exists) => {
                self.notice("too large to upload; the stack keeps the data in its existing volume");
                LocalEntry::Empty
            }
            Err(_) if self.objects.is_in_build_context(self.service, path) => {
                return Ok(MountPurpose::SourceCode);
            }
            Err(error) => return Err(error),
        };
        Ok(match (entry, data_dir) {
            // A single mounted file is never part of a data directory, even if it is located in one.
            (LocalEntry::File(file), _) => {
                let is_empty_writable = file.content.is_empty() && self.may_be_written();
                if is_empty_writable || self.objects.has_volume(&volume_name(path, self.objects)) {
                    MountPurpose::DataFile(file)
                } else {
                    MountPurpose::ConfigFile(file)
                }
            }
            (LocalEntry::Dir(files), Some(data_dir)) => MountPurpose::DataDir(data_dir, files),
            (LocalEntry::Dir(files), None) => MountPurpose::ConfigDir(files),
            (LocalEntry::Empty, _) if looks_like_file(path) => MountPurpose::MissingFile,
            (LocalEntry::Empty, Some(data_dir)) => MountPurpose::DataDir(data_dir, Vec::new()),
            (LocalEntry::Empty, None) => MountPurpose::EmptyDir,
        })
    }

    fn may_be_written(&self) -> bool {
        !self.mount.read_only && !is_read_only_target(&self.mount.target)
    }

    fn add_config_file(&mut self, path: &str, file: LocalFile) {
        if self.may_be_written() && !has_config_extension(path) {
            self.notice("the container has a copy of this file, which is lost when it stops; for data, mount the parent directory");
        }
        self.upload(path, file, false);
    }

    fn add_data_file(&mut self, path: &str, file: &LocalFile) {
        let volume = volume_name(path, self.objects);
        if !self.objects.has_volume(&volume) {
            self.notice(VOLUME_NOTICE);
        }
        let subpath = path.rsplit('/').next().unwrap_or_default().to_owned();
        // If the local file is not private, any user in the container may write to it.
        let file_mode = if is_owner_only(file.mode) { 0o600 } else { 0o666 };
        self.push_volume(volume, pb::Mount { subpath, file_mode, ..self.mount.clone() });
    }

    fn add_data_dir(&mut self, path: &str, dir: DataDir, mut files: Vec<LocalFile>) {
        // Skip files that are too large for a config if the volume exists: an import has already copied them into it.
        files.retain(|file| {
            !dir.volume_exists || file.content.len() <= FileKind::Config.bytes_max()
        });
        if !dir.volume_exists && files.is_empty() {
            self.notice(VOLUME_NOTICE);
        } else if !dir.volume_exists && !self.mount.read_only {
            self.notice(
                "a volume that begins with these files; if the program only reads them, end the mount \
                 with :ro, and the service may run on any node",
            );
        }
        // Like a bind mount, the volume hides the image's files at the target.
        let mount = pb::Mount { no_copy: true, subpath: dir.subpath, ..self.mount.clone() };
        self.push_volume(dir.volume, mount);
        files.into_iter().for_each(|file| self.upload(path, file, true));
    }

    /// Uploads a file as a config or a secret, and mounts it in the container.
    fn upload(&mut self, path: &str, file: LocalFile, is_in_volume: bool) {
        let mount = &self.mount;
        let (source, target) = match file.path.as_str() {
            "" => (path.to_owned(), mount.target.clone()),
            subpath => (format!("{path}/{subpath}"), format!("{}/{subpath}", mount.target)),
        };
        // A file that only its owner may read becomes a secret, which cluster users cannot read back.
        //
        // The file is mounted read-only only if its mount is read-only and either the file is mounted alone, or it is a
        // secret outside a volume. Every other file is a writable copy. In a read-only directory, the directory's own
        // mount protects these copies.
        let is_secret = is_owner_only(file.mode) && FileKind::Secret.is_valid_size(&file.content);
        let writable = !(mount.read_only && (file.path.is_empty() || is_secret && !is_in_volume));
        let mode = if writable { Some(file.mode) } else { file.read_only_mode() };
        let (uid, gid) = file.owner;
        let kind = match (is_secret, writable) {
            (false, _) => FileKind::Config,
            (true, false) => FileKind::Secret,
            (true, true) => self.kind_of_writable_private_file(&source),
        };
        let name =
            self.objects.add_local_file(&source, kind, writable, file.content, self.item.node);
        let kind = file_kind_number(kind);
        let file_use =
            pb::FileUse { kind, name, target, mode, uid, gid, writable, ..Default::default() };
        self.container.options.get_or_insert_default().files.push(file_use);
    }

    fn kind_of_writable_private_file(&mut self, path: &str) -> FileKind {
        // If the file is already deployed as a config, it stays a config. Turning it into a secret would restart the
        // service, although neither the local file nor the Compose file has changed.
        if self.objects.is_deployed_as_private_config(path) {
            self.notice(
                "private files stay in the configs of an earlier deploy, which users of the cluster can read; after \
                 `clusterctl stack rm`, which keeps the volumes, the next deploy stores them as secrets",
            );
            return FileKind::Config;
        }
        if !self.objects.allows_writable_secrets() {
            self.notice(
                "private files are stored as configs, which users of the cluster can read, because a manager is older \
                 than 0.4.0",
            );
            return FileKind::Config;
        }
        FileKind::Secret
    }

    fn push_volume(&mut self, source: String, mount: pb::Mount) {
        let (kind, volume) = (Kind::Volume.into(), Some(self.objects.default_volume_spec()));
        self.container.mounts.push(pb::Mount { kind, source, volume, ..mount });
    }

    /// Mounts an empty tmpfs, which hides the image's files at the target, as a bind mount does.
    fn push_tmpfs(&mut self) {
        let (kind, source) = (Kind::Tmpfs.into(), String::new());
        self.container.mounts.push(pb::Mount { kind, source, ..self.mount.clone() });
    }

    fn notice(&mut self, message: impl Into<String>) {
        self.notices.push(self.item.notice(message));
    }
}

/// Returns whether the extension suggests a file that users edit and applications only read.
fn has_config_extension(path: &str) -> bool {
    const EXTENSIONS: [&str; 15] = [
        "cfg", "cnf", "conf", "crt", "css", "html", "js", "key", "pem", "py", "sh", "sql", "toml",
        "yaml", "yml",
    ];
    path.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension))
}
