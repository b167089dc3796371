//! Entry points that let fuzz targets reach internal parsers: image documents, layers and authentication challenges.
//! The module exists only with the feature `fuzzing`.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::config::ConfigDocument;
use crate::digest::Digest;
use crate::error::IoContext;
use crate::limits::ImageLimits;
use crate::manifest::{ManifestOrIndex, layers_with_diff_ids};
use crate::platform::Platform;
use crate::unpack;
use crate::{ImageConfig, Result};

/// Parses two documents from a registry or an archive: a manifest or index, and a configuration.
pub fn parse_documents(manifest: &[u8], config: &[u8]) -> Option<ImageConfig> {
    let platform = Platform::host();
    let document = ManifestOrIndex::parse(manifest, "manifest");
    if let Ok(ManifestOrIndex::Index(index)) = &document {
        let _ = index.select_platform(&platform, "image", |_| true);
    }
    let config = ConfigDocument::parse(config, "config").ok()?;
    let _ = config.check_platform(&platform, "image");
    if let Ok(ManifestOrIndex::Manifest(manifest)) = &document {
        let _ = layers_with_diff_ids(manifest, &config, "image", ImageLimits::default().max_layers);
    }
    let config = config.into_config();
    if let Some(check) = &config.healthcheck {
        let _ = check.command();
    }
    Some(config)
}

/// Parses a registry's `WWW-Authenticate` header.
pub fn parse_challenges(header: &str) {
    let _ = crate::registry::challenge::parse(header);
}

/// Unpacks a layer into an empty directory without knowing its expected digest.
pub fn unpack_layer(archive: &Path, dest: &Path, limits: ImageLimits) -> Result<()> {
    let file = File::open(archive).io_context("opening", archive)?;
    // The real diff ID (the digest of the uncompressed layer) is unknown. With a placeholder the whole layer is still
    // unpacked, because the digest is verified last.
    let diff_id = Digest::sha256(b"");
    let layer = unpack::LayerInput { reader: file, name: "the layer".to_owned(), diff_id };
    let cancel = Arc::new(AtomicBool::new(false));
    unpack::unpack_layer(layer, dest, limits, cancel).map(|_| ())
}
