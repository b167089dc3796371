//! Limits on untrusted input from registries and archives. Each store has one set of limits.

/// Resource limits for one image. The defaults are far above the needs of any realistic image and far below the level
/// that would harm a node.
#[derive(Debug, Clone, Copy)]
pub struct ImageLimits {
    /// Maximum number of files, directories and links in one layer, including parent directories that have no entry of
    /// their own in the layer's archive.
    pub max_layer_entries: u64,
    /// Maximum unpacked size of one layer. By default only disk space limits it.
    pub max_layer_bytes: u64,
    /// Maximum total length of the paths held in memory for a layer's directories or for an archive's members.
    pub max_path_bytes: u64,
    /// Maximum compression ratio, enforced once a layer exceeds `ratio_exempt_bytes`. Long runs of zeros take no disk
    /// space and do not count.
    pub max_compression_ratio: u64,
    /// Layers up to this size are exempt from `max_compression_ratio`.
    pub ratio_exempt_bytes: u64,
    /// Maximum number of layers in one image.
    pub max_layers: usize,
    /// Maximum size of a manifest, an index or a configuration.
    pub max_document_bytes: u64,
    /// Maximum size of the extended headers (long names, extended attributes) of one archive entry.
    pub max_header_bytes: u64,
    /// Maximum number of members in an imported archive.
    pub max_archive_entries: u64,
    /// Maximum size of an imported archive. By default only disk space limits it.
    pub max_archive_bytes: u64,
}

impl Default for ImageLimits {
    fn default() -> Self {
        Self {
            max_layer_entries: 2_000_000,
            max_layer_bytes: u64::MAX,
            max_path_bytes: 64 << 20,
            max_compression_ratio: 400,
            ratio_exempt_bytes: 512 << 20,
            max_layers: 256,
            max_document_bytes: 8 << 20,
            max_header_bytes: 4 << 20,
            max_archive_entries: 200_000,
            max_archive_bytes: u64::MAX,
        }
    }
}
