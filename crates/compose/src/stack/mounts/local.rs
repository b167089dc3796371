//! Bind mounts of paths on this machine, which nodes do not have. Files that exist are sent along as configs and
//! secrets; what does not exist yet, or may be written, becomes a volume.

use std::path::Path;

use cluster_model::secrets::FileKind;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::mount::Kind;
use cluster_values::secrets::kind_number;

use crate::Problem;
use crate::stack::Notice;
use crate::stack::beside::{Beside, Sent, is_file, is_private};
use crate::stack::folders::{DataFolder, hidden_below, reads_alone, volume_of};
use crate::stack::objects::Objects;
use crate::stack::part::Part;

/// Folders with a user's keys to other machines: they are never sent to a cluster.
const PRIVATE_KEYS: [&str; 7] =
    ["~/.aws", "~/.azure", "~/.config", "~/.docker", "~/.gnupg", "~/.kube", "~/.ssh"];
/// One text for all mounts, so that it is printed once.
const KEPT: &str = "the cluster keeps the data in volumes; `clusterctl volume ls` shows them";

/// One such mount, and what it is added to.
pub struct LocalMount<'a, 'o> {
    pub service: &'a str,
    pub item: &'a Part<'a>,
    pub mount: pb::Mount,
    pub container: &'a mut pb::ContainerSpec,
    pub objects: &'a mut Objects<'o>,
    pub notices: &'a mut Vec<Notice>,
}

/// What a mounted path is for.
enum Purpose {
    PrivateKeys,
    /// Too much to send, and the image is built from it: developers mount their sources to try changes at once.
    Sources,
    SettingsFile(Sent),
    SettingsFolder(Vec<Sent>),
    /// A file that the program fills, as Traefik does its store of certificates.
    DataFile(Sent),
    /// A folder in a volume, and the files that it begins with.
    DataFolder(DataFolder, Vec<Sent>),
    /// Docker would create a folder of that name, with which no program can start.
    MissingFile,
    EmptyFolder,
}

impl LocalMount<'_, '_> {
    /// `siblings` are all mounts of the service.
    pub fn add(mut self, siblings: &[Part<'_>]) -> Result<(), Problem> {
        let mut hidden = hidden_below(&self.mount.target, siblings);
        // A service that backs up a folder must see the data of the volumes within it.
        let mut inner = self.objects.data_folders_below(&self.mount.source);
        inner.retain(|(path, _)| !hidden.contains(path));
        hidden.extend(inner.iter().map(|(path, _)| path.clone()));
        // A mount of the whole project is for its sources, not for its data.
        let is_project = self.mount.source.trim_matches(['.', '/']).is_empty();
        let mounts_before = self.container.mounts.len();
        self.add_path(&hidden)?;
        if is_project || self.container.mounts.len() == mounts_before {
            return Ok(());
        }
        for (path, volume) in inner {
            let target = format!("{}/{path}", self.mount.target);
            self.push_volume(volume, pb::Mount { target, no_copy: true, ..self.mount.clone() });
        }
        Ok(())
    }

    fn add_path(&mut self, hidden: &[String]) -> Result<(), Problem> {
        let path = &self.mount.source.trim_end_matches('/').to_owned();
        match self.classify(path, hidden)? {
            Purpose::PrivateKeys => {
                return Err(self.item.refuse(format!(
                    "{path} is your own on this machine; put what the service needs into a folder beside this file"
                )));
            }
            Purpose::Sources => self.notice(format!(
                "left out: {path} is too much to send along, and the image is built from it"
            )),
            Purpose::SettingsFile(file) => self.add_settings_file(path, file),
            Purpose::SettingsFolder(files) => {
                self.push_memory();
                files.into_iter().for_each(|file| self.send(path, file, false));
            }
            Purpose::DataFile(file) => self.add_data_file(path, &file),
            Purpose::DataFolder(folder, files) => self.add_data_folder(path, folder, files),
            Purpose::MissingFile => {
                self.objects.misses(self.item.refuse(format!("there is no file {path}")))
            }
            Purpose::EmptyFolder => {
                if hidden.is_empty() {
                    self.notice(format!("{path} is empty here, and so it is there"));
                }
                self.push_memory();
            }
        }
        Ok(())
    }

    fn classify(&mut self, path: &str, hidden: &[String]) -> Result<Purpose, Problem> {
        if PRIVATE_KEYS.iter().any(|keys| Path::new(path).starts_with(keys))
            && matches!(self.objects.look(path, self.item), Ok(Beside::Folder(_)) | Err(_))
        {
            return Ok(Purpose::PrivateKeys);
        }
        let data = self.objects.data_folder(path);
        let found = match self.objects.look_without(path, hidden, self.item) {
            Ok(found) => found,
            Err(_) if data.as_ref().is_some_and(|data| data.is_there) => {
                self.notice("too much to send along; the stack goes on with the data that it has");
                Beside::Nothing
            }
            Err(_) if self.objects.is_built_from(self.service, path) => {
                return Ok(Purpose::Sources);
            }
            Err(problem) => return Err(problem),
        };
        Ok(match (found, data) {
            // A file that is mounted by itself is no part of a data folder, wherever it lies.
            (Beside::File(file), _) => {
                let is_to_fill = file.content.is_empty() && self.may_be_written();
                match is_to_fill || self.objects.has_volume(&volume_of(path, self.objects)) {
                    true => Purpose::DataFile(file),
                    false => Purpose::SettingsFile(file),
                }
            }
            (Beside::Folder(files), Some(data)) => Purpose::DataFolder(data, files),
            (Beside::Folder(files), None) => Purpose::SettingsFolder(files),
            (Beside::Nothing, _) if is_file(path) => Purpose::MissingFile,
            (Beside::Nothing, Some(data)) => Purpose::DataFolder(data, Vec::new()),
            (Beside::Nothing, None) => Purpose::EmptyFolder,
        })
    }

    fn may_be_written(&self) -> bool {
        !self.mount.read_only && !reads_alone(&self.mount.target)
    }

    fn add_settings_file(&mut self, path: &str, file: Sent) {
        if self.may_be_written() && !is_settings(path) {
            self.notice("the container has a copy of this file, which ends with it; for data, mount the folder around it");
        }
        self.send(path, file, false);
    }

    fn add_data_file(&mut self, path: &str, file: &Sent) {
        let volume = volume_of(path, self.objects);
        if !self.objects.has_volume(&volume) {
            self.notice(KEPT);
        }
        let subpath = path.rsplit('/').next().unwrap_or_default().to_owned();
        // Any user of the container may fill a file that others may read here.
        let file_mode = if is_private(file.mode) { 0o600 } else { 0o666 };
        self.push_volume(volume, pb::Mount { subpath, file_mode, ..self.mount.clone() });
    }

    fn add_data_folder(&mut self, path: &str, folder: DataFolder, mut files: Vec<Sent>) {
        // No config holds such a file, so the volume got it by an import.
        files.retain(|file| !folder.is_there || file.content.len() <= FileKind::Config.bytes_max());
        if !folder.is_there && files.is_empty() {
            self.notice(KEPT);
        } else if !folder.is_there && !self.mount.read_only {
            self.notice(
                "a volume that begins with these files; if the program only reads them, end the mount \
                 with :ro, and the service may run on any node",
            );
        }
        // As a bind mount does, it hides what the image has there.
        let mount = pb::Mount { no_copy: true, subpath: folder.subpath, ..self.mount.clone() };
        self.push_volume(folder.volume, mount);
        files.into_iter().for_each(|file| self.send(path, file, true));
    }

    /// Sends a file along, as a config or a secret.
    fn send(&mut self, path: &str, file: Sent, is_in_volume: bool) {
        let mount = &self.mount;
        let (from, target) = match file.path.as_str() {
            "" => (path.to_owned(), mount.target.clone()),
            below => (format!("{path}/{below}"), format!("{}/{below}", mount.target)),
        };
        // A file that only its owner may read here becomes a secret, which no user of the cluster can read back. Files
        // of a folder are otherwise plain copies, which a read-only mount of the folder protects.
        let is_secret = is_private(file.mode) && FileKind::Secret.takes(&file.content);
        let writable = !(mount.read_only && (file.path.is_empty() || is_secret && !is_in_volume));
        let mode = if writable { Some(file.mode) } else { file.mode_to_read() };
        let (uid, gid) = file.owner;
        let kind = match (is_secret, writable) {
            (false, _) => FileKind::Config,
            (true, false) => FileKind::Secret,
            (true, true) => self.kind_of_writable_private_file(&from),
        };
        let name = self.objects.send(&from, kind, writable, file.content, self.item.node);
        let kind = kind_number(kind);
        let using =
            pb::FileUse { kind, name, target, mode, uid, gid, writable, ..Default::default() };
        self.container.options.get_or_insert_default().files.push(using);
    }

    fn kind_of_writable_private_file(&mut self, path: &str) -> FileKind {
        // Another kind would restart the service, although neither the file nor the Compose file has changed.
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
        let (kind, volume) = (Kind::Volume.into(), Some(self.objects.own_volume()));
        self.container.mounts.push(pb::Mount { kind, source, volume, ..mount });
    }

    /// An empty folder that hides what the image has there, as a bind mount does.
    fn push_memory(&mut self) {
        let (kind, source) = (Kind::Tmpfs.into(), String::new());
        self.container.mounts.push(pb::Mount { kind, source, ..self.mount.clone() });
    }

    fn notice(&mut self, effect: impl Into<String>) {
        self.notices.push(self.item.notice(effect));
    }
}

/// By its ending, whether a file is one that people write and programs only read.
fn is_settings(path: &str) -> bool {
    const ENDINGS: [&str; 15] = [
        "cfg", "cnf", "conf", "crt", "css", "html", "js", "key", "pem", "py", "sh", "sql", "toml",
        "yaml", "yml",
    ];
    path.rsplit_once('.').is_some_and(|(_, ending)| ENDINGS.contains(&ending))
}
