//! Resolves device names using the vendor-supplied CDI (Container Device Interface) files on the host. A name such as
//! `nvidia.com/gpu=0` expands to device nodes, libraries, environment variables and hooks.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::error::{ErrorContext as _, ShimError};
use crate::shim::device::{ContainerDevices, DeviceNode};

/// Maximum size of a CDI file. Larger files are not read.
const MAX_FILE_BYTES: u64 = 16 << 20;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiSpec {
    /// The device kind, in the form `vendor.com/class`.
    kind: String,
    #[serde(default)]
    devices: Vec<CdiDevice>,
    #[serde(default)]
    container_edits: CdiContainerEdits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiDevice {
    name: String,
    #[serde(default)]
    container_edits: CdiContainerEdits,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CdiContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<CdiDeviceNode>,
    mounts: Vec<CdiMount>,
    hooks: Vec<CdiHook>,
    additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiDeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiMount {
    host_path: PathBuf,
    container_path: PathBuf,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiHook {
    hook_name: String,
    path: PathBuf,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<String>,
    timeout: Option<i64>,
}

/// Adds the device nodes, mounts, variables and hooks (CDI's *container edits*) of the named devices to `devices`, for
/// a container that runs as `uid_gid`. Later directories override earlier ones. An unreadable file makes only its own
/// devices unavailable.
pub fn add_devices(
    devices: &mut ContainerDevices,
    names: &[&str],
    dirs: &[PathBuf],
    uid_gid: (u32, u32),
) -> Result<(), ShimError> {
    let (mut specs, mut read_errors) = (Vec::new(), String::new());
    for path in spec_files(dirs) {
        match read_spec(&path) {
            Ok(spec) => specs.push(spec),
            Err(error) => {
                read_errors.push_str(&format!("; {} cannot be read: {error}", path.display()));
            }
        }
    }
    let mut edits_by_name = BTreeMap::new();
    for (file_index, spec) in specs.iter().enumerate() {
        for device in &spec.devices {
            let name = format!("{}={}", spec.kind, device.name);
            edits_by_name
                .insert(name, (file_index, &spec.container_edits, &device.container_edits));
        }
    }
    let mut applied_files: Vec<usize> = Vec::new();
    for name in names {
        let Some((file_index, common_edits, device_edits)) = edits_by_name.get(*name) else {
            let dirs: Vec<_> = dirs.iter().map(|path| path.display().to_string()).collect();
            let known_names: Vec<_> = edits_by_name.keys().map(String::as_str).collect();
            let available =
                if known_names.is_empty() { "none".to_owned() } else { known_names.join(", ") };
            return Err(ShimError::Refused(format!(
                "device {name} is in no CDI file of this node ({}); there are: {available}{read_errors}",
                dirs.join(", ")
            )));
        };
        // Edits that all devices of a file share are applied only once.
        if !applied_files.contains(file_index) {
            applied_files.push(*file_index);
            common_edits.apply_to(devices, uid_gid)?;
        }
        device_edits.apply_to(devices, uid_gid)?;
    }
    Ok(())
}

/// Returns the device kinds in the host's CDI files, such as `nvidia.com/gpu`, each with its device names.
pub fn kinds(dirs: &[PathBuf]) -> BTreeMap<String, Vec<String>> {
    let mut kinds: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in spec_files(dirs) {
        let spec = match read_spec(&path) {
            Ok(spec) => spec,
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "failed to read a CDI file");
                continue;
            }
        };
        let names = kinds.entry(spec.kind).or_default();
        for device in spec.devices {
            if !names.contains(&device.name) {
                names.push(device.name);
            }
        }
    }
    kinds
}

fn spec_files(dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for dir in dirs {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.retain(|path| {
            path.extension()
                .is_some_and(|extension| ["json", "yaml", "yml"].iter().any(|e| extension == *e))
        });
        paths.sort();
        files.extend(paths);
    }
    files
}

fn read_spec(path: &Path) -> io::Result<CdiSpec> {
    if fs::metadata(path)?.len() > MAX_FILE_BYTES {
        return Err(io::Error::other("the file is too large"));
    }
    // The YAML parser also accepts JSON.
    serde_yaml_ng::from_slice(&fs::read(path)?).map_err(io::Error::other)
}

impl CdiContainerEdits {
    /// Applies the edits to `devices`. Omitted fields get the defaults of the CDI reference library: the container's
    /// user owns the device and may read and write it.
    fn apply_to(
        &self,
        devices: &mut ContainerDevices,
        uid_gid: (u32, u32),
    ) -> Result<(), ShimError> {
        for device in &self.device_nodes {
            let source = device.host_path.as_ref().unwrap_or(&device.path);
            let access = match device.permissions.as_deref().unwrap_or_default() {
                "" => "rwm",
                "none" => "",
                access => access,
            };
            let node = DeviceNode::from_host_path(source, &device.path, access)
                .context(format_args!("device {}", source.display()))?;
            let mut node = node.ok_or_else(|| {
                ShimError::Refused(format!("{} is not a device", source.display()))
            })?;
            node.mode = device.file_mode.unwrap_or(0o666) & 0o7777;
            node.owner = (device.uid.unwrap_or(uid_gid.0), device.gid.unwrap_or(uid_gid.1));
            devices.nodes.push(node);
        }
        devices.env.extend(self.env.iter().cloned());
        devices.groups.extend(self.additional_gids.iter().filter(|group| **group != 0));
        for mount in &self.mounts {
            let mut options = mount.options.clone();
            if !options.iter().any(|option| option == "bind" || option == "rbind") {
                options.push("rbind".to_owned());
            }
            devices.mounts.push(json!({
                "source": mount.host_path, "destination": mount.container_path, "type": "bind",
                "options": options,
            }));
        }
        for hook in &self.hooks {
            let mut entry = json!({"path": hook.path, "args": hook.args, "env": hook.env});
            if let Some(seconds) = hook.timeout {
                entry["timeout"] = json!(seconds);
            }
            devices.hooks.entry(hook.hook_name.clone()).or_default().push(entry);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_default_to_container_user_and_corrupt_files_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        write("a.json", "{ half");
        write(
            "b.yaml",
            "kind: v.com/gpu\ncontainerEdits: {env: [ALL=1]}\ndevices:\n- name: '0'\n  containerEdits:\n    \
             deviceNodes:\n    - {path: /dev/null}\n    - {path: /dev/zero, uid: 0, gid: 5, fileMode: 0o600, \
             permissions: none}\n- name: '1'\n",
        );
        let dirs = [dir.path().to_owned()];
        let mut devices = ContainerDevices::empty();
        add_devices(&mut devices, &["v.com/gpu=0", "v.com/gpu=1"], &dirs, (33, 34)).unwrap();
        assert_eq!(devices.env, ["ALL=1"], "once");
        let nodes: Vec<_> = devices
            .nodes
            .iter()
            .map(|node| (node.owner, node.mode, node.access.as_str()))
            .collect();
        assert_eq!(nodes, [((33, 34), 0o666, "rwm"), ((0, 5), 0o600, "")]);
        let error =
            add_devices(&mut devices, &["v.com/gpu=2"], &dirs, (0, 0)).unwrap_err().to_string();
        assert!(error.contains("there are: v.com/gpu=0, v.com/gpu=1; "), "{error}");
        assert!(error.contains("a.json cannot be read"), "{error}");
    }
}
