//! Finding and reading Compose files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cluster_client::{Client, Error};
use cluster_compose::stack::{self, Notice, Stack, Surroundings};
use cluster_compose::{
    Loaded, Node, Outside, Problem, Source, SourcePlace, Unset, keep_services, load, read_env_file,
};
use cluster_model::ClusterVersion;
use cluster_model::validate;
use cluster_pb::control::v1::{ListManagersRequest, ListManagersResponse};
use cluster_pb::types::v1::{FileKind, Service, ServiceSpec};

use super::present::Present;
use crate::invocation::Invocation;

/// In the order in which Compose looks for them; each may have a second one on top.
const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const BYTES_MAX: u64 = 16 << 20;
const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

#[derive(Clone, Debug, clap::Args)]
pub struct Files {
    /// Name of the stack (default: `name:` in the file, else the name of its folder)
    #[arg(value_name = "STACK")]
    stack: Option<String>,

    /// Compose file, or `-` for standard input; if repeated, later files override earlier ones (default: $COMPOSE_FILE,
    /// or compose.yaml or docker-compose.yml in this folder)
    #[arg(long = "compose-file", short = 'c', short_alias = 'f', value_name = "FILE")]
    files: Vec<PathBuf>,

    /// File with variables that the Compose file uses (default: .env beside it)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,

    /// Include the services with this profile; `*`: all
    #[arg(long, value_name = "PROFILE")]
    profile: Vec<String>,
}

/// A Compose file, read.
pub struct Project {
    pub name: String,
    pub loaded: Loaded,
    folder: PathBuf,
    variables: BTreeMap<String, String>,
    profiles: Vec<String>,
    /// Images that the file says how to build are built.
    pub builds: bool,
    /// Services that the file no longer has are removed.
    pub prunes: bool,
    /// False if a manager is known to be of a release without writable secrets.
    allows_writable_secrets: bool,
    /// Those that the cluster has, once it was asked.
    pub volumes: BTreeSet<String>,
    services: Vec<Service>,
}

impl Files {
    /// As if a command line had named them.
    pub fn of(application: &cluster_import::Application) -> Self {
        Self {
            stack: Some(application.name.clone()),
            files: application.files.clone(),
            env_file: application.env_files.clone(),
            profile: application.profiles.clone(),
        }
    }

    pub fn read(&self) -> Result<Project, Error> {
        let files = match self.files.as_slice() {
            [] => self.chosen()?,
            files => files.to_vec(),
        };
        // Paths count from the folder of the first file; of standard input, from this one.
        let first = files.first().and_then(|file| file.parent()).unwrap_or(Path::new(""));
        let folder = if first == Path::new("") { PathBuf::from(".") } else { first.to_owned() };
        let (mut variables, unset) = self.variables(&folder)?;
        let known = |name: &str| variable(&variables, name);
        let mut sources = Vec::new();
        for file in &files {
            let (name, text) = match file.to_str() {
                Some("-") => ("standard input".to_owned(), text(std::io::stdin())),
                _ => (file.display().to_string(), open(file)),
            };
            let text = text.map_err(|problem| Error::usage(format!("{name}: {problem}")))?;
            sources.push(Source { name, text });
        }
        let read = |path: &str| open(&folder.join(path));
        let loaded =
            load(&sources, &Outside { variables: &known, read: &read }).map_err(refused)?;
        let named = loaded.root.map().and_then(|root| root.text("name")).map(str::to_owned);
        let name = self.stack.clone().or_else(|| known(PROJECT_NAME)).or(named);
        let name = name.map_or_else(|| name_of(&folder), Ok)?;
        // Names of objects begin with it.
        if validate::name("", &format!("{name}_x")).is_err() {
            let message = format!("`{name}` is no name for a stack");
            return Err(Error::usage(message)
                .hint("use up to 61 letters, digits and inner `-`, `_` or `.`, such as shop"));
        }
        // The file may use its own name, which is only known once it was read.
        let is_used = loaded.unset.iter().any(|unset| unset.name == PROJECT_NAME);
        let loaded = match is_used {
            false => loaded,
            true => {
                variables.insert(PROJECT_NAME.to_owned(), name.clone());
                let known = |name: &str| variable(&variables, name);
                load(&sources, &Outside { variables: &known, read: &read }).map_err(refused)?
            }
        };
        let loaded = Loaded { unset: unset.into_iter().chain(loaded.unset).collect(), ..loaded };
        let known = |name: &str| variable(&variables, name);
        let profiles = match self.profile.as_slice() {
            // Where nobody names one, services with the profile '' are meant, as in Compose.
            [] => {
                let listed = known("COMPOSE_PROFILES").unwrap_or_default();
                listed.split(',').map(|name| name.trim().to_owned()).collect()
            }
            profiles => profiles.to_vec(),
        };
        Ok(Project {
            name,
            loaded,
            folder,
            variables,
            profiles,
            builds: false,
            prunes: false,
            allows_writable_secrets: true,
            volumes: BTreeSet::new(),
            services: Vec::new(),
        })
    }

    /// Those that `COMPOSE_FILE` names, or else what lies in this folder.
    fn chosen(&self) -> Result<Vec<PathBuf>, Error> {
        let (variables, _) = self.variables(Path::new(""))?;
        let known = |name: &str| variable(&variables, name).filter(|value| !value.is_empty());
        let Some(listed) = known("COMPOSE_FILE") else { return found() };
        let separator = known("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
        Ok(listed.split(&separator).map(PathBuf::from).collect())
    }

    /// The shell's come first, then those of the files; and what these use without having it.
    fn variables(&self, folder: &Path) -> Result<(BTreeMap<String, String>, Vec<Unset>), Error> {
        let files = match self.env_file.as_slice() {
            // As in Compose: that of this folder has the last word.
            [] => {
                let mut files = vec![folder.join(".env"), PathBuf::from(".env")];
                files.dedup_by_key(|file| file.canonicalize().ok());
                files.retain(|file| file.is_file());
                files
            }
            files => files.to_vec(),
        };
        let (mut variables, mut unset) = (BTreeMap::new(), Vec::new());
        for file in files {
            let shown = file.strip_prefix(".").unwrap_or(&file).display();
            let text =
                open(&file).map_err(|problem| Error::usage(format!("{shown}: {problem}")))?;
            let read = {
                let known = |name: &str| variable(&variables, name);
                read_env_file(&text, &known)
                    .map_err(|(line, problem)| Error::usage(format!("{shown}:{line}: {problem}")))?
            };
            let place = |line| SourcePlace { file: shown.to_string().into(), line };
            let names = read.unset.into_iter();
            let dollar = Unset::IN_QUOTES;
            unset.extend(names.map(|(line, name)| Unset { name, place: place(line), dollar }));
            variables.extend(read.pairs.into_iter().filter_map(|(key, value)| Some((key, value?))));
        }
        Ok((variables, unset))
    }
}

impl Project {
    /// The file as it is understood, also where it takes values from outside, with what the stack has of it.
    pub fn whole(&self, stack: &Stack) -> Node {
        let mut root = self.loaded.root.clone();
        keep_services(&mut root, |key| stack.has(key));
        let name = root.made_text(&self.name);
        if let Some(map) = root.map_mut() {
            map.put_first("name", name);
        }
        let services = root.map_mut().and_then(|root| root.get_mut("services")?.map_mut());
        for (_, service) in services.into_iter().flat_map(|services| services.iter_mut()) {
            let own =
                service.map_mut().and_then(|service| service.get_mut("environment")?.map_mut());
            for (key, node) in own.into_iter().flat_map(|own| own.iter_mut()) {
                if let Some(value) = variable(&self.variables, key).filter(|_| node.is_null()) {
                    *node = node.made_text(value);
                }
            }
        }
        root
    }

    /// What it asks for.
    pub fn read(&self) -> Result<Stack, Error> {
        self.with_surroundings(|around| stack::read(&self.loaded.root, around)).map_err(refused)
    }

    /// The same before the cluster was asked. It may have the volume of a folder that is too large to send along.
    pub fn read_alone(&self) -> Result<Stack, Error> {
        let root = &self.loaded.root;
        let read = self.with_surroundings(|around| {
            let volumes = &stack::written_folders(root, around);
            stack::read(root, &Surroundings { volumes, ..*around })
        });
        read.map_err(refused)
    }

    pub fn with_surroundings<T>(&self, read: impl FnOnce(&Surroundings<'_>) -> T) -> T {
        let variables = |name: &str| variable(&self.variables, name);
        let around = Surroundings {
            name: &self.name,
            folder: &self.folder,
            variables: &variables,
            profiles: &self.profiles,
            builds: self.builds,
            volumes: &self.volumes,
            services: &self.services,
            prunes: self.prunes,
            allows_writable_secrets: self.allows_writable_secrets,
        };
        read(&around)
    }

    /// From now on it is read beside what the cluster has.
    pub fn learn(&mut self, present: &Present) {
        self.volumes = present.volumes.iter().map(|volume| volume.name.clone()).collect();
        self.services.clone_from(&present.services);
    }

    /// Checks whether all managers accept writable secrets, if the stack has any. Otherwise private files stay configs, so
    /// that the stack can also be deployed during an upgrade.
    pub async fn check_writable_secrets(&mut self, client: &mut Client) -> Result<(), Error> {
        // A deployed secret shows that they are accepted, and must not turn into a config that users can read.
        let is_in_use = self.services.iter().flat_map(|it| &it.spec).any(has_writable_secret);
        if !is_in_use && self.read()?.services.iter().any(|it| has_writable_secret(&it.spec)) {
            let listed = client.list_managers(ListManagersRequest::default()).await?;
            self.allows_writable_secrets = !has_manager_before_0_4(&listed);
        }
        Ok(())
    }

    /// As [`Self::read`], and prints each deviation from the file.
    pub fn stack(&self, invocation: &mut Invocation) -> Result<Stack, Error> {
        let unset = self.loaded.unset.iter();
        let unset: Vec<String> =
            unset.map(|unset| format!("{}: {}", unset.place, unset.effect())).collect();
        for line in &unset {
            invocation.printer.say(&format!("warning: {line}"));
        }
        let stack = self.read()?;
        // Services may have the same file of variables as the Compose file.
        let is_reported =
            |notice: &Notice| unset.contains(&format!("{}: {}", notice.at, notice.effect));
        let notices = stack.notices.iter().filter(|notice| !is_reported(notice));
        for line in notice_lines(notices) {
            invocation.printer.say(&format!("notice: {line}"));
        }
        Ok(stack)
    }
}

fn has_writable_secret(spec: &ServiceSpec) -> bool {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    let options = containers.flat_map(|container| &container.options);
    let mut files = options.flat_map(|options| &options.files);
    files.any(|using| using.writable && using.kind() == FileKind::Secret)
}

/// A new leader does not know the version of a manager that is down, but it knows the command set. Older managers
/// report only versions.
fn has_manager_before_0_4(listed: &ListManagersResponse) -> bool {
    let is_older =
        |version: &str| ["0.1.", "0.2.", "0.3."].iter().any(|release| version.starts_with(release));
    // A leader reports 0 for a few seconds after it finds that a manager has not yet responded.
    (ClusterVersion::V0_2..ClusterVersion::V0_4).contains(&listed.common_command_set.into())
        || listed.managers.iter().any(|manager| is_older(&manager.version))
}

/// What a deploy cannot do without.
pub fn refuse_missing(missing: &[Problem]) -> Result<(), Error> {
    let all: Vec<String> = missing.iter().map(ToString::to_string).collect();
    if all.is_empty() { Ok(()) } else { Err(Error::usage(all.join("; "))) }
}

/// For commands that can do without what is missing.
pub fn warn_of_missing(missing: &[Problem], invocation: &mut Invocation) {
    for missing in missing {
        invocation.printer.say(&format!("warning: `stack deploy` refuses this: {missing}"));
    }
}

const OTHERS_NAMED: usize = 12;

/// A line for each effect, with the first place that it is about.
fn notice_lines<'a>(notices: impl Iterator<Item = &'a Notice>) -> Vec<String> {
    let mut effects: Vec<(&str, Vec<&str>)> = Vec::new();
    for Notice { at, effect } in notices {
        match effects.iter_mut().find(|(known, _)| known == effect) {
            Some((_, places)) if places.contains(&at.as_str()) => {}
            Some((_, places)) => places.push(at),
            None => effects.push((effect, vec![at])),
        }
    }
    let line = |(effect, places): (&str, Vec<&str>)| match places.as_slice() {
        ["", ..] | [] => effect.to_owned(),
        [first, others @ ..] => {
            // The line of the first is enough to find them all.
            let keys = others.iter().take(OTHERS_NAMED);
            let keys = keys.map(|at| at.rsplit_once(": ").map_or(*at, |(_, key)| key));
            let mut named: Vec<String> =
                [*first].into_iter().chain(keys).map(str::to_owned).collect();
            if let Some(more @ 1..) = others.len().checked_sub(OTHERS_NAMED) {
                named.push(format!("and {more} more"));
            }
            format!("{}: {effect}", named.join(", "))
        }
    };
    effects.into_iter().map(line).collect()
}

pub fn refused(problem: Problem) -> Error {
    Error::usage(problem.to_string())
}

fn variable(of_files: &BTreeMap<String, String>, name: &str) -> Option<String> {
    std::env::var(name).ok().or_else(|| of_files.get(name).cloned())
}

fn found() -> Result<Vec<PathBuf>, Error> {
    // As Compose: the nearest folder, from this one on up.
    let whole = std::env::current_dir().unwrap_or_default();
    let folders = whole.ancestors().scan(PathBuf::new(), |way, _| {
        let folder = way.clone();
        way.push("..");
        Some(folder)
    });
    let found = folders.flat_map(|folder| NAMES.map(|name| (folder.clone(), name)));
    let (folder, first) =
        found.into_iter().find(|(folder, name)| folder.join(name).is_file()).ok_or_else(|| {
            let names = NAMES.join(", ");
            Error::usage(format!("neither this folder nor those around it have one of {names}"))
                .hint("name a file with -c")
        })?;
    let mut files = vec![folder.join(first)];
    if let Some((stem, end)) = first.rsplit_once('.') {
        let over = folder.join(format!("{stem}.override.{end}"));
        files.extend(over.is_file().then_some(over));
    }
    Ok(files)
}

fn open(path: &Path) -> Result<String, String> {
    let file = fs::File::open(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => "there is no such file".to_owned(),
        _ => error.to_string(),
    })?;
    text(file)
}

fn text(source: impl std::io::Read) -> Result<String, String> {
    cluster_input::text::read(source.take(BYTES_MAX + 2), BYTES_MAX)
        .map_err(|error| error.to_string())
}

/// As Compose makes a name of a folder's.
fn name_of(folder: &Path) -> Result<String, Error> {
    let whole = fs::canonicalize(folder).unwrap_or_else(|_| folder.to_owned());
    let name =
        whole.file_name().map(|name| name.to_string_lossy().to_lowercase()).unwrap_or_default();
    let name: String =
        name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).collect();
    match name.trim_matches(['-', '_']) {
        "" => Err(Error::usage("the stack has no name")
            .hint("write one behind the command, such as shop")),
        name => Ok(name.to_owned()),
    }
}
