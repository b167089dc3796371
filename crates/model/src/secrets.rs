//! Secrets and configs: versioned files that users provide to the tasks of services.
//!
//! A service's task spec names the version that it uses. A new version therefore creates a new revision of each service
//! that has not pinned its version, and a rollback restores the previous content.

pub mod template;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::is_default;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum total size of all versions of all secrets and configs. Every manager keeps them in memory.
pub const TOTAL_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// The content is visible only to the tasks that use it.
    Secret,
    Config,
}

impl FileKind {
    /// Whether the content has a valid size for this kind of file.
    pub fn is_valid_size(self, content: &[u8]) -> bool {
        !content.is_empty() && content.len() <= self.bytes_max()
    }

    pub fn name(self) -> &'static str {
        match self {
            FileKind::Secret => "secret",
            FileKind::Config => "config",
        }
    }

    /// Returns the maximum size of one version. The limits are the same as Docker's.
    pub fn bytes_max(self) -> usize {
        match self {
            FileKind::Secret => 500 << 10,
            FileKind::Config => 1000 << 10,
        }
    }
}

/// The content of one version of a secret or config. It is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct FileContent(Arc<[u8]>);

/// In JSON the bytes are Base64, because a list of numbers would take up to four times their size.
impl Serialize for FileContent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            BASE64.encode(&self.0).serialize(serializer)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for FileContent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return Deserialize::deserialize(deserializer).map(Self);
        }
        let bytes = BASE64.decode(String::deserialize(deserializer)?);
        bytes.map(Self::new).map_err(|_| D::Error::custom("the content of a file is not Base64"))
    }
}

impl FileContent {
    pub fn new(bytes: Vec<u8>) -> Self {
        FileContent(bytes.into())
    }

    /// Returns the raw bytes. The caller must not leak them.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for FileContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Content(…)")
    }
}

/// A secret or config with its versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredFile {
    /// The log index at which the file was created. It distinguishes the file from a later file with the same name.
    pub id: u64,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// Whether the content is a template, whose placeholders are expanded for each task.
    pub template: bool,
    /// The contents by version number: the newest version, and the versions that retained service revisions refer to.
    pub contents: BTreeMap<u32, FileContent>,
}

impl StoredFile {
    pub fn newest_version(&self) -> u32 {
        self.contents.keys().next_back().copied().unwrap_or_default()
    }
}

/// A task spec's reference to a secret or config, which is provided as a file or as an environment variable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileReference {
    pub kind: FileKind,
    pub name: String,
    /// The version number. `apply` replaces 0 with the newest version.
    pub version: u32,
    /// The [`StoredFile::id`] of the file, which `apply` fills in.
    pub file: u64,
    /// If set, the service is not updated to later versions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The absolute path in the container. It is empty if `variable` is set.
    pub target: String,
    /// The name of the environment variable that receives the content.
    #[serde(default, skip_serializing_if = "is_default")]
    pub variable: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: u32,
    pub mode: u32,
    /// The container gets a private, writable copy. If the target is inside a volume or tmpfs, the copy is stored
    /// there. A copy in a volume outlives the task, and is replaced by a later version only if the copy has not been
    /// modified.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writable: bool,
}

impl FileReference {
    /// Returns the key under which a worker stores the content.
    pub fn content_key(&self) -> (u64, u32) {
        (self.file, self.version)
    }
}
