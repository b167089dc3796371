//! The running program as an image, with its libraries and nothing else.
//!
//! A move needs a program of its own in containers of Docker and of the cluster. Made on the spot, it needs no registry
//! and no shell in anybody's image, and fits every machine of this architecture.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use sha2::{Digest as _, Sha256};

/// Where the image has the program.
pub const PROGRAM: &str = "/clusterctl";

/// This program's architecture, as images and workers name it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// The name of the image, which no registry has. One below `localhost` would get a second name on workers.
pub fn name(application: &str) -> String {
    format!("registry.invalid/clusterctl-import:{application}")
}

/// An archive as `docker save` writes it.
pub fn archive(name: &str) -> io::Result<Vec<u8>> {
    // The link leads to the program that runs, even if an upgrade has replaced its file.
    let program = Path::new("/proc/self/exe");
    // As `ldd` does it. A static program prints its version instead.
    let mut trace = Command::new(program);
    trace.arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").env_remove("LD_PRELOAD");
    let listed = trace.stdin(Stdio::null()).output()?.stdout;
    let mut layer = tar::Builder::new(Vec::new());
    for (inside, here) in libraries(&String::from_utf8_lossy(&listed)) {
        add(&mut layer, &inside, &std::fs::read(here)?)?;
    }
    add(&mut layer, PROGRAM, loaded_part(&std::fs::read(program)?))?;
    let layer = layer.into_inner()?;
    let config = json!({
        "architecture": architecture(),
        "os": "linux",
        "config": { "Entrypoint": [PROGRAM], "Env": ["LD_LIBRARY_PATH=/lib"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))] },
    });
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
    let mut archive = tar::Builder::new(Vec::new());
    add(&mut archive, "manifest.json", manifest.to_string().as_bytes())?;
    add(&mut archive, "config.json", config.to_string().as_bytes())?;
    add(&mut archive, "layer.tar", &layer)?;
    archive.into_inner()
}

/// From the dynamic linker's list: where the image needs each file, and where it is here.
pub(super) fn libraries(listed: &str) -> Vec<(String, &str)> {
    let library = |line| {
        let (names, _) = str::trim(line).rsplit_once(" (0x")?;
        match names.split_once(" => ") {
            Some((name, path)) if name.starts_with('/') => Some((name.to_owned(), path)),
            Some((name, path)) => path.starts_with('/').then(|| (format!("/lib/{name}"), path)),
            // The linker itself. What has no path is the kernel's.
            None => names.starts_with('/').then(|| (names.to_owned(), names)),
        }
    };
    listed.lines().filter_map(library).collect()
}

/// Without the symbols and debugging data behind the segments, which may be most of the file. All of it, if it is no
/// 64-bit little-endian ELF file.
pub(super) fn loaded_part(program: &[u8]) -> &[u8] {
    let number = |at: usize, size: usize| {
        let bytes = program.get(at..at.checked_add(size)?)?;
        usize::try_from(bytes.iter().rev().fold(0, |all, byte| all << 8 | u64::from(*byte))).ok()
    };
    let end = || {
        program.starts_with(b"\x7fELF\x02\x01").then_some(())?;
        let (table, size, count) = (number(0x20, 8)?, number(0x36, 2)?, number(0x38, 2)?);
        (0..count).try_fold(table.checked_add(size * count)?, |end, index| {
            let entry = table + index * size;
            let (offset, length) = (number(entry + 0x08, 8)?, number(entry + 0x20, 8)?);
            Some(end.max(offset.checked_add(length)?))
        })
    };
    end().and_then(|end| program.get(..end)).unwrap_or(program)
}

fn add(archive: &mut tar::Builder<Vec<u8>>, path: &str, bytes: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(bytes.len() as u64);
    archive.append_data(&mut header, path.trim_start_matches('/'), bytes)
}
