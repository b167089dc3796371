//! Secrets and configs: files that users hand to the tasks of services, in numbered versions.
//!
//! A service names the version that it uses, in the spec of its tasks. So a new version is a new revision of the
//! services that follow it, and a rollback brings back the bytes that were there.

pub mod template;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::is_default;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// All versions of all files together: each manager has them in memory.
pub const TOTAL_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// Nobody gets to see it but the tasks that use it.
    Secret,
    Config,
}

impl FileKind {
    /// Whether one can have this content.
    pub fn takes(self, content: &[u8]) -> bool {
        !content.is_empty() && content.len() <= self.bytes_max()
    }

    pub fn name(self) -> &'static str {
        match self {
            FileKind::Secret => "secret",
            FileKind::Config => "config",
        }
    }

    /// Of one version; Docker's limits.
    pub fn bytes_max(self) -> usize {
        match self {
            FileKind::Secret => 500 << 10,
            FileKind::Config => 1000 << 10,
        }
    }
}

/// The bytes of one version. Never printed, whatever kind it is.
#[derive(Clone, PartialEq, Eq)]
pub struct Content(Arc<[u8]>);

/// In JSON the bytes are Base64, because a list of numbers would take up to four times their size.
impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            BASE64.encode(&self.0).serialize(serializer)
        } else {
            self.0.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if !deserializer.is_human_readable() {
            return Deserialize::deserialize(deserializer).map(Self);
        }
        let bytes = BASE64.decode(String::deserialize(deserializer)?);
        bytes.map(Self::new).map_err(|_| D::Error::custom("the content of a file is not Base64"))
    }
}

impl Content {
    pub fn new(bytes: Vec<u8>) -> Self {
        Content(bytes.into())
    }

    /// The bytes themselves; the caller is responsible for where they go.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Content(…)")
    }
}

/// A secret or config with its versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredFile {
    /// Log index of its creation: another file that gets the name later is not this one.
    pub id: u64,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// Each task gets it with its own values in place of placeholders.
    pub template: bool,
    /// By number: the newest, and those that kept revisions of services name.
    pub contents: BTreeMap<u32, Content>,
}

impl StoredFile {
    pub fn newest(&self) -> u32 {
        self.contents.keys().next_back().copied().unwrap_or_default()
    }
}

/// How a task gets a secret or config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileUse {
    pub kind: FileKind,
    pub name: String,
    /// 0 until `apply` writes the newest here.
    pub version: u32,
    /// [`StoredFile::id`], written by `apply`.
    pub file: u64,
    /// Later versions change nothing for the service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// Absolute path in the container; empty for a variable.
    pub target: String,
    /// Environment variable that has the content.
    #[serde(default, skip_serializing_if = "is_default")]
    pub variable: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub uid: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub gid: u32,
    pub mode: u32,
    /// The container has a copy of its own, which it may change. Where a volume or a tmpfs is mounted around the target,
    /// the copy lies in there; in a volume it stays, and a later version takes its place only if nobody changed it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub writable: bool,
}

impl FileUse {
    /// What a worker keeps the bytes under.
    pub fn key(&self) -> (u64, u32) {
        (self.file, self.version)
    }
}
