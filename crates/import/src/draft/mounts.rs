//! Converts mounts. A container's `Binds` and `VolumesFrom` are first normalized to the mount format of Swarm services.

use cluster_compose::YamlNode;
use serde_json::{Value, json};

use super::{DraftWriter, volumes};
use crate::fields::{JsonFields, json_array, json_str, json_strings};
use crate::tree::{YamlMapBuilder, yaml_map};
use crate::{ApplicationMember, Severity};

pub enum ComposeMount {
    /// An entry of `volumes`, in the long syntax.
    Long(YamlNode),
    /// An entry of `tmpfs`, the only syntax that can express all tmpfs options.
    Tmpfs(String),
}

pub fn add_mounts(mounts: Vec<ComposeMount>, service: &mut YamlMapBuilder) {
    let (mut volume_entries, mut tmpfs) = (Vec::new(), Vec::new());
    for mount in mounts {
        match mount {
            ComposeMount::Long(node) => volume_entries.push(node),
            ComposeMount::Tmpfs(text) => tmpfs.push(text),
        }
    }
    service.list("volumes", volume_entries).unique_strings("tmpfs", tmpfs);
}

pub fn convert_container_mounts(
    writer: &mut DraftWriter<'_>,
    member: &ApplicationMember,
    host_config: &mut JsonFields,
) -> Vec<ComposeMount> {
    // The container's top-level `Mounts` list has the mounts that resulted from these fields.
    host_config.skip(&["Binds", "VolumesFrom", "VolumeDriver"]);
    let tmpfs = host_config.take_pairs("Tmpfs");
    let mut runtime_mounts: Vec<&Value> = json_array(&member.json["Mounts"]).iter().collect();
    runtime_mounts.sort_by_key(|mount| json_str(&mount["Destination"]));
    let mut mounts = host_config.map_items("Mounts", |mount| {
        let target = json_str(mount.peek("Target")).trim_end_matches('/');
        let index = runtime_mounts.iter().position(|entry| entry["Destination"] == target);
        convert_mount(
            writer,
            mount,
            Some(index.map_or(&Value::Null, |index| runtime_mounts.remove(index))),
        )
    });
    for mount in runtime_mounts.into_iter().filter(|mount| mount["Type"] != "tmpfs") {
        let options: Vec<&str> = json_str(&mount["Mode"]).split(',').collect();
        let mut fields = JsonFields::new(
            "Mounts",
            &json!({
                "Type": mount["Type"],
                "Source": if mount["Type"] == "volume" { &mount["Name"] } else { &mount["Source"] },
                "Target": mount["Destination"],
                "ReadOnly": mount["RW"] == false,
                "BindOptions": {"Propagation": mount["Propagation"]},
                "VolumeOptions": {"NoCopy": options.contains(&"nocopy")},
            }),
        );
        if mount["Type"] == "bind" && options.iter().any(|option| option.eq_ignore_ascii_case("z"))
        {
            let text = "Docker labels it for SELinux; containers have no such labels here";
            writer.report(
                Severity::Note,
                &["volumes", self::json_str(&mount["Destination"])],
                text,
            );
        }
        mounts.extend(convert_mount(writer, &mut fields, Some(mount)));
    }
    let to_tmpfs_mount = |(target, options): (String, String)| {
        if options.is_empty() {
            ComposeMount::Tmpfs(target)
        } else {
            ComposeMount::Tmpfs(format!("{target}:{options}"))
        }
    };
    mounts.extend(tmpfs.into_iter().map(to_tmpfs_mount));
    mounts
}

/// Converts one mount. For a container, `runtime_mount` is the matching entry of its top-level `Mounts` list.
pub fn convert_mount(
    writer: &mut DraftWriter<'_>,
    mount: &mut JsonFields,
    runtime_mount: Option<&Value>,
) -> Option<ComposeMount> {
    // `Consistency` has no effect on Linux, and Compose files imply `CreateMountpoint`.
    mount.skip(&["Consistency", "BindOptions.CreateMountpoint"]);
    mount.skip_if_equal("BindOptions.Propagation", "rprivate");
    let kind = Some(mount.take_string("Type"))
        .filter(|kind| !kind.is_empty())
        .unwrap_or("bind".to_owned());
    let (mut source, target) = (mount.take_string("Source"), mount.take_string("Target"));
    let is_read_only = mount.take_bool("ReadOnly");
    if kind == "tmpfs"
        && let Some(tmpfs) = short_tmpfs_mount(mount, &target, is_read_only)
    {
        return Some(tmpfs);
    }
    if kind == "volume" {
        let name = runtime_mount
            .and_then(|runtime_mount| runtime_mount["Name"].as_str())
            .unwrap_or(&source)
            .to_owned();
        source = volumes::declare_volume_once(writer, &name, &target, mount);
    }
    if kind == "bind" {
        report_bind_source(writer, &source, &target);
    }
    let mut volume = yaml_map();
    volume.flag("nocopy", mount.take_bool("VolumeOptions.NoCopy"));
    volume.string("subpath", mount.take_string("VolumeOptions.Subpath"));
    let mut entry = yaml_map();
    entry
        .string("type", kind)
        .string("source", source)
        .string("target", target)
        .flag("read_only", is_read_only)
        .nested(
            "bind",
            yaml_map().string("propagation", mount.take_string("BindOptions.Propagation")),
        )
        .nested("volume", &mut volume)
        .nested("tmpfs", yaml_map().number("size", mount.take_nonzero("TmpfsOptions.SizeBytes")));
    Some(ComposeMount::Long(entry.build()))
}

/// Returns a `tmpfs` entry, or `None` if the long `volumes` syntax can express the mount.
fn short_tmpfs_mount(
    mount: &mut JsonFields,
    target: &str,
    is_read_only: bool,
) -> Option<ComposeMount> {
    mount.skip_if_equal("TmpfsOptions.Mode", 0o1777);
    let mut options: Vec<String> = json_array(&mount.take("TmpfsOptions.Options"))
        .iter()
        .map(|pair| json_strings(pair).join("="))
        .collect();
    options.extend(mount.take_nonzero("TmpfsOptions.Mode").map(|mode| format!("mode={mode:o}")));
    if options.is_empty() {
        return None;
    }
    options.extend(mount.take_nonzero("TmpfsOptions.SizeBytes").map(|size| format!("size={size}")));
    options.extend(is_read_only.then(|| "ro".to_owned()));
    Some(ComposeMount::Tmpfs(format!("{target}:{}", options.join(","))))
}

fn report_bind_source(writer: &mut DraftWriter<'_>, source: &str, target: &str) {
    let docker_root = json_str(&writer.docker.info["DockerRootDir"]);
    let system_paths =
        ["/dev", "/etc/localtime", "/etc/timezone", "/lib", "/proc", "/run", "/sys", "/var/run"];
    let source_is_under =
        |dir: &str| !dir.is_empty() && std::path::Path::new(source).starts_with(dir);
    if source_is_under(docker_root) {
        let text = format!("{source} is Docker's own, and has nothing of the cluster's containers");
        writer.report(Severity::Difference, &["volumes", target], text);
    } else if !writer.application.kind.is_swarm() && !system_paths.into_iter().any(source_is_under)
    {
        let hostname = writer.docker.hostname();
        let text = format!("{source} stays on {hostname}, so `--go` keeps the service there");
        writer.report_generated_only(Severity::Note, &["volumes", target], text);
    }
}
