//! Container options for people, in the words of the flags that set them.

use cluster_model::secrets::{FileKind, FileUse};
use cluster_model::spec::{Attachment, ContainerOptions};

use super::Rows;
use crate::commands::service::options::describe;

/// The default mode of a secret or config.
const USUAL_MODE: u32 = 0o444;

pub fn rows(options: &ContainerOptions) -> Rows {
    let files = |kind: FileKind| {
        let wanted = options.files.iter().filter(|using| using.kind == kind);
        wanted.map(file).collect::<Vec<_>>().join(", ")
    };
    vec![
        ("networks", options.networks.iter().map(network).collect::<Vec<_>>().join(", ")),
        ("secrets", files(FileKind::Secret)),
        ("configs", files(FileKind::Config)),
        ("options", describe(options).join("; ")),
    ]
}

fn network(attachment: &Attachment) -> String {
    match attachment.aliases.as_slice() {
        [] => attachment.network.clone(),
        aliases => format!("{} (also called {})", attachment.network, aliases.join(", ")),
    }
}

fn file(using: &FileUse) -> String {
    let FileUse { name, version, pinned, target, variable, uid, gid, mode, writable, .. } = using;
    let place = if variable.is_empty() { target.clone() } else { format!("${variable}") };
    let mut text = format!("{name}@{version} in {place}");
    if *mode != USUAL_MODE && variable.is_empty() {
        text.push_str(&format!(" mode {mode:04o}"));
    }
    if (*uid, *gid) != (0, 0) {
        text.push_str(&format!(" of {uid}:{gid}"));
    }
    if *writable {
        text.push_str(" (a copy of its own)");
    }
    if *pinned {
        text.push_str(" (stays at this version)");
    }
    text
}
