//! Mounts. A container's `Binds` and `VolumesFrom` are first put into the form that services have.

use cluster_compose::Node;
use serde_json::{Value, json};

use super::{Writer, volumes};
use crate::fields::{Fields, items, text, texts};
use crate::tree::{Block, block};
use crate::{Member, Weight};

pub enum Mount {
    /// An item of `volumes`.
    Long(Node),
    /// An item of `tmpfs`, which alone has all options.
    Memory(String),
}

pub fn add(mounts: Vec<Mount>, service: &mut Block) {
    let (mut long, mut memory) = (Vec::new(), Vec::new());
    for mount in mounts {
        match mount {
            Mount::Long(node) => long.push(node),
            Mount::Memory(text) => memory.push(text),
        }
    }
    service.list("volumes", long).set("tmpfs", memory);
}

pub fn of_container(writer: &mut Writer<'_>, member: &Member, host: &mut Fields) -> Vec<Mount> {
    // `Mounts` at the top has what became of these.
    host.skip(&["Binds", "VolumesFrom", "VolumeDriver"]);
    let memory = host.pairs("Tmpfs");
    let mut actual: Vec<&Value> = items(&member.json["Mounts"]).iter().collect();
    actual.sort_by_key(|mount| text(&mount["Destination"]));
    let mut mounts = host.each("Mounts", |mount| {
        let target = text(mount.peek("Target")).trim_end_matches('/');
        let place = actual.iter().position(|it| it["Destination"] == target);
        write(writer, mount, Some(place.map_or(&Value::Null, |place| actual.remove(place))))
    });
    for mount in actual.into_iter().filter(|mount| mount["Type"] != "tmpfs") {
        let options: Vec<&str> = text(&mount["Mode"]).split(',').collect();
        let mut fields = Fields::new(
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
            writer.remark(Weight::Note, &["volumes", self::text(&mount["Destination"])], text);
        }
        mounts.extend(write(writer, &mut fields, Some(mount)));
    }
    let short = |(target, options): (String, String)| match options.is_empty() {
        true => Mount::Memory(target),
        false => Mount::Memory(format!("{target}:{options}")),
    };
    mounts.extend(memory.into_iter().map(short));
    mounts
}

/// `actual`: for a container, what Docker made of the mount.
pub fn write(writer: &mut Writer<'_>, mount: &mut Fields, actual: Option<&Value>) -> Option<Mount> {
    // The first has no effect on Linux, and the second is what files ask for anyway.
    mount.skip(&["Consistency", "BindOptions.CreateMountpoint"]);
    mount.skip_default("BindOptions.Propagation", "rprivate");
    let kind =
        Some(mount.text("Type")).filter(|kind| !kind.is_empty()).unwrap_or("bind".to_owned());
    let (mut source, target) = (mount.text("Source"), mount.text("Target"));
    let is_read_only = mount.flag("ReadOnly");
    if kind == "tmpfs"
        && let Some(memory) = memory(mount, &target, is_read_only)
    {
        return Some(memory);
    }
    if kind == "volume" {
        let name = actual.and_then(|actual| actual["Name"].as_str()).unwrap_or(&source).to_owned();
        source = volumes::key(writer, &name, &target, mount);
    }
    if kind == "bind" {
        remark_on_folder(writer, &source, &target);
    }
    let mut volume = block();
    volume.flag("nocopy", mount.flag("VolumeOptions.NoCopy"));
    volume.text("subpath", mount.text("VolumeOptions.Subpath"));
    let mut written = block();
    written
        .text("type", kind)
        .text("source", source)
        .text("target", target)
        .flag("read_only", is_read_only)
        .block("bind", block().text("propagation", mount.text("BindOptions.Propagation")))
        .block("volume", &mut volume)
        .block("tmpfs", block().number("size", mount.amount("TmpfsOptions.SizeBytes")));
    Some(Mount::Long(written.done()))
}

/// Unless the long form can say it.
fn memory(mount: &mut Fields, target: &str, is_read_only: bool) -> Option<Mount> {
    mount.skip_default("TmpfsOptions.Mode", 0o1777);
    let mut options: Vec<String> = items(&mount.take("TmpfsOptions.Options"))
        .iter()
        .map(|pair| texts(pair).join("="))
        .collect();
    options.extend(mount.amount("TmpfsOptions.Mode").map(|mode| format!("mode={mode:o}")));
    if options.is_empty() {
        return None;
    }
    options.extend(mount.amount("TmpfsOptions.SizeBytes").map(|size| format!("size={size}")));
    options.extend(is_read_only.then(|| "ro".to_owned()));
    Some(Mount::Memory(format!("{target}:{}", options.join(","))))
}

fn remark_on_folder(writer: &mut Writer<'_>, source: &str, target: &str) {
    let root = text(&writer.docker.info["DockerRootDir"]);
    let of_all =
        ["/dev", "/etc/localtime", "/etc/timezone", "/lib", "/proc", "/run", "/sys", "/var/run"];
    let is_below =
        |folder: &str| !folder.is_empty() && std::path::Path::new(source).starts_with(folder);
    if is_below(root) {
        let text = format!("{source} is Docker's own, and has nothing of the cluster's containers");
        writer.remark(Weight::Difference, &["volumes", target], text);
    } else if !writer.application.kind.is_of_swarm() && !of_all.into_iter().any(is_below) {
        let machine = writer.docker.hostname();
        let text = format!("{source} stays on {machine}, so `--go` keeps the service there");
        writer.remark_on_tree(Weight::Note, &["volumes", target], text);
    }
}
