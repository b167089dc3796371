//! Errors from resolving, pulling, importing and unpacking images.
//!
//! Each failure class has its own variant, so that a caller can display it, map it to a stable code and decide whether
//! a retry could help. Errors are `Clone` because several tasks may wait for the same pull and each receives its
//! result.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::platform::Platform;

pub type Result<T, E = ImageError> = std::result::Result<T, E>;

/// An underlying error that several waiting tasks can share.
pub type SharedCause = Arc<dyn std::error::Error + Send + Sync>;

#[derive(Debug, Clone, thiserror::Error)]
pub enum ImageError {
    #[error("`{text}` is not an image reference: {reason}")]
    InvalidReference { text: String, reason: &'static str },

    /// The image is not in the store: the pull policy is `Never`, or the reference was removed.
    #[error(
        "image `{reference}` is not on this node: load it with `image load`, or let it be pulled"
    )]
    NotInStore { reference: String },

    #[error(
        "no reachable worker has the built image `{reference}`: deploy its stack again, unless the image is being restored"
    )]
    BuiltImageUnavailable { reference: String },

    /// The store lacks the compressed form of a layer.
    #[error(
        "an old release stored image `{reference}` without its archive: load it again with `image load`"
    )]
    NotExportable { reference: String },

    /// The registry responded that it has no such repository or tag.
    #[error(
        "registry `{registry}` has no image `{reference}`: check the name and tag, push it there, \
         or load it on the nodes with `image load`"
    )]
    NotInRegistry { reference: String, registry: String },

    /// The registry has the manifest, but a blob that the manifest references is missing.
    #[error(
        "registry `{registry}` has lost {digest}, a part of `{reference}`: push the image there again, \
         or load it on the nodes with `image load`"
    )]
    BlobNotInRegistry { reference: String, registry: String, digest: String },

    #[error(
        "registry `{registry}` cannot be reached for `{reference}` ({reason}): check its address, or \
         load the image on the nodes with `image load`"
    )]
    RegistryUnreachable { reference: String, registry: String, reason: String },

    /// The registry delegates layers or tokens to another host, and that host failed. `reason` names the host.
    #[error(
        "{reason}; registry `{registry}` sends there for `{reference}`: let this node reach that host, \
         or load the image on the nodes with `image load`"
    )]
    ExternalHostFailed { reference: String, registry: String, reason: String },

    /// A credential helper on this node failed. `reason` names the helper.
    #[error(
        "{reason}; the login for `{reference}` comes from there: check it, and --registry-helper of \
         this node's worker"
    )]
    CredentialHelperFailed { reference: String, reason: String },

    /// The registry rate-limits pulls or is temporarily unavailable. `when` is the text that advises when to retry.
    #[error(
        "registry `{registry}` does not give `{reference}` now: try again {when}, or log in for a \
         higher limit"
    )]
    RegistryThrottled {
        reference: String,
        registry: String,
        when: String,
        #[source]
        source: SharedCause,
    },

    #[error(
        "registry `{registry}` refuses access to `{reference}`: check the name, and the login with \
         `registry login`"
    )]
    Unauthorized {
        reference: String,
        registry: String,
        #[source]
        source: Option<SharedCause>,
    },

    /// The registry is reachable but sent an unexpected response.
    #[error("registry `{registry}` failed while {action} for `{reference}`")]
    Registry {
        reference: String,
        registry: String,
        action: &'static str,
        permanent: bool,
        #[source]
        source: SharedCause,
    },

    #[error(
        "{subject} has the digest {actual}, but {expected} was promised: it is corrupt or forged"
    )]
    DigestMismatch { subject: String, expected: String, actual: String },

    /// A file in the local store no longer matches its digest.
    #[error("`{}` in the image store is corrupt", path.display())]
    Corrupt {
        path: PathBuf,
        #[source]
        source: Option<SharedCause>,
    },

    #[error(
        "image `{image}` is for {found}, this node needs {required}; build or pull it with `--platform {required}`"
    )]
    WrongPlatform { image: String, required: Platform, found: String },

    #[error("malformed archive at entry `{entry}`: {reason}")]
    MalformedArchive {
        entry: String,
        reason: String,
        #[source]
        source: Option<SharedCause>,
    },

    #[error("unsafe path in archive, entry `{entry}`: {reason}")]
    UnsafePath { entry: String, reason: &'static str },

    #[error("{subject} is too large: more than {limit} {unit}")]
    TooLarge { subject: String, limit: u64, unit: &'static str },

    #[error("{action} `{}`", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: Arc<io::Error>,
    },

    /// A worker thread of the store exited without a result.
    #[error("image work was interrupted while {action}")]
    Interrupted { action: &'static str },
}

impl ImageError {
    /// Returns whether a retry would fail again unless the spec, the archive, the credentials or the registry's content
    /// changes.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::InvalidReference { .. }
            | Self::NotInStore { .. }
            | Self::NotExportable { .. }
            | Self::NotInRegistry { .. }
            | Self::BlobNotInRegistry { .. }
            | Self::Unauthorized { .. }
            | Self::WrongPlatform { .. }
            | Self::MalformedArchive { .. }
            | Self::UnsafePath { .. }
            | Self::TooLarge { .. }
            | Self::DigestMismatch { .. } => true,
            Self::Registry { permanent, .. } => *permanent,
            Self::RegistryUnreachable { .. }
            | Self::BuiltImageUnavailable { .. }
            | Self::ExternalHostFailed { .. }
            | Self::CredentialHelperFailed { .. }
            | Self::RegistryThrottled { .. }
            | Self::Corrupt { .. }
            | Self::Io { .. }
            | Self::Interrupted { .. } => false,
        }
    }

    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull)
    }

    pub(crate) fn io(action: &'static str, path: impl AsRef<Path>, source: io::Error) -> Self {
        Self::Io { action, path: path.as_ref().to_path_buf(), source: Arc::new(source) }
    }

    pub(crate) fn errno(action: &'static str, path: impl AsRef<Path>, e: nix::Error) -> Self {
        Self::io(action, path, io::Error::from(e))
    }

    pub(crate) fn malformed(entry: impl Into<String>, reason: impl Into<String>) -> Self {
        Self::MalformedArchive { entry: entry.into(), reason: reason.into(), source: None }
    }
}

/// Adds the failed operation and its path to a bare I/O error.
pub(crate) trait IoContext<T> {
    fn io_context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn io_context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|e| ImageError::io(action, path, e))
    }
}

impl<T> IoContext<T> for nix::Result<T> {
    fn io_context(self, action: &'static str, path: impl AsRef<Path>) -> Result<T> {
        self.map_err(|e| ImageError::errno(action, path, e))
    }
}
