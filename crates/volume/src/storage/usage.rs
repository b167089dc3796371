//! How much the data of volumes takes, for people who ask.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_pb::dispatcher::v1 as pb;

use super::image_files;
use crate::orders::copy_from_pb;
use crate::volumes::Volumes;

/// Counting the files of all copies together.
const PATIENCE: Duration = Duration::from_secs(1);
/// What `st_blocks` counts.
const BLOCK: u64 = 512;

/// Of these copies, those that are here. Blocking.
pub fn measure(volumes: &Volumes, wanted: Vec<pb::SizedPart>) -> Vec<pb::MeasuredPart> {
    let until = Instant::now() + PATIENCE;
    let measured = wanted.into_iter().filter_map(|part| {
        let folder = volumes.node.data.part(&copy_from_pb(part.copy.clone()?).ok()?);
        if !folder.exists() {
            return None;
        }
        let known = pb::MeasuredPart { copy: part.copy, ..pb::MeasuredPart::default() };
        if part.size_bytes == 0 {
            return Some(pb::MeasuredPart { used_bytes: used(&folder, until).ok(), ..known });
        }
        let measure = image_files::measure(&folder, part.size_bytes).ok().flatten()?;
        Some(pb::MeasuredPart {
            used_bytes: Some(measure.used_bytes),
            size_bytes: measure.size_bytes,
            lacks_room: measure.lacks.unwrap_or_default().to_owned(),
            age_ms: volumes.findings.age_ms(&folder),
            ..known
        })
    });
    measured.collect()
}

/// What the folder takes of the disk.
fn used(folder: &Path, until: Instant) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(folder)? {
        if Instant::now() > until {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let entry = entry?;
        let metadata = match entry.metadata() {
            // Programs go on meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        // A file of several names counts in parts.
        bytes +=
            metadata.blocks() * BLOCK / if metadata.is_dir() { 1 } else { metadata.nlink().max(1) };
        if metadata.is_dir() {
            bytes += used(&entry.path(), until)?;
        }
    }
    Ok(bytes)
}
