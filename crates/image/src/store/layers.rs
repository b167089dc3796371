//! Layers on their way into the store: unpacked, then shared by all who need them, then durable.

use std::collections::HashMap;
use std::io::Read;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};

use cluster_daemon::lock;

use crate::digest::Digest;
use crate::error::{IoContext, Result};
use crate::store::Inner;
use crate::store::layout::Scratch;
use crate::unpack;
use crate::unpack::stream::Cancel;

/// An unpacked layer without its final name yet. It goes away with the last who holds it, unless it
/// was committed.
#[derive(Debug)]
pub(crate) struct Ready {
    diff_id: Digest,
    dir: PathBuf,
    _scratch: Scratch,
}

/// Layers that somebody has unpacked and not committed: others need not do it again.
#[derive(Debug, Default)]
pub(crate) struct Unpacked(Mutex<HashMap<Digest, Weak<Ready>>>);

impl Unpacked {
    pub(crate) fn get(&self, diff_id: &Digest) -> Option<Arc<Ready>> {
        lock(&self.0).get(diff_id)?.upgrade()
    }

    fn insert(&self, layer: &Arc<Ready>) {
        // Weak entries stay valid whatever panicked elsewhere.
        let mut layers = lock(&self.0);
        layers.retain(|_, layer| layer.strong_count() > 0);
        layers.insert(layer.diff_id.clone(), Arc::downgrade(layer));
    }
}

impl Inner {
    /// Unpacks and verifies a layer. Blocking.
    pub(crate) fn unpack<R: Read + Send + 'static>(
        &self,
        layer: unpack::Layer<R>,
        cancel: Cancel,
    ) -> Result<Arc<Ready>> {
        let scratch = self.layout.scratch()?;
        let diff_id = layer.diff_id.clone();
        let dir = scratch.path().join(diff_id.hex());
        let fs = dir.join("fs");
        std::fs::create_dir_all(&fs).at("creating", &fs)?;
        let record = unpack::layer(layer, &fs, self.layout.limits, cancel)?;
        self.layout.write_record(&dir, &record)?;
        let ready = Arc::new(Ready { diff_id, dir, _scratch: scratch });
        self.unpacked.insert(&ready);
        Ok(ready)
    }

    /// Makes layers and documents durable, under their final names. The caller holds leases on them.
    pub(crate) fn commit<'a>(
        &self,
        layers: &'a [Arc<Ready>],
        documents: impl IntoIterator<Item = (&'a Digest, &'a Vec<u8>)>,
    ) -> Result<()> {
        let layers = layers.iter().filter(|layer| !self.layout.has_layer(&layer.diff_id));
        let layers: Vec<_> = layers.map(|layer| (&layer.diff_id, layer.dir.as_path())).collect();
        // A damaged one is replaced.
        let is_here = |digest: &Digest| matches!(self.layout.read_blob(digest), Ok(Some(_)));
        let documents = documents.into_iter().filter(|(digest, _)| !is_here(digest));
        let documents: Vec<_> = documents.collect();
        if layers.is_empty() && documents.is_empty() {
            return Ok(());
        }
        self.layout.commit(layers.into_iter(), documents.into_iter())
    }
}
