//! Finds and reads Compose files.

mod conversion;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_compose::{
    ComposeError, ComposeSource, LoadContext, LoadedProject, SourceLocation, UnsetVariable, load,
    read_env_file,
};
use cluster_model::validate;

pub use self::conversion::{ComposeProject, fail_if_missing, warn_if_missing};
use super::branch::BranchArg;
use super::cluster_objects::ClusterObjects;
use crate::compat::CompatLevel;

/// Default file names, in the order in which Compose searches for them. Each may have an `.override` file.
const DEFAULT_FILE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const MAX_FILE_BYTES: u64 = 16 << 20;
const PROJECT_NAME_VAR: &str = "COMPOSE_PROJECT_NAME";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct ComposeFileArgs {
    /// Name of the stack (default: `name:` in the file, else the name of its directory)
    #[arg(value_name = "STACK")]
    stack: Option<String>,

    /// Compose file, or `-` for standard input; if repeated, later files override earlier ones (default: $COMPOSE_FILE,
    /// or compose.yaml or docker-compose.yml in this directory)
    #[arg(long = "compose-file", short = 'c', short_alias = 'f', value_name = "FILE")]
    files: Vec<PathBuf>,

    /// File with variables that the Compose file uses (default: .env beside it)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,

    /// Include the services with this profile; `*`: all
    #[arg(long, value_name = "PROFILE")]
    profile: Vec<String>,

    #[command(flatten)]
    pub branch: BranchArg,
}

/// The reason why a project's files cannot be loaded.
pub enum LoadError {
    InFile(ComposeError),
    Other(Error),
}

impl From<Error> for LoadError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::InFile(error) => usage_error(error),
            LoadError::Other(error) => error,
        }
    }
}

impl ComposeFileArgs {
    /// Returns the arguments that select the Compose files of an imported application.
    #[cfg(target_os = "linux")]
    pub fn from_application(application: &cluster_import::Application) -> Self {
        Self {
            stack: Some(application.name.clone()),
            files: application.files.clone(),
            env_file: application.env_files.clone(),
            profile: application.profiles.clone(),
            branch: BranchArg::default(),
        }
    }

    /// Refuses to create a stack whose name is that of a file, which the user meant to pass with `-c`.
    pub fn reject_file_as_name(
        &self,
        cluster: &ClusterObjects,
        compat: CompatLevel,
    ) -> Result<(), Error> {
        let is_file_name =
            |name: &&String| [".yaml", ".yml"].iter().any(|suffix| name.ends_with(suffix));
        match self
            .stack
            .as_ref()
            .filter(is_file_name)
            .filter(|_| !compat.expects(crate::compat::Release::V0_4))
        {
            Some(name)
                if self.files.is_empty() && cluster.stack_services(name).next().is_none() =>
            {
                Err(Error::usage(format!(
                    "`{name}` would be the name of a new stack, not the file to deploy"
                ))
                .hint(format!("write `-c {name}` to deploy that file")))
            }
            _ => Ok(()),
        }
    }

    pub fn load_project(&self) -> Result<ComposeProject, LoadError> {
        self.load_with_placeholder(None)
    }

    /// Loads a project whose caller needs only the names of the stack and its services. Required variables may be unset,
    /// unless the stack's name depends on them.
    pub fn load_for_names(&self) -> Result<ComposeProject, Error> {
        self.load_project().or_else(|error| {
            match ["1", "2"].map(|value| self.load_with_placeholder(Some(value))) {
                [Ok(project), Ok(other)] if project.name == other.name => Ok(project),
                _ => Err(error.into()),
            }
        })
    }

    /// `placeholder` is the value of every unset variable.
    fn load_with_placeholder(
        &self,
        placeholder: Option<&str>,
    ) -> Result<ComposeProject, LoadError> {
        let mut files = match self.files.as_slice() {
            [] => self.default_files()?,
            files => files.to_vec(),
        };
        // Relative paths start from the directory of the first file, or from the current directory for standard input.
        let first_dir = files.first().and_then(|file| file.parent()).unwrap_or(Path::new(""));
        let dir =
            if first_dir == Path::new("") { PathBuf::from(".") } else { first_dir.to_owned() };
        let (mut variables, unset) = self.read_env_files(&dir)?;
        self.branch.add_inputs(first_dir.to_owned(), &mut files, &mut variables);
        let lookup = |name: &str| lookup_variable(&variables, name);
        let mut sources = Vec::new();
        for file in &files {
            let (name, text) = match file.to_str() {
                Some("-") => ("standard input".to_owned(), read_text(std::io::stdin())),
                _ => (file.display().to_string(), read_path(file)),
            };
            let text = text.map_err(|problem| Error::usage(format!("{name}: {problem}")))?;
            sources.push(ComposeSource { name, text });
        }
        let read_file = |path: &str| read_path(&dir.join(path));
        let lookup_variable_or_placeholder =
            |name: &str| lookup(name).or_else(|| placeholder.map(str::to_owned));
        let loaded = load(
            &sources,
            &LoadContext {
                lookup_variable: &lookup_variable_or_placeholder,
                read_file: &read_file,
            },
        )
        .map_err(LoadError::InFile)?;
        let name_in_file = loaded.root.map().and_then(|root| root.text("name")).map(str::to_owned);
        let name = self.stack.clone().or_else(|| lookup(PROJECT_NAME_VAR)).or(name_in_file);
        let name = name.map_or_else(|| name_from_dir(&dir), Ok)?;
        // The stack's name is the prefix of its objects' names, so it must be valid as such.
        if validate::name("", &format!("{name}_x")).is_err() {
            let message = format!("`{name}` is no name for a stack");
            return Err(Error::usage(message)
                .hint("use up to 61 letters, digits and inner `-`, `_` or `.`, such as shop")
                .into());
        }
        // The file may refer to its own project name, which is only known after the file was read once.
        let uses_project_name =
            loaded.unset_variables.iter().any(|unset| unset.name == PROJECT_NAME_VAR);
        let loaded = if uses_project_name {
            variables.insert(PROJECT_NAME_VAR.to_owned(), name.clone());
            let lookup = |name: &str| lookup_variable(&variables, name);
            load(&sources, &LoadContext { lookup_variable: &lookup, read_file: &read_file })
                .map_err(LoadError::InFile)?
        } else {
            loaded
        };
        let loaded = LoadedProject {
            unset_variables: unset.into_iter().chain(loaded.unset_variables).collect(),
            ..loaded
        };
        let lookup = |name: &str| lookup_variable(&variables, name);
        let profiles = match self.profile.as_slice() {
            // As in Compose, if no profile is selected, services with the profile '' are enabled.
            [] => {
                let list = lookup("COMPOSE_PROFILES").unwrap_or_default();
                list.split(',').map(|name| name.trim().to_owned()).collect()
            }
            profiles => profiles.to_vec(),
        };
        Ok(ComposeProject {
            name,
            loaded,
            files: files.into_iter().zip(sources.into_iter().map(|source| source.text)).collect(),
            dir,
            variables,
            profiles,
            builds_images: false,
            prunes_orphans: false,
            allows_writable_secrets: true,
            has_dns_hook: false,
            has_safe_updates_default: false,
            compat: CompatLevel::default(),
            cluster_volumes: BTreeSet::new(),
            cluster_services: Vec::new(),
            branch: None,
        })
    }

    /// Returns the files that `COMPOSE_FILE` lists, or else the default files in the current directory or its parents.
    fn default_files(&self) -> Result<Vec<PathBuf>, Error> {
        let (variables, _) = self.read_env_files(Path::new(""))?;
        let lookup =
            |name: &str| lookup_variable(&variables, name).filter(|value| !value.is_empty());
        let Some(list) = lookup("COMPOSE_FILE") else { return find_compose_files() };
        let separator = lookup("COMPOSE_PATH_SEPARATOR").unwrap_or_else(|| ":".to_owned());
        Ok(list.split(&separator).map(PathBuf::from).collect())
    }

    /// Reads the env files. Returns their variables, and the unset variables that they refer to. In lookups, the
    /// process environment takes precedence over these files.
    fn read_env_files(
        &self,
        dir: &Path,
    ) -> Result<(BTreeMap<String, String>, Vec<UnsetVariable>), LoadError> {
        let files = match self.env_file.as_slice() {
            // As in Compose, the `.env` of the current directory takes precedence.
            [] => {
                let mut files = vec![dir.join(".env"), PathBuf::from(".env")];
                files.dedup_by_key(|file| file.canonicalize().ok());
                files.retain(|file| file.is_file());
                files
            }
            files => files.to_vec(),
        };
        let (mut variables, mut unset) = (BTreeMap::new(), Vec::new());
        for file in files {
            let path = file.strip_prefix(".").unwrap_or(&file).display();
            let text =
                read_path(&file).map_err(|problem| Error::usage(format!("{path}: {problem}")))?;
            let location = |line| SourceLocation { file: path.to_string().into(), line };
            let parsed = {
                let lookup = |name: &str| lookup_variable(&variables, name);
                read_env_file(&text, &lookup).map_err(|(line, problem)| {
                    LoadError::InFile(ComposeError::new(location(line), problem))
                })?
            };
            let names = parsed.unset_variables.into_iter();
            let escape_hint = UnsetVariable::ENV_FILE_HINT;
            unset.extend(names.map(|(line, name)| UnsetVariable {
                name,
                location: location(line),
                escape_hint,
            }));
            variables
                .extend(parsed.pairs.into_iter().filter_map(|(key, value)| Some((key, value?))));
        }
        Ok((variables, unset))
    }
}

pub fn usage_error(problem: ComposeError) -> Error {
    Error::usage(problem.to_string())
}

fn lookup_variable(from_files: &BTreeMap<String, String>, name: &str) -> Option<String> {
    std::env::var(name).ok().or_else(|| from_files.get(name).cloned())
}

fn find_compose_files() -> Result<Vec<PathBuf>, Error> {
    // As in Compose, search the current directory and then its parents.
    let cwd = std::env::current_dir().unwrap_or_default();
    let dirs = cwd.ancestors().scan(PathBuf::new(), |relative, _| {
        let dir = relative.clone();
        relative.push("..");
        Some(dir)
    });
    let candidates = dirs.flat_map(|dir| DEFAULT_FILE_NAMES.map(|name| (dir.clone(), name)));
    let (dir, file_name) =
        candidates.into_iter().find(|(dir, name)| dir.join(name).is_file()).ok_or_else(|| {
            let names = DEFAULT_FILE_NAMES.join(", ");
            Error::usage(format!("neither this directory nor its parents have one of {names}"))
                .hint("name a file with -c")
        })?;
    let mut files = vec![dir.join(file_name)];
    if let Some((stem, extension)) = file_name.rsplit_once('.') {
        let override_file = dir.join(format!("{stem}.override.{extension}"));
        files.extend(override_file.is_file().then_some(override_file));
    }
    Ok(files)
}

fn read_path(path: &Path) -> Result<String, String> {
    let file = fs::File::open(path).map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => "there is no such file".to_owned(),
        _ => error.to_string(),
    })?;
    read_text(file)
}

fn read_text(source: impl std::io::Read) -> Result<String, String> {
    cluster_input::text::read(source.take(MAX_FILE_BYTES + 2), MAX_FILE_BYTES)
        .map_err(|error| error.to_string())
}

/// Derives the stack's name from a directory name, as Compose does.
fn name_from_dir(dir: &Path) -> Result<String, Error> {
    let absolute = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
    let name =
        absolute.file_name().map(|name| name.to_string_lossy().to_lowercase()).unwrap_or_default();
    let name: String =
        name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).collect();
    match name.trim_matches(['-', '_']) {
        "" => Err(Error::usage("the stack has no name")
            .hint("write one behind the command, such as shop")),
        name => Ok(name.to_owned()),
    }
}
