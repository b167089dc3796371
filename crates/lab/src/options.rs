//! Options for creating a lab, and their validation.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::{LabError, Result};
use crate::network_layout::NetworkLayout;
use crate::preload;
use crate::role::NodeRole;

const MAX_MANAGERS: usize = 7;
const MAX_WORKERS: usize = 200;
const MAX_NAME_LEN: usize = 20;
const MIN_DISK_BYTES: u64 = 64 << 20;
/// Maximum time by which the first manager's clock may be ahead. Certificates are backdated by this amount.
const MAX_CLOCK_AHEAD_MS: i64 = 3_600_000;

const LABS_DIR_VARIABLE: &str = "CLUSTER_LAB_DIR";

/// Returns the default parent directory of labs: `$CLUSTER_LAB_DIR` or `/var/lib/cluster-lab`.
pub fn default_labs_dir() -> PathBuf {
    std::env::var_os(LABS_DIR_VARIABLE)
        .map_or_else(|| PathBuf::from("/var/lib/cluster-lab"), PathBuf::from)
}

/// Configuration for [`crate::Lab::up`].
#[derive(Clone, Debug)]
pub struct LabOptions {
    /// The lab's name, of lower-case letters, digits and dashes. It prefixes the names of namespaces and cgroups.
    pub name: String,
    pub managers: usize,
    pub workers: usize,
    /// The parent directory of all labs. It must not be below /run, because every node has a private /run.
    pub labs_dir: PathBuf,
    /// The directory that contains `cluster-manager` and `cluster-worker`.
    pub bin_dir: PathBuf,
    /// Path of `clusterctl`, or of a substitute that implements `cluster token` and `node ls` and whose `lab`
    /// subcommand calls [`crate::run_hidden_command`].
    pub helper_binary: PathBuf,
    /// The lab's /24 network. Only the first three octets are used.
    pub subnet: Ipv4Addr,
    /// The address families and interfaces of the nodes.
    pub network: NetworkLayout,
    /// Clock offsets in milliseconds (positive is ahead), each for a named node or, with `None`, for all other nodes.
    /// The last matching entry wins.
    pub clock_offsets: Vec<(Option<String>, i64)>,
    /// Workers that are started with `--advertise`. All other workers detect their address from the route to the
    /// managers.
    pub workers_with_advertise: Vec<String>,
    pub heartbeat_period: Option<Duration>,
    /// Time without a heartbeat after which a worker's lease expires, passed to the first manager as `--lease`.
    pub lease: Option<Duration>,
    pub manager_args: Vec<String>,
    pub worker_args: Vec<String>,
    /// Additional environment variables for every daemon, for example `RUST_LOG`.
    pub env: Vec<(String, String)>,
    /// Loopback addresses of the host, each with the published port to which it is forwarded.
    pub expose: Vec<(SocketAddr, u16)>,
    /// Size in bytes of an in-memory disk for each node's data, which tests can fill up. With `None`, data is stored on
    /// the host's disk.
    pub disk_bytes: Option<u64>,
    /// Same as `disk_bytes`, but only for workers. It suits workers that briefly store images with many files.
    pub worker_disk_bytes: Option<u64>,
    /// Timeout for all nodes together to become ready.
    pub ready_timeout: Duration,
}

/// A simulated host, as passed to the callback of [`crate::Lab::up_hosts_only`].
#[derive(Clone, Copy, Debug)]
pub struct LabMachine<'a> {
    pub name: &'a str,
    pub role: NodeRole,
    pub address: IpAddr,
    /// Path of the machine's data directory, which survives power-offs. The lab does not create it.
    pub data_dir: &'a Path,
}

impl LabOptions {
    /// Returns options for three managers and three workers that use the binaries in `bin_dir`.
    pub fn new(name: impl Into<String>, bin_dir: impl Into<PathBuf>) -> Self {
        let bin_dir = bin_dir.into();
        // Nodes start their programs with `/` as the working directory.
        let bin_dir = std::path::absolute(&bin_dir).unwrap_or(bin_dir);
        Self {
            name: name.into(),
            managers: 3,
            workers: 3,
            labs_dir: default_labs_dir(),
            helper_binary: bin_dir.join("clusterctl"),
            bin_dir,
            subnet: Ipv4Addr::new(10, 77, 0, 0),
            network: NetworkLayout::default(),
            clock_offsets: Vec::new(),
            workers_with_advertise: Vec::new(),
            heartbeat_period: None,
            lease: None,
            manager_args: Vec::new(),
            worker_args: Vec::new(),
            env: Vec::new(),
            expose: Vec::new(),
            disk_bytes: None,
            worker_disk_bytes: None,
            ready_timeout: Duration::from_secs(60),
        }
    }

    /// Returns the lab's directory.
    pub fn dir(&self) -> PathBuf {
        self.labs_dir.join(&self.name)
    }

    /// Returns the node's clock offset. A positive offset means that the clock is ahead.
    pub(crate) fn clock_offset_ms(&self, node: &str) -> i64 {
        let named = self.clock_offsets.iter().rev().find(|(name, _)| name.as_deref() == Some(node));
        let fallback = || self.clock_offsets.iter().rev().find(|(name, _)| name.is_none());
        named.or_else(fallback).map_or(0, |(_, offset)| *offset)
    }

    fn validate_clock_offsets(&self) -> Result<()> {
        let reject = |value: &str, fix| {
            Err(LabError::BadOption { option: "clock offset", value: value.to_owned(), fix })
        };
        if !self.clock_offsets.is_empty() && !preload::is_skew_supported() {
            return reject("", "this clusterctl was built without the clock library");
        }
        let is_node = |name: &str| {
            let number = |role: &str| name.strip_prefix(role)?.parse::<usize>().ok();
            number("manager-").is_some_and(|n| (1..=self.managers).contains(&n))
                || number("worker-").is_some_and(|n| (1..=self.workers).contains(&n))
        };
        let mut names = self.clock_offsets.iter().filter_map(|(name, _)| name.as_deref());
        if let Some(name) = names.find(|name| !is_node(name)) {
            return reject(name, "the lab has no such node; its nodes are manager-1, worker-1 …");
        }
        // The first manager signs the initial certificates.
        if self.clock_offset_ms("manager-1") > MAX_CLOCK_AHEAD_MS {
            let fix = "give it at most 1h: `clusterctl` keeps the right date, and refuses certificates from later; \
                       workers may be further ahead (worker-1=2h), and all nodes behind (-2h)";
            return reject("manager-1", fix);
        }
        Ok(())
    }

    /// Rejects invalid options before anything is created.
    pub fn validate(&self) -> Result<()> {
        validate_name(&self.name)?;
        check_range("managers", self.managers, 1, MAX_MANAGERS, "give 1 to 7, best 1, 3 or 5")?;
        check_range("workers", self.workers, 0, MAX_WORKERS, "give 0 to 200")?;
        if self.disk_bytes.is_some_and(|bytes| bytes < MIN_DISK_BYTES) {
            let value = self.disk_bytes.unwrap_or_default().to_string();
            let fix = "give at least 64 MiB; an image and its containers must fit";
            return Err(LabError::BadOption { option: "disk", value, fix });
        }
        self.validate_clock_offsets()?;
        for (option, path) in [
            (LABS_DIR_VARIABLE, &self.labs_dir),
            ("program directory", &self.bin_dir),
            ("helper", &self.helper_binary),
        ] {
            check_visible_to_nodes(option, path)?;
        }
        check_labs_dir(&self.labs_dir, self.workers > 0)?;
        for (listen, _) in &self.expose {
            if !listen.ip().is_loopback() {
                let value = listen.to_string();
                return Err(LabError::BadOption {
                    option: "expose",
                    value,
                    fix: "only loopback addresses are forwarded",
                });
            }
        }
        Ok(())
    }
}

pub(crate) fn validate_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    if starts_with_letter
        && name.len() <= MAX_NAME_LEN
        && name.chars().all(is_allowed)
        && !name.ends_with('-')
    {
        return Ok(());
    }
    Err(LabError::BadOption {
        option: "lab name",
        value: name.escape_default().to_string(),
        fix: "use up to 20 lower-case letters, digits and dashes, starting with a letter",
    })
}

fn check_range(
    option: &'static str,
    count: usize,
    min: usize,
    max: usize,
    fix: &'static str,
) -> Result<()> {
    if (min..=max).contains(&count) {
        return Ok(());
    }
    Err(LabError::BadOption { option, value: count.to_string(), fix })
}

/// Rejects paths that nodes cannot access, because they mount their own /run, /proc and /sys.
fn check_visible_to_nodes(option: &'static str, path: &Path) -> Result<()> {
    let value = || path.display().to_string();
    if !path.is_absolute() {
        return Err(LabError::BadOption { option, value: value(), fix: "give an absolute path" });
    }
    let resolved = resolve_links(path);
    let hidden = ["/run", "/var/run", "/proc", "/sys"];
    if hidden.iter().any(|root| path.starts_with(root) || resolved.starts_with(root)) {
        return Err(LabError::BadOption {
            option,
            value: value(),
            fix: "nodes have their own /run, /proc and /sys; put it elsewhere",
        });
    }
    Ok(())
}

/// Rejects a path that is no directory, or below which workers could not store their images.
fn check_labs_dir(path: &Path, has_workers: bool) -> Result<()> {
    let value = path.display().to_string();
    let fix = if has_workers && value.contains([':', ',', '\\']) {
        r"choose a path without `:`, `,` and `\`, which have a meaning in the mount options of containers"
    } else if path.symlink_metadata().is_ok() && !path.is_dir() {
        "it is a file or a broken link; give a directory"
    } else {
        return Ok(());
    };
    Err(LabError::BadOption { option: LABS_DIR_VARIABLE, value, fix })
}

/// Resolves the symbolic links in the part of `path` that exists.
pub(crate) fn resolve_links(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => resolve_links(parent).join(name),
        _ => path.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_lab_names_are_rejected() {
        for good in ["lab", "t-1", "a"] {
            assert!(validate_name(good).is_ok(), "{good}");
        }
        for bad in ["", "Lab", "1lab", "a b", "lab-", "a\nb", &"x".repeat(21)] {
            assert!(validate_name(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn paths_hidden_from_nodes_are_rejected() {
        let mut options = LabOptions::new("lab", "/usr/bin");
        assert!(options.validate().is_ok());
        options.labs_dir = PathBuf::from("/run/labs");
        assert!(options.validate().is_err());
        options.labs_dir = PathBuf::from("labs");
        assert!(options.validate().is_err());
    }

    #[test]
    fn unusable_labs_directories_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/run", dir.path().join("link")).unwrap();
        std::os::unix::fs::symlink("missing", dir.path().join("broken")).unwrap();
        for (name, expected) in
            [("link/labs", "own /run"), ("a,b", "without"), ("broken", "broken link")]
        {
            let options = LabOptions {
                labs_dir: dir.path().join(name),
                ..LabOptions::new("lab", "/usr/bin")
            };
            let error = options.validate().unwrap_err().to_string();
            assert!(error.starts_with(LABS_DIR_VARIABLE) && error.contains(expected), "{error}");
        }
        check_labs_dir(Path::new("/srv/a,b"), false).unwrap();
    }

    #[test]
    fn relative_program_directory_is_resolved() {
        let options = LabOptions::new("lab", "target/debug");
        assert_eq!(options.bin_dir, std::env::current_dir().unwrap().join("target/debug"));
    }

    #[test]
    fn clock_offsets_are_resolved_and_validated() {
        let mut options = LabOptions::new("lab", "/usr/bin");
        options.clock_offsets = vec![(Some("worker-2".to_owned()), -5000), (None, 7000)];
        assert!(options.validate().is_ok());
        assert_eq!(options.clock_offset_ms("worker-2"), -5000);
        assert_eq!(options.clock_offset_ms("manager-1"), 7000);
        options.clock_offsets.push((Some("worker-9".to_owned()), 1));
        assert!(options.validate().unwrap_err().to_string().contains("worker-9"));
        options.clock_offsets = vec![(None, 7_200_000)];
        assert!(options.validate().unwrap_err().to_string().contains("at most 1h"));
        options.clock_offsets.push((Some("manager-1".to_owned()), -7_200_000));
        assert!(options.validate().is_ok());
    }

    #[test]
    fn only_loopback_can_be_exposed() {
        let mut options = LabOptions::new("lab", "/usr/bin");
        options.expose = vec![("0.0.0.0:8080".parse().unwrap(), 80)];
        assert!(options.validate().is_err());
        options.expose = vec![("127.0.0.1:8080".parse().unwrap(), 80)];
        assert!(options.validate().is_ok());
    }
}
