//! Formats container options for `service inspect`, using the names of the flags that set them.

use cluster_model::secrets::{FileKind, FileReference};
use cluster_model::spec::{AttachmentSpec, ContainerOptions};

use super::InspectRows;
use crate::commands::service::options::describe;

/// The default mode of a secret or config.
const DEFAULT_FILE_MODE: u32 = 0o444;

pub fn rows(options: &ContainerOptions) -> InspectRows {
    let format_files = |kind: FileKind| {
        let matching = options.files.iter().filter(|file| file.kind == kind);
        matching.map(format_file).collect::<Vec<_>>().join(", ")
    };
    vec![
        ("networks", options.networks.iter().map(format_network).collect::<Vec<_>>().join(", ")),
        ("secrets", format_files(FileKind::Secret)),
        ("configs", format_files(FileKind::Config)),
        ("options", describe(options).join("; ")),
    ]
}

fn format_network(attachment: &AttachmentSpec) -> String {
    match attachment.aliases.as_slice() {
        [] => attachment.network.clone(),
        aliases => format!("{} (also called {})", attachment.network, aliases.join(", ")),
    }
}

fn format_file(file: &FileReference) -> String {
    let FileReference { name, version, pinned, target, variable, uid, gid, mode, writable, .. } =
        file;
    let location = if variable.is_empty() { target.clone() } else { format!("${variable}") };
    let mut text = format!("{name}@{version} in {location}");
    if *mode != DEFAULT_FILE_MODE && variable.is_empty() {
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
