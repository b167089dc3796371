//! Where contexts are stored, and which one is used. A context names the managers of a cluster, and holds its CA and a
//! user's certificate and key.
//!
//! `$CLUSTERCTL_CONFIG`, or `clusterctl` in `$XDG_CONFIG_HOME` (`~/.config`), holds `contexts/<name>.json` and
//! `current`, the name of the one used by default. The files hold keys, so folder and files are the owner's only.

use std::ffi::OsString;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cluster_identity::Context;
use cluster_input::quote::shown;
use rustix::fs::FlockOperation;

use crate::error::Error;

const NO_CONTEXT: &str = "import the context file that a manager wrote with \
    `clusterctl context import DATA-DIR/admin.json`, or start a lab with `clusterctl lab up`";

/// The file in which managers keep the first administrator's context. Lists of users show its certificate under this name.
pub const ADMIN_FILE: &str = "admin.json";

/// The folder of all contexts.
pub struct Store {
    folder: PathBuf,
}

impl Store {
    /// The store that `clusterctl` uses.
    pub fn of_user() -> Result<Self, Error> {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let config = set("XDG_CONFIG_HOME").map(PathBuf::from);
        let folder = match (set("CLUSTERCTL_CONFIG"), folder(config, set("HOME"))) {
            (Some(folder), _) => PathBuf::from(folder),
            (None, Some(folder)) => folder,
            (None, None) => {
                return Err(Error::usage("there is no home folder to keep contexts in")
                    .hint("set HOME or CLUSTERCTL_CONFIG, or use --context-file"));
            }
        };
        Ok(Self { folder })
    }

    #[cfg(test)]
    pub(crate) fn at(folder: &Path) -> Self {
        Self { folder: folder.to_owned() }
    }

    /// Where it is.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// All names, sorted.
    pub fn names(&self) -> Result<Vec<String>, Error> {
        let folder = self.folder.join("contexts");
        let entries = match fs::read_dir(&folder) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(failed("reading", &folder, &error)),
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter_map(|name| name.strip_suffix(".json").map(str::to_owned))
            .collect();
        names.sort();
        Ok(names)
    }

    /// The name of the default context: the one that was chosen, or else the only one.
    pub fn current(&self) -> Result<Option<String>, Error> {
        let path = self.folder.join("current");
        match fs::read_to_string(&path) {
            Ok(name) if !name.trim().is_empty() => Ok(Some(name.trim().to_owned())),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(failed("reading", &path, &error))
            }
            _ => {
                let mut names = self.names()?;
                Ok(if names.len() == 1 { names.pop() } else { None })
            }
        }
    }

    /// Makes a stored context the default.
    pub fn set_current(&self, name: &str) -> Result<(), Error> {
        self.require(name)?;
        let (path, partial) = (self.folder.join("current"), self.folder.join("current.partial"));
        fs::write(&partial, format!("{name}\n"))
            .and_then(|()| fs::rename(&partial, &path))
            .map_err(|error| failed("writing", &path, &error))
    }

    /// Reads a stored context.
    pub fn load(&self, name: &str) -> Result<Context, Error> {
        self.require(name)?;
        load(&self.path(name))
    }

    /// Stores a context under its name. One of another cluster is overwritten only with `replace`.
    pub fn save(&self, context: &Context, replace: bool) -> Result<(), Error> {
        let path = self.path(&context.name);
        let before = Context::load(&path);
        if !replace && before.is_ok_and(|before| before.cluster_id != context.cluster_id) {
            return Err(Error::refused(format!(
                "there is a context `{}` already, of another cluster",
                context.name
            ))
            .hint("choose another name with --name, or remove it with `clusterctl context rm`"));
        }
        let folder = self.folder.join("contexts");
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .map_err(|error| failed("creating", &folder, &error))?;
        write(&path, context)
    }

    /// Deletes a stored context.
    pub fn remove(&self, name: &str) -> Result<(), Error> {
        self.require(name)?;
        let path = self.path(name);
        fs::remove_file(&path).map_err(|error| failed("removing", &path, &error))?;
        let current = self.folder.join("current");
        let was_current = fs::read_to_string(&current).is_ok_and(|text| text.trim() == name);
        if was_current {
            fs::remove_file(&current).map_err(|error| failed("removing", &current, &error))?;
        }
        Ok(())
    }

    /// The file of a context, whether or not it exists.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join("contexts").join(format!("{name}.json"))
    }

    /// Whether a file is one of these contexts.
    fn holds(&self, path: &Path) -> bool {
        path.parent() == Some(&self.folder.join("contexts"))
    }

    fn require(&self, name: &str) -> Result<(), Error> {
        let known = self.names()?;
        if known.iter().any(|other| other == name) {
            return Ok(());
        }
        let error = Error::refused(format!("there is no context `{}`", shown(name)));
        Err(if known.is_empty() {
            error.hint(NO_CONTEXT)
        } else {
            error.hint(format!("there are {}", known.join(", ")))
        })
    }
}

/// Where a user's contexts are by the XDG Base Directory Specification, which wants relative paths ignored. Those
/// that lie below `~/.config` stay in use until there are others.
fn folder(config: Option<PathBuf>, home: Option<OsString>) -> Option<PathBuf> {
    const NAME: &str = "clusterctl";
    let usual = home.map(|home| PathBuf::from(home).join(".config").join(NAME));
    let chosen = config.filter(|config| config.is_absolute()).map(|config| config.join(NAME));
    let has_contexts = |folder: &PathBuf| folder.join("contexts").is_dir();
    match (chosen, usual) {
        (Some(chosen), Some(usual)) if !has_contexts(&chosen) && has_contexts(&usual) => {
            Some(usual)
        }
        (chosen, usual) => chosen.or(usual),
    }
}

/// Which context to use. By default, the one that `clusterctl` uses without flags.
///
/// The first of these counts: `file`, `name`, `$CLUSTERCTL_CONTEXT_FILE`, `$CLUSTERCTL_CONTEXT`, the current context of
/// the user's [`Store`].
#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// A context file anywhere.
    pub file: Option<PathBuf>,
    /// A context of the user's [`Store`].
    pub name: Option<String>,
}

impl Selection {
    /// Reads the selected context.
    pub fn load(&self) -> Result<Context, Error> {
        load(&self.path()?)
    }

    /// As [`Self::load`], but returns none if nothing selects a context and none is stored.
    pub fn find(&self) -> Result<Option<Context>, Error> {
        self.chosen()?.map(|path| load(&path)).transpose()
    }

    /// The file of the selected context.
    pub fn path(&self) -> Result<PathBuf, Error> {
        let unknown = || Error::refused("no cluster is known here").hint(NO_CONTEXT);
        self.chosen()?.ok_or_else(unknown)
    }

    fn chosen(&self) -> Result<Option<PathBuf>, Error> {
        let set = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        if let Some(path) = &self.file {
            return Ok(Some(path.clone()));
        }
        let known = |store: Store, name: &str| store.require(name).map(|()| Some(store.path(name)));
        if let Some(name) = &self.name {
            return known(Store::of_user()?, name);
        }
        if let Some(path) = set("CLUSTERCTL_CONTEXT_FILE") {
            return Ok(Some(PathBuf::from(path)));
        }
        let store = Store::of_user()?;
        let name = match set("CLUSTERCTL_CONTEXT") {
            Some(name) => Some(name),
            None => store.current()?,
        };
        match name {
            Some(name) => known(store, &name),
            None if store.names()?.is_empty() => Ok(None),
            None => Err(Error::refused("there are several contexts and none is current")
                .hint("choose one with `clusterctl context use NAME` or --context NAME")),
        }
    }
}

/// Reads a context file.
pub fn load(path: &Path) -> Result<Context, Error> {
    Context::load(path).map_err(|error| Error::caused(&error))
}

/// Replaces a context file, under a lock where the file system has locks.
pub fn write(path: &Path, context: &Context) -> Result<(), Error> {
    let _lock = lock(path);
    context.save(path).map_err(|error| Error::caused(&error))
}

/// Whether a context file may be changed automatically: those in the user's [`Store`] may, all others may not.
pub fn is_kept_here(path: &Path) -> bool {
    // Root with a user's home would take the file away from the user.
    let own = rustix::process::geteuid().as_raw();
    Store::of_user().is_ok_and(|store| store.holds(path))
        && fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.uid() == own)
}

/// Stores the addresses of managers that a response carried. A context that cannot be written still works, and the
/// next client receives the same addresses.
pub(crate) fn keep_managers(path: &Path, addresses: &[String]) {
    let _lock = lock(path);
    if let Ok(mut context) = Context::load(path)
        && context.learn(addresses)
    {
        let _ = context.save(path);
    }
}

/// Stores a renewed certificate, unless the old one was replaced meanwhile.
pub(crate) fn keep_renewed(path: &Path, before: &Context, fresh: Context) {
    let _lock = lock(path);
    if let Ok(kept) = Context::load(path)
        && kept.chain_pem == before.chain_pem
    {
        let Context { name, managers, learned, .. } = kept;
        let _ = Context { name, managers, learned, ..fresh }.save(path);
    }
}

/// Locks the folder, since the file itself is replaced.
fn lock(path: &Path) -> Option<fs::File> {
    let folder = fs::File::open(path.parent()?).ok()?;
    rustix::fs::flock(&folder, FlockOperation::LockExclusive).ok()?;
    Some(folder)
}

fn failed(doing: &str, path: &Path, error: &io::Error) -> Error {
    Error::refused(format!("{doing} {}", path.display())).cause(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    #[test]
    fn contexts_are_kept_chosen_and_forgotten() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        assert_eq!(store.current().unwrap(), None);
        assert!(store.load("a").unwrap_err().hint.unwrap().contains("import"));

        let authority = ca("c1");
        store.save(&context(&authority, "a", vec!["127.0.0.1:1".into()]), false).unwrap();
        assert_eq!(store.current().unwrap().as_deref(), Some("a"), "the only one");
        store.save(&context(&authority, "b", vec!["127.0.0.1:1".into()]), false).unwrap();
        assert_eq!(store.current().unwrap(), None, "two, and none chosen");
        store.set_current("b").unwrap();
        assert_eq!(store.current().unwrap().as_deref(), Some("b"));
        assert_eq!(store.load("b").unwrap().name, "b");
        assert!(store.set_current("c").unwrap_err().hint.unwrap().contains("a, b"));
        assert!(store.load("../b").is_err());

        store.remove("b").unwrap();
        assert_eq!(store.current().unwrap().as_deref(), Some("a"));
    }

    #[test]
    fn another_clusters_context_is_not_overwritten_by_accident() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let address = || vec!["127.0.0.1:1".to_owned()];
        store.save(&context(&ca("c1"), "a", address()), false).unwrap();
        let other = context(&ca("c2"), "a", address());
        assert!(store.save(&other, false).is_err());
        store.save(&other, true).unwrap();
        assert_eq!(store.load("a").unwrap().cluster_id, "c2");
    }

    #[test]
    fn contexts_are_where_the_user_keeps_settings_and_older_ones_are_found() {
        let root = tempfile::tempdir().unwrap();
        let (home, config) = (root.path().join("home"), root.path().join("config"));
        let of = |config: Option<&Path>| {
            folder(config.map(Path::to_owned), Some(home.clone().into_os_string()))
        };
        let usual = home.join(".config/clusterctl");
        assert_eq!(of(None), Some(usual.clone()));
        assert_eq!(of(Some(Path::new("relative"))), Some(usual.clone()), "to be ignored");
        assert_eq!(of(Some(&config)), Some(config.join("clusterctl")));
        assert_eq!(folder(Some(config.clone()), None), Some(config.join("clusterctl")));
        fs::create_dir_all(usual.join("contexts")).unwrap();
        assert_eq!(of(Some(&config)), Some(usual), "where the contexts are");
        fs::create_dir_all(config.join("clusterctl/contexts")).unwrap();
        assert_eq!(of(Some(&config)), Some(config.join("clusterctl")));
    }

    #[test]
    fn a_renewed_certificate_takes_the_place_of_the_one_it_came_from_only() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::at(folder.path());
        let authority = ca("c1");
        let make = |managers: &[&str]| {
            context(&authority, "a", managers.iter().map(|one| (*one).to_owned()).collect())
        };
        let (old, fresh, other) = (make(&["a:1"]), make(&["a:1"]), make(&["b:1"]));
        store.save(&old, false).unwrap();
        let path = store.path("a");
        let mut moved = old.clone();
        assert!(moved.learn(&["a:1".into(), "c:1".into()]));
        moved.save(&path).unwrap();
        keep_renewed(&path, &old, fresh.clone());
        let kept = store.load("a").unwrap();
        assert_eq!((&kept.chain_pem, kept.contacts().len()), (&fresh.chain_pem, 2));
        // Somebody imported another one meanwhile.
        other.save(&path).unwrap();
        keep_renewed(&path, &old, fresh);
        assert_eq!(store.load("a").unwrap().chain_pem, other.chain_pem);
    }
}
