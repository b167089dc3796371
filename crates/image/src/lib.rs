//! A worker's image store: references, pulls, archive imports, unpacked layers, and transfers between workers.
//!
//! This crate turns an image reference into a list of directories that overlayfs can mount, and handles the downloads,
//! verification and garbage collection involved. It does not mount or run images, and knows nothing about containers or
//! the rest of the orchestrator.
//!
//! All content is verified against a digest and then renamed to its final path, so a crash leaves it either complete or
//! absent. Blocking work runs on tokio's blocking threads.

mod compression;
pub mod config;
pub mod digest;
pub mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod image;
mod import;
pub mod limits;
mod manifest;
pub mod peers;
pub mod platform;
pub mod pull;
pub mod reference;
mod registry;
pub mod store;
mod unpack;

pub use config::{Healthcheck, ImageConfig};
pub use digest::Digest;
pub use error::{ImageError, Result};
pub use image::{
    BUILT_IMAGE_RETENTION, Image, ImageSummary, ImportedImage, KeepSet, LoadedImage, PruneStats,
    StoreCapacity,
};
pub use import::ArchiveKind;
pub use limits::ImageLimits;
pub use platform::Platform;
pub use pull::options::{PullPhase, PullPolicy, PullProgress};
pub use reference::ImageReference;
pub use registry::credential_helper::CredentialHelper;
pub use registry::options::{
    InsecureRegistry, RegistryCredentials, RegistryMirror, RegistryOptions,
};
pub use registry::repository::{RemoteRepository, ResolvedDigest};
pub use registry::tls::tls_config_from_pem;
pub use store::ImageStore;
