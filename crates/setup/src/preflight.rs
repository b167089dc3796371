//! Preflight checks: verify that a host can run a manager or a worker before anything on it is changed.
//!
//! *Flow.* [`gather`] inspects the host, runs probes in isolation (in a scratch network namespace, mount namespace,
//! cgroup and directory), and returns [`HostFacts`]. [`evaluate`] turns the facts into one [`PreflightFinding`] for
//! each check, with the observation, its impact and the exact fix. Evaluation is pure, so every check can be tested
//! without a misconfigured host.
//!
//! The kernel configuration and module lists are never read: they omit built-in features, and a listed feature may not
//! work.
//!
//! The checks are run by `clusterctl doctor`, and by `init` and `join` of both daemons before they change anything.
//! There are no checks yet for: overlay networks (vxlan, the underlay's MTU, neighbour tables), encryption between
//! workers, service DNS (port 53), rootless mode, conntrack through netlink, quotas.

mod checks;
pub mod facts;
mod gate;
mod gather;
mod report;

use std::net::IpAddr;
use std::path::PathBuf;

use cluster_identity::CaDigest;
pub use cluster_network::Subnet;
use serde::Serialize;

pub use checks::{check_names, evaluate};
pub use facts::HostFacts;
pub use gate::{PreflightError, enforce_checks};
pub use gather::gather;
pub use report::format_findings;

/// The role for which the host is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DaemonRole {
    Manager,
    Worker,
}

impl DaemonRole {
    pub fn as_str(self) -> &'static str {
        match self {
            DaemonRole::Manager => "manager",
            DaemonRole::Worker => "worker",
        }
    }

    /// Returns the name of the role's daemon binary.
    pub fn binary_name(self) -> &'static str {
        match self {
            DaemonRole::Manager => "cluster-manager",
            DaemonRole::Worker => "cluster-worker",
        }
    }
}

/// Severity of a finding, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Severity {
    Ok,
    /// The daemon works, but problems may appear later.
    Warn,
    /// Some features do not work.
    Degraded,
    /// The daemon does not work.
    Fail,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Ok => "OK",
            Severity::Warn => "WARN",
            Severity::Degraded => "DEGRADED",
            Severity::Fail => "FAIL",
        }
    }
}

/// The result of one preflight check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct PreflightFinding {
    /// Stable name of the check, as accepted by `--ignore-preflight NAME`.
    pub name: &'static str,
    pub role: DaemonRole,
    pub level: Severity,
    /// The state that the check observed on the host.
    #[serde(rename = "seen")]
    pub observed: String,
    /// The reason why the check matters.
    #[serde(rename = "why")]
    pub rationale: &'static str,
    /// Instructions that fix the problem. Empty if the check passed.
    pub fix: String,
}

/// The daemon configuration for which the host is checked.
#[derive(Clone, Debug)]
pub struct PreflightOptions {
    pub role: DaemonRole,
    /// Node name. Defaults to the host name.
    pub name: Option<String>,
    pub data_dir: PathBuf,
    /// Listen address of the manager, or of the worker's mesh (the proxy for published ports).
    pub listen: IpAddr,
    pub port: u16,
    /// Addresses (`HOST:PORT`) of the managers through which this host joins the cluster.
    pub managers: Vec<String>,
    /// Digest of the cluster's CA, from the join token, which authenticates the managers. Clock skew is not measured
    /// without it.
    pub ca_digest: Option<CaDigest>,
    pub bridge: String,
    pub subnet: Subnet,
    /// Parent cgroup of all containers.
    pub cgroup_parent: PathBuf,
}

impl PreflightOptions {
    /// Returns the default configuration of the role's daemon.
    pub fn new(role: DaemonRole) -> Self {
        let (data_dir, port) = match role {
            DaemonRole::Manager => ("/var/lib/cluster-manager", 7100),
            DaemonRole::Worker => ("/var/lib/cluster-worker", 7101),
        };
        Self {
            role,
            name: None,
            data_dir: data_dir.into(),
            listen: IpAddr::from([0, 0, 0, 0]),
            port,
            managers: Vec::new(),
            ca_digest: None,
            bridge: "cluster0".to_owned(),
            subnet: Subnet::DEFAULT,
            cgroup_parent: "/cluster".into(),
        }
    }
}

/// Gathers the host's facts and evaluates all checks of the role.
pub async fn run_checks(options: &PreflightOptions) -> Vec<PreflightFinding> {
    evaluate(&gather(options).await)
}

/// Same as [`run_checks`] for a manager. This function does not reference the worker's probes, so the linker can leave
/// the worker's networking code out of the manager's binary.
pub async fn run_manager_checks(options: &PreflightOptions) -> Vec<PreflightFinding> {
    evaluate(&gather::gather_common(options).await)
}

/// Returns the highest severity among the findings, or OK if there are none.
pub fn max_severity(findings: &[PreflightFinding]) -> Severity {
    findings.iter().map(|finding| finding.level).max().unwrap_or(Severity::Ok)
}
