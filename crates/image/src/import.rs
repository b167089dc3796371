//! Bringing images here from an archive or a folder: OCI layouts and `docker save`.
//!
//! What is in it is understood first; then the layers that are not here are unpacked, as many at once
//! as there are processors, and verified. Only then does anything get a final name; the image names
//! come last, all in one write.

use std::io::Read;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::{Error, Result};
use crate::image::Imported;
use crate::manifest::{Descriptor, Manifest, pair_layers};
use crate::platform::Platform;
use crate::reference::Reference;
use crate::store::Inner;
use crate::store::layers::Ready;
use crate::store::refs::Meaning;
use crate::unpack::stream::Cancel;
use crate::unpack::{self, adopt};

mod docker;
mod file;
pub(crate) mod members;
mod oci;

use cluster_daemon::lock;
use members::{Content, Members, Origin};

/// Beyond this the disk is the limit, and each costs some memory.
const THREADS_MAX: usize = 4;

/// An image found in the archive, not yet checked against its layers.
struct Found {
    names: Vec<Reference>,
    digest: Digest,
    bytes: Vec<u8>,
    config_digest: Digest,
    config_bytes: Vec<u8>,
    /// Lowest first.
    layers: Vec<(Content, Digest)>,
}

pub(crate) fn images(store: &Inner, origin: Origin, cancel: &Cancel) -> Result<Vec<Imported>> {
    let scratch = store.layout.scratch()?;
    let members = Members::open(origin, scratch.path(), store.layout.limits, cancel)?;
    let mut found = find(&members, store.layout.limits.layers, cancel)?;
    for image in &mut found {
        let short = image.names.iter().filter_map(without_localhost);
        // What a registry gave keeps its name: other services mean that.
        let free: Vec<Reference> = short.filter(|name| !store.refs.is_pulled(name)).collect();
        image.names.extend(free);
    }
    let lease = store.leases.lease();
    for image in &found {
        lease.add(&image.digest);
        lease.add(&image.config_digest);
        image.layers.iter().for_each(|(_, diff_id)| lease.add(diff_id));
    }
    let ready = unpack_missing(store, &found, cancel)?;
    // What was written for this import alone need not reach the disk.
    drop((members, scratch));
    let documents = found.iter().flat_map(|image| {
        [(&image.digest, &image.bytes), (&image.config_digest, &image.config_bytes)]
    });
    store.commit(&ready, documents)?;
    for image in &found {
        adopt::implicit_dirs(&store.layout, &image.diff_ids())?;
    }
    let names = found.iter().flat_map(|image| {
        let meaning = Meaning { manifest: image.digest.clone(), index: None, loaded: true };
        image.names.iter().map(move |name| (name, meaning.clone()))
    });
    store.refs.insert(&store.layout, names)?;
    let imported = |image: Found| Imported { names: image.names, digest: image.digest };
    Ok(found.into_iter().map(imported).collect())
}

fn find(members: &Members, layers_max: usize, cancel: &Cancel) -> Result<Vec<Found>> {
    let (oci, docker) = (members.has("index.json"), members.has("manifest.json"));
    if !oci && !docker {
        if members.is_file_system() {
            return Err(members::no_image());
        }
        return Err(Error::malformed(
            "index.json",
            "neither it nor manifest.json is in the archive; make one with `docker save`, \
             `skopeo copy … oci-archive:FILE` or `podman save --format oci-archive`",
        ));
    }
    let find = Find { members, layers_max, cancel };
    let mut found = if oci { oci::images(&find)? } else { Vec::new() };
    if docker {
        // Docker leaves images without a name out of the index when others have one.
        let is_new = |config: &[u8]| !found.iter().any(|image| image.config_bytes == config);
        let more = docker::images(&find, is_new, !found.is_empty())?;
        found.extend(more);
    }
    if found.is_empty() {
        return Err(Error::malformed("index.json", "it lists no images"));
    }
    Ok(found)
}

/// What all steps of looking for images need.
struct Find<'a> {
    members: &'a Members,
    layers_max: usize,
    cancel: &'a Cancel,
}

impl Find<'_> {
    /// Reads the configuration and refuses what this node cannot run.
    fn image(&self, names: Vec<Reference>, manifest: &Manifest, bytes: Vec<u8>) -> Result<Found> {
        let config = self.members.document(&manifest.config)?;
        let layers = manifest.layers.iter().map(|layer| self.members.blob(layer));
        self.assemble(names, manifest, bytes, config, layers.collect())
    }

    fn assemble(
        &self,
        mut names: Vec<Reference>,
        manifest: &Manifest,
        bytes: Vec<u8>,
        config_bytes: Vec<u8>,
        layers: Result<Vec<Content>>,
    ) -> Result<Found> {
        let digest = Digest::of(&bytes);
        if names.is_empty() {
            names.push(Reference::unnamed(&digest));
        }
        let title = names.first().map(Reference::to_string).unwrap_or_default();
        let config = ConfigDocument::parse(&config_bytes, &manifest.config.digest.to_string())?;
        config.require(&Platform::host(), &title)?;
        let pairs = pair_layers(manifest, &config, &title, self.layers_max)?;
        let diff_ids = pairs.into_iter().map(|(_, diff_id)| diff_id);
        Ok(Found {
            names,
            digest,
            bytes,
            config_digest: manifest.config.digest.clone(),
            config_bytes,
            layers: layers?.into_iter().zip(diff_ids).collect(),
        })
    }
}

/// Podman puts `localhost/` before names that it was given without a registry, and finds them without it, too.
fn without_localhost(name: &Reference) -> Option<Reference> {
    name.canonical().strip_prefix("localhost/")?.parse().ok()
}

impl Found {
    fn diff_ids(&self) -> Vec<Digest> {
        self.layers.iter().map(|(_, diff_id)| diff_id.clone()).collect()
    }
}

/// Unpacks every layer that the store lacks.
fn unpack_missing(store: &Inner, found: &[Found], cancel: &Cancel) -> Result<Vec<Arc<Ready>>> {
    let mut missing: Vec<&(Content, Digest)> = Vec::new();
    for layer in found.iter().flat_map(|image| &image.layers) {
        if !store.layout.has_layer(&layer.1) && !missing.iter().any(|(_, id)| *id == layer.1) {
            missing.push(layer);
        }
    }
    // The largest last, which is where they are taken from: it must not be begun when the others
    // are done.
    missing.sort_by_key(|(content, _)| content.size);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = threads.min(THREADS_MAX).min(missing.len());
    let missing = Mutex::new(missing);
    let work = || {
        let mut ready = Vec::new();
        loop {
            let next = lock(&missing).pop();
            let Some((content, diff_id)) = next else { return Ok(ready) };
            let layer = unpack::Layer {
                packed: content.reader(),
                name: format!("layer `{}`", content.name),
                diff_id: diff_id.clone(),
            };
            match store.unpack(layer, Cancel::clone(cancel)) {
                Ok(layer) => ready.push(layer),
                Err(error) => {
                    // All or nothing: the others need not go on.
                    cancel.store(true, Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
    };
    let done: Vec<Result<Vec<Arc<Ready>>>> = std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let mine = work();
        let joined = others
            .into_iter()
            .map(|thread| thread.join().unwrap_or(Err(Error::Interrupted { action: "importing" })));
        [mine].into_iter().chain(joined).collect()
    });
    let (mut ready, mut failure) = (Vec::new(), None);
    for done in done {
        match done {
            Ok(layers) => ready.extend(layers),
            // The others only heard of it.
            Err(Error::Interrupted { .. }) if failure.is_some() => {}
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(ready), Err)
}

/// A descriptor for content whose digest we computed.
fn descriptor(media_type: &str, digest: &Digest, size: u64) -> Descriptor {
    Descriptor {
        media_type: media_type.to_owned(),
        digest: digest.clone(),
        size,
        platform: None,
        annotations: None,
    }
}

impl Origin {
    pub(crate) fn stream(reader: impl Read + Send + 'static) -> Self {
        Self::Stream(Box::new(reader))
    }
}
