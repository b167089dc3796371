//! Maps bind-mounted local data directories to volumes.
//!
//! Docker creates a missing directory, and all services that mount it or one of its subdirectories see the same files.
//! So each outermost directory becomes a volume, and its subdirectories become subpaths of that volume. All services
//! are considered, regardless of their profiles.
//!
//! A directory that already contains files also becomes a volume, seeded with these files, because configuration cannot
//! be distinguished from data. The exceptions are mount targets that common images only read ([`READ_ONLY_TARGETS`]).
//! These directories need no volume, so their services can run on any node.
//!
//! *Guarantee.* A directory whose volume exists in the cluster keeps that volume, even if other mounts in the file or
//! the local files have changed. No service loses access to its data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::field::YamlField;
use super::local_files::{LocalEntry, looks_like_file};
use super::objects::StackObjects;

/// The local directories that are backed by volumes, by normalized path.
#[derive(Debug, Default)]
pub struct DataDirs(BTreeMap<String, BackingVolume>);

#[derive(Debug)]
struct BackingVolume {
    volume: String,
    /// Whether the volume already exists in the cluster.
    volume_exists: bool,
}

/// The volume and subpath that hold a local directory's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDir {
    pub volume: String,
    /// The path within the volume. Empty for the volume's root.
    pub subpath: String,
    /// Whether the volume already exists in the cluster.
    pub volume_exists: bool,
}

/// Mount targets for configuration and web pages that images only read, even if the mount is writable.
const READ_ONLY_TARGETS: [&str; 16] = [
    "/docker-entrypoint-initdb.d",
    "/docker-entrypoint.d",
    "/etc/alertmanager",
    "/etc/caddy",
    "/etc/grafana",
    "/etc/haproxy",
    "/etc/loki",
    "/etc/mysql",
    "/etc/nginx",
    "/etc/php",
    "/etc/prometheus",
    "/etc/promtail",
    "/usr/local/apache2",
    "/usr/local/etc/haproxy",
    "/usr/local/etc/php",
    "/usr/share/nginx",
];

/// Returns whether containers are known never to write to this path.
pub fn is_read_only_target(target: &str) -> bool {
    READ_ONLY_TARGETS.iter().any(|prefix| Path::new(target).starts_with(prefix))
}

impl DataDirs {
    pub fn from_services(services: &YamlField<'_>, objects: &StackObjects<'_>) -> Self {
        let mut paths: Vec<String> = Vec::new();
        let mut mount_counts: BTreeMap<String, usize> = BTreeMap::new();
        for (_, service) in services.service_entries().unwrap_or_default() {
            let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
            let sources = mounts.unwrap_or_default().into_iter();
            let sources: BTreeSet<String> = sources
                .filter_map(|mount| Some(normalize(mount.get("source")?.text().ok()?)))
                .collect();
            sources.into_iter().for_each(|source| *mount_counts.entry(source).or_default() += 1);
        }
        // Errors are ignored here and reported later, when the service is parsed.
        for (_, service) in services.service_entries().unwrap_or_default() {
            let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
            let mounts = mounts.unwrap_or_default();
            for mount in &mounts {
                paths.extend(data_dir_path(mount, &mounts, &mount_counts, objects));
            }
        }
        // A directory sorts before its subdirectories.
        paths.sort();
        let mut dirs = Self::default();
        for path in paths {
            let volume = volume_name(&path, objects);
            let volume_exists = objects.has_volume(&volume);
            if volume_exists || dirs.find(&path).is_none() {
                dirs.0.insert(path, BackingVolume { volume, volume_exists });
            }
        }
        dirs
    }

    pub fn find(&self, path: &str) -> Option<DataDir> {
        let path = normalize(path);
        // Find the innermost data directory that contains the path.
        self.0.iter().rev().find_map(|(outer, backing)| {
            let subpath = match outer.as_str() {
                "" => path.as_str(),
                outer if outer == path => "",
                outer => path.strip_prefix(outer)?.strip_prefix('/')?,
            };
            let BackingVolume { volume, volume_exists } = backing;
            Some(DataDir {
                volume: volume.clone(),
                subpath: subpath.to_owned(),
                volume_exists: *volume_exists,
            })
        })
    }

    /// Returns the data directories inside `path`, each as its relative path and volume name.
    pub fn nested_in(&self, path: &str) -> Vec<(String, String)> {
        let path = normalize(path);
        let inner = self.0.iter().filter_map(|(inner, backing)| {
            let relative = match path.as_str() {
                "" => inner.as_str(),
                outer => inner.strip_prefix(outer)?.strip_prefix('/')?,
            };
            (!relative.is_empty()).then(|| (relative.to_owned(), backing.volume.clone()))
        });
        inner.collect()
    }
}

/// Returns the volume names of the outermost local directories that exist and are mounted writable.
pub fn writable_dir_volume_names(
    services: &YamlField<'_>,
    objects: &StackObjects<'_>,
) -> BTreeSet<String> {
    let services = services.service_entries().unwrap_or_default();
    let mounts = services.iter().filter_map(|(_, service)| service.get("volumes")?.items().ok());
    let writable_dir_path = |mount: YamlField<'_>| {
        let text = |key| mount.get(key)?.text().ok();
        let path = objects.relative_path(text("source").filter(|_| text("type") == Some("bind"))?);
        let is_read_only =
            mount.get("read_only").is_some_and(|field| field.parse_bool().unwrap_or(false))
                || is_read_only_target(text("target")?);
        let is_local_dir = !path.starts_with('/') && Path::new(&objects.local_path(&path)).is_dir();
        (is_local_dir && !is_read_only).then(|| normalize(&path))
    };
    let paths: BTreeSet<String> = mounts.flatten().filter_map(writable_dir_path).collect();
    let is_outermost = |path: &&String| {
        paths.iter().all(|other| other == *path || !Path::new(path).starts_with(other))
    };
    paths.iter().filter(is_outermost).map(|path| volume_name(path, objects)).collect()
}

/// Returns the name of the volume for a local directory or a single file.
pub fn volume_name(path: &str, objects: &StackObjects<'_>) -> String {
    objects.scoped_name(&volume_name_suffix(&normalize(path)))
}

/// Returns the suffix of the volume name for a directory. The suffix is stable, differs for each directory, and cannot
/// collide with a declared volume.
fn volume_name_suffix(path: &str) -> String {
    const MAX_KEY_LEN: usize = 30;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let key = path.replace('/', ".");
    let is_lossless =
        path.split('/').all(|component| !component.is_empty() && component.chars().all(is_allowed))
            && path.ends_with(|c: char| c.is_ascii_alphanumeric())
            && path.len() <= MAX_KEY_LEN;
    if is_lossless {
        return format!(".{key}");
    }
    let key: String =
        key.chars().map(|c| if is_allowed(c) || c == '.' { c } else { '-' }).collect();
    // The end of a path is more specific than its beginning.
    let key = key[key.len().saturating_sub(MAX_KEY_LEN)..].trim_matches(['.', '-', '_']);
    format!(".{key}-{:08x}", crc32fast::hash(path.as_bytes()))
}

/// Returns the paths below `target`, relative to it, that other mounts of the container hide.
pub fn hidden_subpaths(target: &str, mounts: &[YamlField<'_>]) -> Vec<String> {
    let target = target.trim_end_matches('/');
    let targets = mounts.iter().filter_map(|other| other.get("target")?.text().ok());
    let nested = targets.filter_map(|other| other.strip_prefix(target)?.strip_prefix('/'));
    nested.map(|path| path.trim_end_matches('/').to_owned()).collect()
}

/// Returns the normalized source path of a mount, if that path must be backed by a volume.
fn data_dir_path(
    mount: &YamlField<'_>,
    mounts: &[YamlField<'_>],
    mount_counts: &BTreeMap<String, usize>,
    objects: &StackObjects<'_>,
) -> Option<String> {
    let text = |key| mount.get(key)?.text().ok();
    let path = objects.relative_path(text("source").filter(|_| text("type") == Some("bind"))?);
    if path.starts_with('/') {
        return None;
    }
    let is_read_only =
        mount.get("read_only").is_some_and(|field| field.parse_bool().unwrap_or(false));
    let hidden = hidden_subpaths(text("target").unwrap_or_default(), mounts);
    let holds_data = || match objects.read_local_except(&path, &hidden, mount) {
        Ok(LocalEntry::Empty) => !looks_like_file(&path),
        // If several services mount the directory, each may need to see the files that another writes.
        Ok(LocalEntry::Dir(_)) => {
            mount_counts.get(&normalize(&path)).is_some_and(|count| *count > 1)
                || !is_read_only_target(text("target").unwrap_or_default())
        }
        Ok(LocalEntry::File(_)) | Err(_) => false,
    };
    let exists = objects.has_volume(&volume_name(&path, objects));
    (exists || !is_read_only && holds_data()).then(|| normalize(&path))
}

/// Normalizes a path, so that `./data/` equals `data`.
fn normalize(path: &str) -> String {
    let components: Vec<&str> =
        path.split('/').filter(|component| !["", "."].contains(component)).collect();
    components.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_suffixes_are_unique_and_valid() {
        assert_eq!(volume_name_suffix("data"), ".data");
        assert_eq!(volume_name_suffix("docker/data"), ".docker.data");
        let paths = ["a.b", "a/b", "a-b", "", "../a", "~/a", "a b", "data_", &"long/".repeat(20)];
        let keys: std::collections::BTreeSet<String> =
            paths.iter().map(|path| volume_name_suffix(path)).collect();
        assert_eq!(keys.len(), paths.len(), "{keys:?}");
        for key in keys {
            let checked = cluster_model::validate::name("", &format!("shop_{key}"));
            assert!(checked.is_ok(), "{key}");
        }
    }
}
