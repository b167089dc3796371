//! Matches the platform of an image against the platform of this node.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Operating system and architecture as OCI names them (`linux/amd64`).
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Platform {
    pub os: String,
    pub architecture: String,
}

impl Platform {
    /// Returns the platform of the local host.
    #[must_use]
    pub fn host() -> Self {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            "x86" => "386",
            "powerpc64" => "ppc64le",
            "loongarch64" => "loong64",
            other => other,
        };
        Self { os: std::env::consts::OS.to_owned(), architecture: architecture.to_owned() }
    }

    /// Ranks how well an image for `target` suits this platform; lower is better. Returns `None` if the image cannot
    /// run here.
    pub(crate) fn compatibility_rank(&self, target: &ImagePlatform) -> Option<u8> {
        if !target.os.is_empty() && !target.os.eq_ignore_ascii_case(&self.os) {
            return None;
        }
        let (architecture, variant) = target.normalized();
        match (self.architecture.as_str(), architecture, variant) {
            (_, "", _) => Some(UNSPECIFIED_RANK),
            ("amd64", "amd64", "" | "v1") => Some(0),
            // Variants for newer processors rank below the baseline variant, which is the most widely tested.
            ("amd64", "amd64", variant) => {
                let level = AMD64_LEVELS.iter().position(|level| *level == variant)?;
                (level < supported_amd64_levels()).then_some(AMD64_LEVELS.len() as u8 - level as u8)
            }
            ("amd64", "386", _) => Some(10),
            ("arm64", "arm64", variant) => (variant.is_empty() || variant == "v8").then_some(0),
            ("arm64", "arm", "v8") => Some(10),
            ("arm64" | "arm", "arm", "" | "v7") => Some(11),
            ("arm64" | "arm", "arm", "v6") => Some(12),
            ("arm64" | "arm", "arm", "v5") => Some(13),
            (host_arch, image_arch, _) => (host_arch == image_arch).then_some(0),
        }
    }
}

/// Rank of an image that names no architecture. Every explicit match is preferred to it.
const UNSPECIFIED_RANK: u8 = 100;
/// The x86-64 microarchitecture levels above the baseline, as image variants name them.
const AMD64_LEVELS: [&str; 3] = ["v2", "v3", "v4"];

/// Returns how many of `AMD64_LEVELS` this processor supports.
#[cfg(target_arch = "x86_64")]
fn supported_amd64_levels() -> usize {
    use std::is_x86_feature_detected as has;
    let levels = [
        has!("popcnt") && has!("sse4.2") && has!("ssse3") && has!("cmpxchg16b"),
        has!("avx2")
            && has!("bmi1")
            && has!("bmi2")
            && has!("fma")
            && has!("f16c")
            && has!("lzcnt"),
        has!("avx512f")
            && has!("avx512bw")
            && has!("avx512cd")
            && has!("avx512dq")
            && has!("avx512vl"),
    ];
    levels.iter().take_while(|supported| **supported).count()
}

#[cfg(not(target_arch = "x86_64"))]
fn supported_amd64_levels() -> usize {
    0
}

/// The platform that an image declares. Depending on the builder, any field may be missing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ImagePlatform {
    pub(crate) os: String,
    pub(crate) architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) variant: String,
}

impl ImagePlatform {
    /// Returns the architecture and variant under their canonical OCI names.
    pub(crate) fn normalized(&self) -> (&str, &str) {
        match (self.architecture.as_str(), self.variant.as_str()) {
            ("x86_64" | "x86-64", variant) => ("amd64", variant),
            ("aarch64", variant) => ("arm64", variant),
            ("i386" | "i486" | "i586" | "i686" | "x86", variant) => ("386", variant),
            ("armhf", "") => ("arm", "v7"),
            ("armel", "") => ("arm", "v6"),
            unchanged => unchanged,
        }
    }
}

impl fmt::Display for ImagePlatform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_unknown = |part: &str| if part.is_empty() { "?" } else { part }.to_owned();
        write!(f, "{}/{}", or_unknown(&self.os), or_unknown(&self.architecture))?;
        if self.variant.is_empty() { Ok(()) } else { write!(f, "/{}", self.variant) }
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(host_arch: &str, os: &str, architecture: &str, variant: &str) -> Option<u8> {
        let host = Platform { os: "linux".into(), architecture: host_arch.into() };
        let (os, architecture, variant) = (os.into(), architecture.into(), variant.into());
        host.compatibility_rank(&ImagePlatform { os, architecture, variant })
    }

    #[test]
    fn platform_compatibility_matches_docker() {
        assert_eq!(rank("amd64", "linux", "amd64", ""), Some(0));
        assert_eq!(rank("amd64", "Linux", "x86_64", ""), Some(0));
        assert_eq!(rank("amd64", "", "", ""), Some(UNSPECIFIED_RANK));
        assert!(rank("amd64", "linux", "386", "") > rank("amd64", "linux", "amd64", "v1"));
        assert!(rank("amd64", "linux", "i386", "").is_some());
        assert!(rank("arm64", "linux", "arm", "v7") < rank("arm64", "linux", "arm", "v6"));
        assert!(rank("arm64", "linux", "arm64", "v8").is_some());
        for (os, architecture) in [("linux", "arm64"), ("windows", "amd64"), ("linux", "s390x")] {
            assert_eq!(rank("amd64", os, architecture, ""), None, "{os}/{architecture}");
        }
        assert_eq!(rank("386", "linux", "amd64", ""), None);
        assert_eq!(rank("amd64", "linux", "amd64", "v9"), None);
    }
}
