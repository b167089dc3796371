//! Packages the running executable and its shared libraries as a container image.
//!
//! A migration runs helper commands in containers on Docker and in the cluster. An image that is built on demand needs
//! neither a registry nor a shell in the user's images, and runs on every host of the same architecture.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use sha2::{Digest as _, Sha256};

/// The path of the executable inside the image.
pub const BINARY_PATH: &str = "/clusterctl";

/// Returns this executable's CPU architecture, in the naming that images and workers use.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}

/// Returns the helper image's name, whose host `registry.invalid` cannot exist. The host is not `localhost`, because
/// workers would give such an image a second name.
pub fn image_name(application: &str) -> String {
    format!("registry.invalid/clusterctl-import:{application}")
}

/// Builds the image as an archive in the format of `docker save`.
pub fn build_archive(name: &str) -> io::Result<Vec<u8>> {
    // This link points to the running executable, even if an upgrade has replaced its file.
    let executable = Path::new("/proc/self/exe");
    // List the shared libraries in the same way as `ldd`. A statically linked executable prints its version instead.
    let mut trace = Command::new(executable);
    trace.arg("--version").env("LD_TRACE_LOADED_OBJECTS", "1").env_remove("LD_PRELOAD");
    let ldd_output = trace.stdin(Stdio::null()).output()?.stdout;
    let mut layer = tar::Builder::new(Vec::new());
    for (image_path, host_path) in parse_libraries(&String::from_utf8_lossy(&ldd_output)) {
        append_file(&mut layer, &image_path, &std::fs::read(host_path)?)?;
    }
    append_file(&mut layer, BINARY_PATH, strip_after_segments(&std::fs::read(executable)?))?;
    let layer = layer.into_inner()?;
    let config = json!({
        "architecture": architecture(),
        "os": "linux",
        "config": { "Entrypoint": [BINARY_PATH], "Env": ["LD_LIBRARY_PATH=/lib"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))] },
    });
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
    let mut archive = tar::Builder::new(Vec::new());
    append_file(&mut archive, "manifest.json", manifest.to_string().as_bytes())?;
    append_file(&mut archive, "config.json", config.to_string().as_bytes())?;
    append_file(&mut archive, "layer.tar", &layer)?;
    archive.into_inner()
}

/// Parses the dynamic linker's output into pairs of a path in the image and a path on this host.
pub(super) fn parse_libraries(ldd_output: &str) -> Vec<(String, &str)> {
    let parse_line = |line| {
        let (names, _) = str::trim(line).rsplit_once(" (0x")?;
        match names.split_once(" => ") {
            Some((name, path)) if name.starts_with('/') => Some((name.to_owned(), path)),
            Some((name, path)) => path.starts_with('/').then(|| (format!("/lib/{name}"), path)),
            // This line is the dynamic linker itself, or the kernel's vDSO, which has no path.
            None => names.starts_with('/').then(|| (names.to_owned(), names)),
        }
    };
    ldd_output.lines().filter_map(parse_line).collect()
}

/// Removes the symbols and debug data that follow the ELF segments, which may be most of the file. Returns the input
/// unchanged if it is not a 64-bit little-endian ELF file.
pub(super) fn strip_after_segments(executable: &[u8]) -> &[u8] {
    let read_uint = |at: usize, size: usize| {
        let bytes = executable.get(at..at.checked_add(size)?)?;
        usize::try_from(bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
            .ok()
    };
    let segments_end = || {
        executable.starts_with(b"\x7fELF\x02\x01").then_some(())?;
        // The ELF header has the offset of the program header table, the size of one entry, and the number of entries.
        let (header_table, header_size, header_count) =
            (read_uint(0x20, 8)?, read_uint(0x36, 2)?, read_uint(0x38, 2)?);
        (0..header_count).try_fold(
            header_table.checked_add(header_size * header_count)?,
            |end, index| {
                let header = header_table + index * header_size;
                let (offset, length) = (read_uint(header + 0x08, 8)?, read_uint(header + 0x20, 8)?);
                Some(end.max(offset.checked_add(length)?))
            },
        )
    };
    segments_end().and_then(|end| executable.get(..end)).unwrap_or(executable)
}

fn append_file(archive: &mut tar::Builder<Vec<u8>>, path: &str, bytes: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(bytes.len() as u64);
    archive.append_data(&mut header, path.trim_start_matches('/'), bytes)
}
