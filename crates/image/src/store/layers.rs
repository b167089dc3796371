//! Layer staging: a layer is unpacked to a scratch directory, shared among the operations that need it, and then
//! committed durably.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use cluster_daemon::lock;

use crate::compression::CompressionFormat;
use crate::digest::Digest;
use crate::error::{ImageError, IoContext, Result};
use crate::import::archive_file::FileSection;
use crate::store::StoreInner;
use crate::store::layout::{PACKED_FILE, ScratchDir};
use crate::unpack;
use crate::unpack::free_space::FreeSpaceGuard;
use crate::unpack::stream::CancelFlag;

/// The zstd level for layers that arrive uncompressed. Packing delays every load, so speed matters more than size.
const PACK_LEVEL: i32 = 1;
const PACK_BUFFER_BYTES: usize = 256 << 10;

/// An unpacked layer that is not at its final path yet. Unless it is committed, it is deleted when its last owner drops
/// it.
#[derive(Debug)]
pub(crate) struct StagedLayer {
    diff_id: Digest,
    dir: PathBuf,
    _scratch: ScratchDir,
}

/// Index of the layers that are unpacked but not committed, so that concurrent operations do not unpack them again.
#[derive(Debug, Default)]
pub(crate) struct StagedLayerIndex(Mutex<HashMap<Digest, Weak<StagedLayer>>>);

impl StagedLayerIndex {
    pub(crate) fn get(&self, diff_id: &Digest) -> Option<Arc<StagedLayer>> {
        lock(&self.0).get(diff_id)?.upgrade()
    }

    fn insert(&self, layer: &Arc<StagedLayer>) {
        // Poisoning is harmless: the weak entries stay valid after a panic.
        let mut layers = lock(&self.0);
        layers.retain(|_, layer| layer.strong_count() > 0);
        layers.insert(layer.diff_id.clone(), Arc::downgrade(layer));
    }
}

impl StoreInner {
    /// Unpacks and verifies a layer, and keeps its packed form. Blocking.
    pub(crate) fn stage_layer(
        &self,
        layer: unpack::LayerInput<FileSection>,
        cancel: CancelFlag,
    ) -> Result<Arc<StagedLayer>> {
        let scratch = self.layout.create_scratch()?;
        let diff_id = layer.diff_id.clone();
        let dir = scratch.path().join(diff_id.hex());
        let fs_dir = dir.join("fs");
        std::fs::create_dir_all(&fs_dir).io_context("creating", &fs_dir)?;
        let (source, packed_path) = (layer.reader.clone(), dir.join(PACKED_FILE));
        let unpack_failed = AtomicBool::new(false);
        let (record, packed) = std::thread::scope(|scope| {
            let packer = scope.spawn(|| write_packed(source, &packed_path, &unpack_failed));
            let record = unpack::unpack_layer(layer, &fs_dir, self.layout.limits, cancel);
            unpack_failed.store(record.is_err(), Ordering::Relaxed);
            (record, packer.join())
        });
        let record = record?;
        packed
            .map_err(|_| ImageError::Interrupted { action: "packing" })?
            .io_context("writing", &packed_path)?;
        self.layout.write_record(&dir, &record)?;
        let staged = Arc::new(StagedLayer { diff_id, dir, _scratch: scratch });
        self.staged_layers.insert(&staged);
        Ok(staged)
    }

    /// Durably moves layers and documents (manifests and configurations) to their final paths. The caller must hold
    /// leases on them, which protect them from garbage collection.
    pub(crate) fn commit<'a>(
        &self,
        layers: &'a [Arc<StagedLayer>],
        documents: impl IntoIterator<Item = (&'a Digest, &'a Vec<u8>)>,
    ) -> Result<()> {
        let layers = layers.iter().filter(|layer| !self.layout.has_packed_layer(&layer.diff_id));
        let layers: Vec<_> = layers.map(|layer| (&layer.diff_id, layer.dir.as_path())).collect();
        // A corrupt document counts as absent and is replaced.
        let is_stored = |digest: &Digest| matches!(self.layout.read_blob(digest), Ok(Some(_)));
        let documents = documents.into_iter().filter(|(digest, _)| !is_stored(digest));
        let documents: Vec<_> = documents.collect();
        if layers.is_empty() && documents.is_empty() {
            return Ok(());
        }
        self.layout.commit(layers.into_iter(), documents.into_iter())
    }
}

/// Copies a layer's archive to `path`, and compresses it unless it is compressed already.
fn write_packed(mut source: FileSection, path: &Path, stop: &AtomicBool) -> io::Result<()> {
    let mut magic = Vec::new();
    source.clone().take(6).read_to_end(&mut magic)?;
    let file = File::create(path)?;
    let mut encoder = match CompressionFormat::detect(&magic) {
        CompressionFormat::Uncompressed => Some(zstd::Encoder::new(&file, PACK_LEVEL)?),
        _ => None,
    };
    let (mut buffer, mut free_space) = (vec![0; PACK_BUFFER_BYTES], FreeSpaceGuard::default());
    while !stop.load(Ordering::Relaxed) {
        let count = source.read(&mut buffer)?;
        if count == 0 {
            return encoder.map_or(Ok(()), |encoder| encoder.finish().map(drop));
        }
        free_space.record_write(&file, count)?;
        match &mut encoder {
            Some(encoder) => encoder.write_all(&buffer[..count])?,
            None => (&file).write_all(&buffer[..count])?,
        }
    }
    Err(io::ErrorKind::Interrupted.into())
}
