//! Layer staging: a layer is unpacked to a scratch directory, shared among the operations that need it, and then
//! committed durably.

use std::collections::HashMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use cluster_daemon::lock;

use crate::digest::Digest;
use crate::error::{IoContext, Result};
use crate::store::StoreInner;
use crate::store::layout::ScratchDir;
use crate::unpack;
use crate::unpack::stream::CancelFlag;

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
    /// Unpacks and verifies a layer. Blocking.
    pub(crate) fn stage_layer<R: Read + Send + 'static>(
        &self,
        layer: unpack::LayerInput<R>,
        cancel: CancelFlag,
    ) -> Result<Arc<StagedLayer>> {
        let scratch = self.layout.create_scratch()?;
        let diff_id = layer.diff_id.clone();
        let dir = scratch.path().join(diff_id.hex());
        let fs_dir = dir.join("fs");
        std::fs::create_dir_all(&fs_dir).io_context("creating", &fs_dir)?;
        let record = unpack::unpack_layer(layer, &fs_dir, self.layout.limits, cancel)?;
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
        let layers = layers.iter().filter(|layer| !self.layout.has_layer(&layer.diff_id));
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
