//! Devices by name, as vendors describe them in the machine's CDI files (Container Device Interface):
//! `nvidia.com/gpu=0` stands for nodes, libraries, variables and hooks.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::error::{Context as _, ShimError};
use crate::shim::device::{Given, Node};

/// Larger files are not ours to read.
const MAX_FILE: u64 = 16 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Description {
    /// `vendor.com/class`.
    kind: String,
    #[serde(default)]
    devices: Vec<Device>,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Edits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: PathBuf,
    container_path: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    hook_name: String,
    path: PathBuf,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    timeout: Option<i64>,
}

/// Adds what the named devices bring to a container of `user`. Later folders win over earlier ones. A file that
/// cannot be read takes only its own devices along.
pub fn add(
    given: &mut Given,
    names: &[&str],
    folders: &[PathBuf],
    user: (u32, u32),
) -> Result<(), ShimError> {
    let (mut descriptions, mut unread) = (Vec::new(), String::new());
    for path in files(folders) {
        match read(&path) {
            Ok(description) => descriptions.push(description),
            Err(error) => {
                unread.push_str(&format!("; {} cannot be read: {error}", path.display()));
            }
        }
    }
    let mut known = BTreeMap::new();
    for (file, description) in descriptions.iter().enumerate() {
        for device in &description.devices {
            let name = format!("{}={}", description.kind, device.name);
            known.insert(name, (file, &description.container_edits, &device.container_edits));
        }
    }
    let mut used: Vec<usize> = Vec::new();
    for name in names {
        let Some((file, common, own)) = known.get(*name) else {
            let folders: Vec<_> = folders.iter().map(|path| path.display().to_string()).collect();
            let all: Vec<_> = known.keys().map(String::as_str).collect();
            let there = if all.is_empty() { "none".to_owned() } else { all.join(", ") };
            return Err(ShimError::Refused(format!(
                "device {name} is in no CDI file of this node ({}); there are: {there}{unread}",
                folders.join(", ")
            )));
        };
        // What all devices of a file need comes once.
        if !used.contains(file) {
            used.push(*file);
            common.add_to(given, user)?;
        }
        own.add_to(given, user)?;
    }
    Ok(())
}

/// Kinds of devices that the machine's files describe, such as `nvidia.com/gpu`, with the devices' names.
pub fn kinds(folders: &[PathBuf]) -> BTreeMap<String, Vec<String>> {
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in files(folders) {
        let description = match read(&path) {
            Ok(description) => description,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "a CDI file cannot be read");
                continue;
            }
        };
        let names = kinds.entry(description.kind).or_default();
        for device in description.devices {
            if !names.contains(&device.name) {
                names.push(device.name);
            }
        }
    }
    kinds
}

fn files(folders: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for folder in folders {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.retain(|path| {
            path.extension().is_some_and(|end| ["json", "yaml", "yml"].iter().any(|e| end == *e))
        });
        paths.sort();
        files.extend(paths);
    }
    files
}

fn read(path: &Path) -> io::Result<Description> {
    if fs::metadata(path)?.len() > MAX_FILE {
        return Err(io::Error::other("it is too large"));
    }
    // JSON is YAML, too.
    serde_yaml_ng::from_slice(&fs::read(path)?).map_err(io::Error::other)
}

impl Edits {
    /// What the files leave open is as the specification's own library fills it in: a device belongs to the
    /// container's user, who reads and writes it.
    fn add_to(&self, given: &mut Given, user: (u32, u32)) -> Result<(), ShimError> {
        for device in &self.device_nodes {
            let source = device.host_path.as_ref().unwrap_or(&device.path);
            let access = match device.permissions.as_deref().unwrap_or_default() {
                "" => "rwm",
                "none" => "",
                access => access,
            };
            let node = Node::of(source, &device.path, access)
                .context(format_args!("device {}", source.display()))?;
            let mut node = node.ok_or_else(|| {
                ShimError::Refused(format!("{} is not a device", source.display()))
            })?;
            node.mode = device.file_mode.unwrap_or(0o666) & 0o7777;
            node.owner = (device.uid.unwrap_or(user.0), device.gid.unwrap_or(user.1));
            given.nodes.push(node);
        }
        given.env.extend(self.env.iter().cloned());
        given.groups.extend(self.additional_gids.iter().filter(|group| **group != 0));
        for mount in &self.mounts {
            let mut options = mount.options.clone();
            if !options.iter().any(|option| option == "bind" || option == "rbind") {
                options.push("rbind".to_owned());
            }
            given.mounts.push(json!({
                "source": mount.host_path, "destination": mount.container_path, "type": "bind",
                "options": options,
            }));
        }
        for hook in &self.hooks {
            let mut entry = json!({"path": hook.path, "args": hook.args, "env": hook.env});
            if let Some(seconds) = hook.timeout {
                entry["timeout"] = json!(seconds);
            }
            given.hooks.entry(hook.hook_name.clone()).or_default().push(entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_belong_to_the_user_and_a_damaged_file_stops_no_other() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        write("a.json", "{ half");
        write(
            "b.yaml",
            "kind: v.com/gpu\ncontainerEdits: {env: [ALL=1]}\ndevices:\n- name: '0'\n  containerEdits:\n    \
             deviceNodes:\n    - {path: /dev/null}\n    - {path: /dev/zero, uid: 0, gid: 5, fileMode: 0o600, \
             permissions: none}\n- name: '1'\n",
        );
        let folders = [folder.path().to_owned()];
        let mut given = Given::none();
        add(&mut given, &["v.com/gpu=0", "v.com/gpu=1"], &folders, (33, 34)).unwrap();
        assert_eq!(given.env, ["ALL=1"], "once");
        let nodes: Vec<_> =
            given.nodes.iter().map(|node| (node.owner, node.mode, node.access.as_str())).collect();
        assert_eq!(nodes, [((33, 34), 0o666, "rwm"), ((0, 5), 0o600, "")]);
        let refused = add(&mut given, &["v.com/gpu=2"], &folders, (0, 0)).unwrap_err().to_string();
        assert!(refused.contains("there are: v.com/gpu=0, v.com/gpu=1; "), "{refused}");
        assert!(refused.contains("a.json cannot be read"), "{refused}");
    }
}
