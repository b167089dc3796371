//! The subset of an image's configuration that a runtime needs, and its JSON form.
//!
//! Docker and OCI use the same document format. Both write `null` for unset values, so every field is optional in the
//! JSON form and gets its default during conversion.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::digest::Digest;
use crate::error::{ImageError, Result};
use crate::platform::{ImagePlatform, Platform};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// Environment variables as `KEY=value`, in the image's order.
    pub env: Vec<String>,
    /// Working directory. Empty means `/`.
    pub working_dir: String,
    /// User as `user[:group]`, with names or numeric ids. Empty means root.
    pub user: String,
    /// Exposed ports, such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// Paths declared as volumes.
    pub volumes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub stop_signal: Option<String>,
    pub healthcheck: Option<Healthcheck>,
    /// Shell that runs commands in shell form. Empty means `/bin/sh -c`.
    pub shell: Vec<String>,
    pub os: String,
    pub architecture: String,
}

/// Docker's HEALTHCHECK. In the numeric fields, zero selects the default, and out-of-range numbers are read as zero.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Healthcheck {
    /// The check to run: `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", line]`. Empty means unspecified.
    pub test: Vec<String>,
    pub interval_ns: u64,
    pub timeout_ns: u64,
    pub start_period_ns: u64,
    pub start_interval_ns: u64,
    pub retries: u32,
    /// The image's shell, used for `CMD-SHELL`. Empty means `/bin/sh -c`.
    pub shell: Vec<String>,
}

impl Healthcheck {
    /// Returns the executable and arguments to run, or `None` if the check is disabled or unspecified.
    pub fn command(&self) -> Option<Vec<String>> {
        let (kind, args) = self.test.split_first()?;
        match (kind.as_str(), args) {
            ("CMD", [_, ..]) => Some(args.to_vec()),
            ("CMD-SHELL", [line, ..]) => {
                let mut command = if self.shell.is_empty() {
                    vec!["/bin/sh".to_owned(), "-c".to_owned()]
                } else {
                    self.shell.clone()
                };
                command.push(line.clone());
                Some(command)
            }
            // "NONE", or an unrecognized form.
            _ => None,
        }
    }
}

/// JSON form of a health check. Depending on the builder and its version, any field may be null or negative.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HealthcheckSection {
    test: Option<Vec<String>>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    start_interval: Option<i64>,
    retries: Option<i64>,
}

impl From<HealthcheckSection> for Healthcheck {
    fn from(section: HealthcheckSection) -> Self {
        let non_negative =
            |value: Option<i64>| value.and_then(|n| u64::try_from(n).ok()).unwrap_or(0);
        Self {
            test: section.test.unwrap_or_default(),
            interval_ns: non_negative(section.interval),
            timeout_ns: non_negative(section.timeout),
            start_period_ns: non_negative(section.start_period),
            start_interval_ns: non_negative(section.start_interval),
            retries: u32::try_from(non_negative(section.retries)).unwrap_or(0),
            shell: Vec::new(),
        }
    }
}

/// The fields of the configuration blob that this crate reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConfigDocument {
    architecture: Option<String>,
    os: Option<String>,
    variant: Option<String>,
    config: Option<ConfigSection>,
    rootfs: RootFs,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ConfigSection {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    user: Option<String>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    labels: Option<BTreeMap<String, Option<String>>>,
    stop_signal: Option<String>,
    healthcheck: Option<HealthcheckSection>,
    shell: Option<Vec<String>>,
}

impl ConfigDocument {
    pub(crate) fn parse(bytes: &[u8], entry_name: &str) -> Result<Self> {
        serde_json::from_slice(bytes).map_err(|e| ImageError::MalformedArchive {
            entry: entry_name.to_owned(),
            reason: "it is not an image configuration".to_owned(),
            source: Some(std::sync::Arc::new(e)),
        })
    }

    fn platform(&self) -> ImagePlatform {
        ImagePlatform {
            os: self.os.clone().unwrap_or_default(),
            architecture: self.architecture.clone().unwrap_or_default(),
            variant: self.variant.clone().unwrap_or_default(),
        }
    }

    pub(crate) fn diff_ids(&self) -> &[Digest] {
        self.rootfs.diff_ids.as_deref().unwrap_or_default()
    }

    /// Rejects an image that this node cannot run, with an error that names both platforms.
    pub(crate) fn check_platform(&self, host: &Platform, image: &str) -> Result<()> {
        let image_platform = self.platform();
        if host.compatibility_rank(&image_platform).is_some() {
            return Ok(());
        }
        Err(ImageError::WrongPlatform {
            image: image.to_owned(),
            required: host.clone(),
            found: image_platform.to_string(),
        })
    }

    pub(crate) fn into_config(self) -> ImageConfig {
        let section = self.config.unwrap_or_default();
        let keys = |map: Option<BTreeMap<String, serde_json::Value>>| {
            map.unwrap_or_default().into_keys().collect()
        };
        let labels = section.labels.unwrap_or_default().into_iter();
        let shell = section.shell.unwrap_or_default();
        let healthcheck = section.healthcheck.map(Healthcheck::from);
        ImageConfig {
            entrypoint: section.entrypoint.unwrap_or_default(),
            cmd: section.cmd.unwrap_or_default(),
            env: section.env.unwrap_or_default(),
            working_dir: section.working_dir.unwrap_or_default(),
            user: section.user.unwrap_or_default(),
            exposed_ports: keys(section.exposed_ports),
            volumes: keys(section.volumes),
            labels: labels.map(|(k, v)| (k, v.unwrap_or_default())).collect(),
            stop_signal: section.stop_signal.filter(|s| !s.is_empty()),
            healthcheck: healthcheck.map(|check| Healthcheck { shell: shell.clone(), ..check }),
            shell,
            os: self.os.unwrap_or_default(),
            architecture: self.architecture.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthcheck(json: serde_json::Value) -> Healthcheck {
        let document = serde_json::json!({"config": {"Healthcheck": json}});
        let document = ConfigDocument::parse(document.to_string().as_bytes(), "x").unwrap();
        document.into_config().healthcheck.unwrap()
    }

    #[test]
    fn shell_form_check_uses_the_image_shell() {
        let document = serde_json::json!({"config": {
            "Shell": ["/bin/bash", "-o", "pipefail", "-c"],
            "Healthcheck": {"Test": ["CMD-SHELL", "a | b"]},
        }});
        let document = ConfigDocument::parse(document.to_string().as_bytes(), "x").unwrap();
        let config = document.into_config();
        assert_eq!(config.shell[0], "/bin/bash");
        let command = config.healthcheck.unwrap().command().unwrap();
        assert_eq!(command, ["/bin/bash", "-o", "pipefail", "-c", "a | b"]);
    }

    #[test]
    fn health_check_forms_parse_to_commands() {
        let check = healthcheck(serde_json::json!({
            "Test": ["CMD-SHELL", "wget -q -O- localhost || exit 1"], "Interval": 5_000_000_000u64,
            "Timeout": 3_000_000_000u64, "StartPeriod": 1_000_000u64, "Retries": 4,
        }));
        let line = "wget -q -O- localhost || exit 1";
        assert_eq!(check.command().unwrap(), ["/bin/sh", "-c", line]);
        assert_eq!((check.interval_ns, check.retries), (5_000_000_000, 4));
        let exec_form = healthcheck(serde_json::json!({"Test": ["CMD", "/check", "-q"]}));
        assert_eq!(exec_form.command().unwrap(), ["/check", "-q"]);
        for disabled in [
            serde_json::json!({"Test": ["NONE"]}),
            serde_json::json!({"Test": null, "Interval": -1, "Retries": null}),
            serde_json::json!({"Test": ["CMD"]}),
            serde_json::json!({"Test": []}),
        ] {
            assert_eq!(healthcheck(disabled.clone()).command(), None, "{disabled}");
        }
    }
}
