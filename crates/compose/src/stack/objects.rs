//! What services share: networks, volumes, secrets and configs. Only objects that a service uses are created.

mod networks;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use cluster_model::secrets::FileKind;
use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::control::v1::CreateNetworkRequest;
use cluster_pb::types::v1 as pb;
use cluster_values::mount::slug;
use cluster_values::protection::ProtectionChange;

use super::beside::{self, Beside, Sent};
use super::folders::{DataFolder, Folders};
use super::part::{Part, unknown};
use super::{External, ExternalKind, LABEL, Notice, StoredFile, Surroundings, deployed};
use crate::{Node, Problem};

/// The longest name that the cluster takes.
const NAME_MAX: usize = 63;

pub struct Objects<'a> {
    whole: &'a Part<'a>,
    around: &'a Surroundings<'a>,
    networks: BTreeSet<String>,
    files: Vec<StoredFile>,
    /// The kinds and names of `files`.
    file_names: BTreeSet<(FileKind, String)>,
    externals: Vec<External>,
    /// The names of secrets and configs that were made from files, by the files' paths.
    sent: BTreeMap<(FileKind, String), String>,
    missing: Vec<Problem>,
    folders: Folders,
    /// What `driver_opts` say of it, by the volumes' names.
    pub protection: BTreeMap<String, ProtectionChange>,
    /// The keys of the services that mount Docker's socket in the file, whether they get one or not.
    pub socket_users: BTreeSet<String>,
}

/// Everything that services use.
type Used = (Vec<CreateNetworkRequest>, Vec<StoredFile>, Vec<External>);

impl<'a> Objects<'a> {
    pub fn new(whole: &'a Part<'a>, around: &'a Surroundings<'a>) -> Self {
        let mut objects = Self {
            whole,
            around,
            networks: BTreeSet::new(),
            files: Vec::new(),
            file_names: BTreeSet::new(),
            externals: Vec::new(),
            sent: BTreeMap::new(),
            missing: Vec::new(),
            folders: Folders::default(),
            protection: BTreeMap::new(),
            socket_users: BTreeSet::new(),
        };
        if let Some(services) = whole.get("services") {
            objects.folders = Folders::of(&services, &objects);
        }
        objects
    }

    pub fn variable(&self, name: &str) -> Option<String> {
        (self.around.variables)(name)
    }

    /// Records something that the stack needs but this machine lacks, such as a file. The rest can still be inspected.
    pub fn misses(&mut self, problem: Problem) {
        self.missing.push(problem);
    }

    /// Where the data of a folder beside the Compose file is kept, if it is a place for data.
    pub fn data_folder(&self, path: &str) -> Option<DataFolder> {
        self.folders.find(path)
    }

    /// Places for data within a folder, by their paths from it, with their volumes.
    pub fn data_folders_below(&self, path: &str) -> Vec<(String, String)> {
        self.folders.below(path)
    }

    /// Whether the cluster is known to have a volume.
    pub fn has_volume(&self, name: &str) -> bool {
        self.around.volumes.contains(name)
    }

    /// The `KEY=VALUE` pairs that a service of the file has in the cluster; empty if it is not known to exist.
    pub fn deployed_env(&self, key: &str) -> &[String] {
        let service = deployed::find(self.around.services, &self.service_name(key));
        let container = service.and_then(deployed::container);
        container.map(|container| container.env.as_slice()).unwrap_or_default()
    }

    /// Whether a mount of Docker's socket is omitted, because 0.2.0 may have ignored it and the file names no scope.
    pub fn stays_without_socket(&self, key: &str) -> bool {
        let declared = self.declared("services", key);
        let scope =
            declared.and_then(|part| part.get("deploy")?.get("labels")?.get(DOCKER_API_LABEL));
        scope.is_none()
            && deployed::may_have_ignored_socket(self.around.services, &self.service_name(key))
    }

    /// A mount's path, made relative if it is in the Compose file's folder: `$PWD/data` becomes `data`.
    pub fn relative(&self, path: &str) -> String {
        let inside = || {
            let folder = self.around.folder.canonicalize().ok()?;
            let rest = Path::new(path).strip_prefix(folder).ok()?;
            Some(format!("./{}", rest.to_str()?))
        };
        inside().unwrap_or_else(|| path.to_owned())
    }

    pub fn missing(&mut self) -> Vec<Problem> {
        std::mem::take(&mut self.missing)
    }

    pub fn allows_writable_secrets(&self) -> bool {
        self.around.allows_writable_secrets
    }

    pub fn builds(&self) -> bool {
        self.around.builds
    }

    /// A path of the file as this program finds it; addresses stay as they are.
    pub fn path(&self, path: &str) -> String {
        match path.contains("://") || path.starts_with("git@") {
            true => path.to_owned(),
            false => {
                beside::place(self.around.folder, path, self.variable("HOME")).display().to_string()
            }
        }
    }

    /// Whether a folder belongs to what a service's image is built from.
    pub fn is_built_from(&self, service: &str, path: &str) -> bool {
        let build = self.declared("services", service).and_then(|service| service.get("build"));
        let Some(build) = build else { return false };
        let context = build.get("context").and_then(|context| context.text().ok()).unwrap_or(".");
        // `./src` and `src` are the same, and `.` contains every path that does not leave it.
        let plain =
            |path: &str| Path::new(path).strip_prefix(".").map_or(path.into(), PathBuf::from);
        let (context, path) = (plain(context), plain(path));
        path.starts_with(&context) && (context.starts_with("..") || !path.starts_with(".."))
    }

    /// The label that every object of the stack has.
    pub fn label(&self) -> (String, String) {
        (LABEL.to_owned(), self.around.name.to_owned())
    }

    /// Services are looked up by what follows the stack's name, so the key is never shortened.
    pub fn service_name(&self, key: &str) -> String {
        format!("{}_{key}", self.around.name)
    }

    /// The name of any other object. One that would be too long is shortened, and ends with a checksum.
    pub fn own_name(&self, key: &str) -> String {
        let name = self.service_name(key);
        match name.len() > NAME_MAX && name.is_ascii() {
            true => {
                let begin = name[..NAME_MAX - 9].trim_end_matches(['-', '.', '_']);
                format!("{begin}-{:08x}", crc32fast::hash(name.as_bytes()))
            }
            false => name,
        }
    }

    /// An object's declaration at the top of the file, even an empty one.
    fn declared(&self, section: &str, key: &str) -> Option<Part<'a>> {
        let node = self.whole.node.map()?.get(section)?.map()?.get(key)?;
        Some(Part { path: format!("{section}.{key}"), node })
    }

    fn needed(&self, section: &str, key: &str, user: &Part<'_>) -> Result<Part<'a>, Problem> {
        self.declared(section, key).ok_or_else(|| {
            user.refuse(format!(
                "names `{key}`, which the file does not have; add it under `{section}:`"
            ))
        })
    }

    /// The cluster's name for an object, and whether it is external.
    fn name_of(&self, key: &str, declared: &Part<'_>) -> Result<(String, bool), Problem> {
        let external = declared.get("external").map(|part| part.switch()).transpose()?;
        let is_external = external.unwrap_or(false);
        let named = declared.get("name").map(|part| part.text().map(str::to_owned)).transpose()?;
        let name = match named {
            Some(name) => name,
            None if is_external => key.to_owned(),
            None => self.own_name(key),
        };
        Ok((name, is_external))
    }

    fn external(&mut self, kind: ExternalKind, name: &str, user: &Part<'_>) {
        if self.externals.iter().all(|known| known.kind != kind || known.name != name) {
            let place = user.node.place.clone();
            self.externals.push(External { kind, name: name.to_owned(), place });
        }
    }

    /// The name of a secret or config of the file.
    pub fn file(&mut self, kind: FileKind, key: &str, user: &Part<'_>) -> Result<String, Problem> {
        let section = match kind {
            FileKind::Secret => "secrets",
            FileKind::Config => "configs",
        };
        let declared = self.needed(section, key, user)?;
        let (name, is_external) = self.name_of(key, &declared)?;
        if is_external {
            self.external(ExternalKind::File(kind), &name, &declared);
            return Ok(name);
        }
        if self.file_names.contains(&(kind, name.clone())) {
            return Ok(name);
        }
        let mut content = None;
        let mut template = false;
        for (key, part) in declared.entries()? {
            match key {
                "name" | "external" | "labels" => {}
                "file" => content = Some(self.read(kind, &part)?),
                "content" => content = Some(part.text()?.as_bytes().to_vec()),
                "environment" => {
                    let variable = part.text()?;
                    let value = self.variable(variable);
                    let value = value
                        .ok_or_else(|| part.refuse(format!("variable {variable} is not set")))?;
                    content = Some(value.into_bytes());
                }
                "template_driver" if part.text()? == "golang" => template = true,
                "driver" | "driver_opts" | "template_driver" => {
                    return Err(
                        part.refuse("there are no drivers; the cluster stores the content itself")
                    );
                }
                _ => {
                    let keys = ["file", "content", "environment", "external", "name", "labels"];
                    return Err(unknown(&part, &keys));
                }
            }
        }
        let content = content.ok_or_else(|| {
            declared.refuse(
                "has no content; write `file: PATH`, or `external: true` if the cluster has it",
            )
        })?;
        let content = match kind {
            FileKind::Secret if content.is_empty() => {
                return Err(declared.refuse("what it is made of is empty"));
            }
            FileKind::Secret => content,
            FileKind::Config => of_some_length(content),
        };
        // Secrets without placeholders were stored as plain secrets, and cannot become templates.
        template &= kind == FileKind::Config || content.windows(2).any(|pair| pair == b"{{");
        let place = declared.node.place.clone();
        self.file_names.insert((kind, name.clone()));
        self.files.push(StoredFile { kind, name: name.clone(), content, template, place });
        Ok(name)
    }

    fn read(&mut self, kind: FileKind, part: &Part<'_>) -> Result<Vec<u8>, Problem> {
        let path = part.text()?;
        let found = self.look(path, part)?;
        let Beside::File(Sent { content, .. }) = found else {
            self.misses(part.refuse(format!("there is no file {path}")));
            // A stand-in, so that the rest of the stack can be inspected.
            return Ok(vec![b'\n']);
        };
        match content.len() > kind.bytes_max() {
            true => {
                Err(part.refuse(format!("`{path}` is larger than {} KiB", kind.bytes_max() >> 10)))
            }
            false => Ok(content),
        }
    }

    pub fn look(&self, path: &str, part: &Part<'_>) -> Result<Beside, Problem> {
        self.look_without(path, &[], part)
    }

    /// The same, without the folders in it that other mounts hide.
    pub fn look_without(
        &self,
        path: &str,
        hidden: &[String],
        part: &Part<'_>,
    ) -> Result<Beside, Problem> {
        let place = beside::place(self.around.folder, path, self.variable("HOME"));
        beside::look(&place, hidden).map_err(|problem| part.refuse(problem))
    }

    /// Whether a deployed service already has the private file at this path as a config, as releases before 0.4.0
    /// stored it.
    pub fn is_deployed_as_private_config(&self, path: &str) -> bool {
        let sent = self.sent.get(&(FileKind::Config, path.to_owned())).cloned();
        let name = sent.unwrap_or_else(|| self.unused(path, &["configs"]));
        let options = self.around.services.iter().filter_map(deployed::options);
        options.flat_map(|options| &options.files).any(|using| {
            using.kind() == pb::FileKind::Config
                && using.name == name
                && using.mode.is_some_and(beside::is_private)
        })
    }

    /// Turns a file beside the Compose file into a config or a secret, and returns its name.
    pub fn send(
        &mut self,
        path: &str,
        kind: FileKind,
        writable: bool,
        content: Vec<u8>,
        node: &Node,
    ) -> String {
        if let Some(name) = self.sent.get(&(kind, path.to_owned())) {
            return name.clone();
        }
        // Read-only secrets keep the names that earlier releases gave them.
        let name = match kind == FileKind::Secret && writable {
            true => self.unused(path, &["configs", "secrets"]),
            false => self.unused(path, &["configs"]),
        };
        let place = node.place.clone();
        let file = StoredFile {
            kind,
            name: name.clone(),
            content: of_some_length(content),
            template: false,
            place,
        };
        self.files.push(file);
        self.file_names.insert((kind, name.clone()));
        self.sent.insert((kind, path.to_owned()), name.clone());
        name
    }

    /// An unused name for the file at a path. Different paths may give the same name, and long ones do not fit.
    /// The keys that the file declares in `sections` count as used.
    fn unused(&self, path: &str, sections: &[&str]) -> String {
        let (stack, path) = (self.own_name(""), slug(path));
        let numbered = (1..).map(|number: u32| {
            let end = if number == 1 { String::new() } else { format!("-{number}") };
            // The end of a path is more specific than its beginning.
            let room = NAME_MAX.saturating_sub(stack.len() + end.len());
            let key = path[path.len().saturating_sub(room)..].trim_matches(['-', '.', '_']);
            format!("{key}{end}")
        });
        let is_free = |key: &String| {
            let name = self.own_name(key);
            sections.iter().all(|section| self.declared(section, key).is_none())
                && [FileKind::Secret, FileKind::Config]
                    .iter()
                    .all(|kind| !self.file_names.contains(&(*kind, name.clone())))
        };
        let key = numbered.take(10_000).find(is_free);
        self.own_name(&key.unwrap_or(path))
    }

    pub fn used(self, notices: &mut Vec<Notice>) -> Result<Used, Problem> {
        let networks = self.networks.iter().map(|key| self.network_request(key, notices));
        let networks = networks.collect::<Result<_, _>>()?;
        Ok((networks, self.files, self.externals))
    }
}

/// The cluster stores no empty file. Programs read an empty line the same way.
fn of_some_length(mut content: Vec<u8>) -> Vec<u8> {
    if content.is_empty() {
        content.push(b'\n');
    }
    content
}
