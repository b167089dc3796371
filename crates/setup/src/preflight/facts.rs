//! Raw observations about a host. This module only holds data and does not evaluate it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use cluster_network::Subnet;
use cluster_network::host_checks::{FirewallBlocker, LocalRoute, NetworkDryRun};

use crate::preflight::DaemonRole;

/// All observations about a host. Errors are stored as strings, because they are only displayed.
#[derive(Clone, Debug)]
pub struct HostFacts {
    pub role: DaemonRole,
    /// Kernel release, such as `6.1.0-18-cloud-amd64`.
    pub kernel: String,
    /// Bit mask of the effective capabilities.
    pub capabilities: u64,
    pub node_name: String,
    pub data_dir: DataDirFacts,
    /// The share of CPU time that a hypervisor has withheld since the boot.
    pub steal_percent: u32,
    pub port: PortProbe,
    /// State of the role's default metrics port.
    pub metrics_port: PortProbe,
    /// Firewall rules that drop required traffic.
    pub firewall_blockers: Result<Vec<FirewallBlocker>, String>,
    /// `None` if the kernel has no SELinux.
    pub selinux: Option<SelinuxStatus>,
    pub file_limits: FileLimits,
    pub managers: Vec<ManagerProbe>,
    pub clocks: Vec<ManagerClock>,
    /// Whether the clock is synchronized by NTP, or `None` if unknown.
    pub clock_synced: Option<bool>,
    /// State of restic, the backup tool.
    pub restic: ResticStatus,
    /// Additional facts that are gathered only for a worker.
    pub worker: Option<WorkerFacts>,
}

#[derive(Clone, Debug)]
pub struct WorkerFacts {
    /// Result of building a test bridge in a scratch network namespace. An error means that the namespace could not be
    /// created.
    pub bridge_probe: Result<NetworkDryRun, String>,
    /// Result of building a test router (the network namespace that forwards the tasks' packets), as the worker also
    /// does at start-up. `None` for a worker without a router.
    pub router_probe: Option<Result<(), String>>,
    pub nft_version: Result<String, String>,
    /// Name of the bridge device for containers.
    pub bridge: String,
    /// The iptables-legacy tables that are loaded in addition to nftables.
    pub legacy_tables: Vec<String>,
    /// Whether bridged packets also traverse the IP firewall (`bridge-nf-call-iptables`).
    pub bridge_is_filtered: bool,
    /// State of `net.ipv4.ip_forward`.
    pub forwarding: SysctlState,
    pub reverse_path: ReversePathFilter,
    pub subnet: Subnet,
    pub routes: Result<Vec<LocalRoute>, String>,
    pub cgroup: CgroupLayout,
    pub overlay_probe: Result<(), String>,
    pub xattr_probe: Result<(), String>,
    /// First and last ephemeral port (`ip_local_port_range`).
    pub ephemeral_ports: Option<(u16, u16)>,
    /// Value of `ip_local_reserved_ports`, such as `80,7000-7101`.
    pub reserved_ports: String,
    /// The smaller of `kernel.pid_max` and `kernel.threads-max`.
    pub pids_max: Option<u64>,
    pub inotify_instances: Option<u64>,
    /// Maximum number of memory mappings for each process (`vm.max_map_count`).
    pub max_map_count: Option<u64>,
    /// Whether the kernel reclaims memory with the multi-generational LRU.
    pub multi_gen_lru: bool,
    /// State of ports 80 and 443, on which the ingress proxy serves HTTP routes.
    pub route_ports: Vec<PortProbe>,
    /// Firewall rules that block external clients from ports 80 and 443.
    pub route_firewall_blockers: Vec<FirewallBlocker>,
    /// Whether rsync is installed. It is needed to move volumes to other nodes.
    pub has_rsync: bool,
    /// Result of mounting an ext4 test image on a loop device.
    pub ext4_probe: ImageProbe,
    /// Result of mounting a btrfs test image on a loop device.
    pub btrfs_probe: ImageProbe,
    /// The DNS servers that containers will use.
    pub name_servers: Vec<IpAddr>,
    /// The results of the worker's own tests, or `None` if no worker has run here yet.
    pub runtimes: Option<cluster_model::runtime::NodeRuntimes>,
}

/// Result of creating and mounting a file system image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ImageProbe {
    Works,
    /// The `mkfs` tool of the file system is not installed.
    NotInstalled,
    TimedOut,
    Fails(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelinuxStatus {
    pub enforcing: bool,
    /// SELinux type of the role's daemon binary, if the binary is installed.
    pub binary_type: Option<String>,
}

/// Facts about the daemon's data directory.
#[derive(Clone, Debug)]
pub struct DataDirFacts {
    pub path: PathBuf,
    /// The directory itself or its nearest existing ancestor. The other fields describe this directory's file system.
    pub nearest_existing: PathBuf,
    pub read_only: bool,
    pub no_exec: bool,
    pub free_bytes: u64,
    /// Result of creating and removing a scratch directory.
    pub write_probe: Result<(), String>,
    /// The median time for a small write and its fsync, if the directory is writable.
    pub sync_time: Option<Duration>,
}

#[derive(Clone, Debug)]
pub struct PortProbe {
    pub number: u16,
    pub state: PortState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortState {
    Free,
    /// The port is in use. Holds the listening process, if it could be identified.
    InUse(Option<PortOwner>),
    /// Binding the port failed for another reason.
    BindFailed(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortOwner {
    pub pid: u32,
    pub command: String,
}

impl PortOwner {
    /// Returns whether the process is the role's daemon. For a worker, this includes the traffic process, a helper that
    /// holds the published ports.
    pub fn is_daemon_of(&self, role: DaemonRole) -> bool {
        self.command == role.binary_name()
            || (role == DaemonRole::Worker && self.command == "cluster-traffic")
    }
}

/// Limits on the number of open files.
#[derive(Clone, Debug)]
pub struct FileLimits {
    /// Highest limit that a process can be given (`fs.nr_open`).
    pub nr_open: Option<u64>,
    /// System-wide limit (`fs.file-max`).
    pub file_max: Option<u64>,
    /// Hard `RLIMIT_NOFILE` of this process. Raising it requires CAP_SYS_RESOURCE.
    pub hard_limit: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct ManagerProbe {
    pub address: String,
    /// Round-trip time, or the reason why the manager cannot be used.
    pub rtt: Result<Duration, String>,
}

/// A manager's clock, compared with this host's clock.
#[derive(Clone, Debug)]
pub struct ManagerClock {
    pub address: String,
    pub reading: ClockReading,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClockReading {
    /// The manager's time minus the local time, accurate to within `margin_ms`.
    Skew { ms: i64, margin_ms: u64 },
    /// The manager's certificate is expired or not yet valid, so one of the two clocks is far off.
    InvalidCertificateDates(String),
    /// The manager's time could not be read.
    Unknown(String),
}

/// The value of a sysctl, and whether this process may change it.
#[derive(Clone, Debug)]
pub struct SysctlState {
    pub value: Option<String>,
    pub writable: bool,
}

#[derive(Clone, Debug, Default)]
pub struct ReversePathFilter {
    /// Uplink devices with strict reverse path filtering, whether set on the device or through `all`.
    pub strict_devices: Vec<String>,
    /// Number of devices that have a default route.
    pub uplink_count: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CgroupLayout {
    None,
    /// Each required v1 controller, with the result of creating a cgroup in its hierarchy.
    V1(Vec<(&'static str, Result<(), String>)>),
    V2(UnifiedCgroup),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnifiedCgroup {
    /// The inspected cgroup directory: the worker's parent cgroup or its nearest existing ancestor.
    pub dir: PathBuf,
    pub available_controllers: BTreeSet<String>,
    /// Controllers that are already enabled for child cgroups (`cgroup.subtree_control`).
    pub enabled_controllers: BTreeSet<String>,
    /// Result of creating and removing a scratch cgroup.
    pub create_probe: Result<(), String>,
    /// Whether more controllers can be enabled: `cgroup.subtree_control` is writable, and the cgroup either is the
    /// host's root cgroup or contains no processes.
    pub can_enable_controllers: bool,
    /// Mount points of the cgroup v1 hierarchies that are also mounted.
    pub v1_mounts: Vec<PathBuf>,
}

/// The result of running `restic version`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResticStatus {
    /// restic works. Holds its version, if that could be parsed.
    Usable(Option<String>),
    NotInstalled,
    TooOld(String),
    Fails(String),
}
