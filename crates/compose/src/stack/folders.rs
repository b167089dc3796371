//! Folders beside the Compose file that hold data: volumes keep them.
//!
//! Docker creates a missing folder, and all services that mount it or a folder within it see the same files. So the
//! outermost folders become volumes, and the others parts of these. All services count, whatever their profiles.
//!
//! A folder that already has files becomes a volume too, which starts with them: settings cannot be distinguished from
//! data. The exceptions are places that widely used programs only read ([`READ_ALONE`]); such a folder binds no service
//! to a node.
//!
//! *Guarantee.* A folder whose volume exists in the cluster keeps that volume, whatever the file says of other folders
//! and whatever lies beside the file by now. No service loses sight of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::beside::{Beside, is_file};
use super::objects::Objects;
use super::part::Part;

/// The folders that are volumes, each with its volume's name.
#[derive(Debug, Default)]
pub struct Folders(BTreeMap<String, Kept>);

#[derive(Debug)]
struct Kept {
    volume: String,
    /// The cluster has it.
    is_there: bool,
}

/// Where the data of a folder is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFolder {
    pub volume: String,
    /// Within the volume; empty: all of it.
    pub subpath: String,
    /// The cluster has the volume.
    pub is_there: bool,
}

/// Places of settings and pages that images only read, whatever a file says of the mount.
const READ_ALONE: [&str; 16] = [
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

/// Whether containers are known to write nothing at this path.
pub fn reads_alone(target: &str) -> bool {
    READ_ALONE.iter().any(|place| Path::new(target).starts_with(place))
}

impl Folders {
    pub fn of(services: &Part<'_>, objects: &Objects<'_>) -> Self {
        let mut paths: Vec<String> = Vec::new();
        let mut users: BTreeMap<String, usize> = BTreeMap::new();
        for (_, service) in services.services().unwrap_or_default() {
            let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
            let sources = mounts.unwrap_or_default().into_iter();
            let sources: BTreeSet<String> = sources
                .filter_map(|mount| Some(plain(mount.get("source")?.text().ok()?)))
                .collect();
            sources.into_iter().for_each(|source| *users.entry(source).or_default() += 1);
        }
        // Errors are reported later, when the service itself is read.
        for (_, service) in services.services().unwrap_or_default() {
            let mounts = service.get("volumes").and_then(|volumes| volumes.items().ok());
            let mounts = mounts.unwrap_or_default();
            for mount in &mounts {
                paths.extend(place_for_data(mount, &mounts, &users, objects));
            }
        }
        // A folder sorts before its contents.
        paths.sort();
        let mut folders = Self::default();
        for path in paths {
            let volume = volume_of(&path, objects);
            let is_there = objects.has_volume(&volume);
            if is_there || folders.find(&path).is_none() {
                folders.0.insert(path, Kept { volume, is_there });
            }
        }
        folders
    }

    pub fn find(&self, path: &str) -> Option<DataFolder> {
        let path = plain(path);
        // The innermost of the folders that contain the path.
        self.0.iter().rev().find_map(|(outer, kept)| {
            let subpath = match outer.as_str() {
                "" => path.as_str(),
                outer if outer == path => "",
                outer => path.strip_prefix(outer)?.strip_prefix('/')?,
            };
            let Kept { volume, is_there } = kept;
            Some(DataFolder {
                volume: volume.clone(),
                subpath: subpath.to_owned(),
                is_there: *is_there,
            })
        })
    }

    /// Those that lie in a folder, by their paths from it, with their volumes.
    pub fn below(&self, path: &str) -> Vec<(String, String)> {
        let path = plain(path);
        let inner = self.0.iter().filter_map(|(inner, kept)| {
            let below = match path.as_str() {
                "" => inner.as_str(),
                outer => inner.strip_prefix(outer)?.strip_prefix('/')?,
            };
            (!below.is_empty()).then(|| (below.to_owned(), kept.volume.clone()))
        });
        inner.collect()
    }
}

/// The volumes of the outermost folders that exist and may be written.
pub fn written(services: &Part<'_>, objects: &Objects<'_>) -> BTreeSet<String> {
    let services = services.services().unwrap_or_default();
    let mounts = services.iter().filter_map(|(_, service)| service.get("volumes")?.items().ok());
    let folder = |mount: Part<'_>| {
        let text = |key| mount.get(key)?.text().ok();
        let path = objects.relative(text("source").filter(|_| text("type") == Some("bind"))?);
        let is_read = mount.get("read_only").is_some_and(|part| part.switch().unwrap_or(false))
            || reads_alone(text("target")?);
        let is_beside = !path.starts_with('/') && Path::new(&objects.path(&path)).is_dir();
        (is_beside && !is_read).then(|| plain(&path))
    };
    let paths: BTreeSet<String> = mounts.flatten().filter_map(folder).collect();
    let is_outermost = |path: &&String| {
        paths.iter().all(|other| other == *path || !Path::new(path).starts_with(other))
    };
    paths.iter().filter(is_outermost).map(|path| volume_of(path, objects)).collect()
}

/// The volume of a folder, or of a file by itself.
pub fn volume_of(path: &str, objects: &Objects<'_>) -> String {
    objects.own_name(&key_of(&plain(path)))
}

/// The part of a volume's name that stands for a folder. It is stable, differs for each folder, and cannot be the name
/// of a declared volume.
fn key_of(path: &str) -> String {
    const LONGEST: usize = 30;
    let is_good = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let key = path.replace('/', ".");
    let is_exact = path.split('/').all(|part| !part.is_empty() && part.chars().all(is_good))
        && path.ends_with(|c: char| c.is_ascii_alphanumeric())
        && path.len() <= LONGEST;
    if is_exact {
        return format!(".{key}");
    }
    let key: String = key.chars().map(|c| if is_good(c) || c == '.' { c } else { '-' }).collect();
    // The end of a path is more specific than its beginning.
    let key = key[key.len().saturating_sub(LONGEST)..].trim_matches(['.', '-', '_']);
    format!(".{key}-{:08x}", crc32fast::hash(path.as_bytes()))
}

/// The folders below a mount's target that other mounts cover.
pub fn hidden_below(target: &str, mounts: &[Part<'_>]) -> Vec<String> {
    let target = target.trim_end_matches('/');
    let others = mounts.iter().filter_map(|other| other.get("target")?.text().ok());
    let below = others.filter_map(|other| other.strip_prefix(target)?.strip_prefix('/'));
    below.map(|path| path.trim_end_matches('/').to_owned()).collect()
}

fn place_for_data(
    mount: &Part<'_>,
    mounts: &[Part<'_>],
    users: &BTreeMap<String, usize>,
    objects: &Objects<'_>,
) -> Option<String> {
    let text = |key| mount.get(key)?.text().ok();
    let path = objects.relative(text("source").filter(|_| text("type") == Some("bind"))?);
    if path.starts_with('/') {
        return None;
    }
    let is_read = mount.get("read_only").is_some_and(|part| part.switch().unwrap_or(false));
    let hidden = hidden_below(text("target").unwrap_or_default(), mounts);
    let is_for_data = || match objects.look_without(&path, &hidden, mount) {
        Ok(Beside::Nothing) => !is_file(&path),
        // Other services may need to see what one writes there.
        Ok(Beside::Folder(_)) => {
            users.get(&plain(&path)).is_some_and(|users| *users > 1)
                || !reads_alone(text("target").unwrap_or_default())
        }
        Ok(Beside::File(_)) | Err(_) => false,
    };
    let is_there = objects.has_volume(&volume_of(&path, objects));
    (is_there || !is_read && is_for_data()).then(|| plain(&path))
}

/// `./data/` and `data` are one folder.
fn plain(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_folder_has_a_name_of_its_own() {
        assert_eq!(key_of("data"), ".data");
        assert_eq!(key_of("docker/data"), ".docker.data");
        let others = ["a.b", "a/b", "a-b", "", "../a", "~/a", "a b", "data_", &"long/".repeat(20)];
        let keys: std::collections::BTreeSet<String> =
            others.iter().map(|path| key_of(path)).collect();
        assert_eq!(keys.len(), others.len(), "{keys:?}");
        for key in keys {
            let checked = cluster_model::validate::name("", &format!("shop_{key}"));
            assert!(checked.is_ok(), "{key}");
        }
    }
}
