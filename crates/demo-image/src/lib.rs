//! Images of the example web server (`examples/web`), packed when this crate is built. `web:1` and `web:2` differ only
//! in the version that they report, and `web:checked` has a HEALTHCHECK.
//!
//! `clusterctl lab up` loads the images on the workers of a lab (a cluster on one machine), and `cargo xtask image`
//! writes them to a file. All three images share their only layer, so they fit in one archive of about 700 kB.

const ARCHIVE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/web.tar"));

/// Returns the image archive, an OCI layout that old Docker versions can load too. Returns `None` if the static C
/// library was missing at build time, in which case the build printed a warning.
pub fn archive() -> Option<&'static [u8]> {
    (!ARCHIVE.is_empty()).then_some(ARCHIVE)
}
