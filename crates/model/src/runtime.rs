//! The container runtimes that a service can request, and the ones that a node offers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::spec::ContainerOptions;

/// The name of the runtime that is part of every worker.
pub const BUILTIN_RUNTIME: &str = "builtin";
/// The value of `--userns` that gives each task its own user namespace.
pub const USERNS_AUTO: &str = "auto";
/// The value of `--userns` with which tasks have the user IDs of their node.
pub const USERNS_HOST: &str = "host";
/// The file in a worker's data directory with its [`NodeRuntimes`] as JSON, which `clusterctl doctor` shows.
pub const RUNTIMES_FILE: &str = "runtimes.json";

/// Returns whether a runtime is gVisor. The name decides this, so that managers can refuse unsupported options before any
/// node is involved. Workers check that the program matches its name.
pub fn is_sandbox(name: &str) -> bool {
    name == "runsc" || name.starts_with("runsc-")
}

impl ContainerOptions {
    /// Whether the container runs in gVisor.
    pub fn is_sandboxed(&self) -> bool {
        self.runtime.as_deref().is_some_and(is_sandbox)
    }
}

/// The results of a worker's tests of the isolation that services can request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeRuntimes {
    /// The OCI runtimes that are installed or configured, by name.
    pub oci: BTreeMap<String, RuntimeProbe>,
    /// `None` if the worker has not reported a result.
    pub user_namespaces: Option<RuntimeProbe>,
}

/// The result of running a test container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuntimeProbe {
    pub works: bool,
    /// The runtime's version if it works, and otherwise the error.
    pub detail: String,
}

impl NodeRuntimes {
    /// Describes each runtime, beginning with the built-in one.
    pub fn describe_runtimes(&self) -> Vec<String> {
        let describe = |(name, probe): (&String, &RuntimeProbe)| {
            if probe.works {
                format!("{name} {}", probe.detail)
            } else {
                format!("{name} does not work: {}", probe.detail)
            }
        };
        [BUILTIN_RUNTIME.to_owned()].into_iter().chain(self.oci.iter().map(describe)).collect()
    }

    /// Describes whether user namespaces are available. Returns `None` if that is unknown.
    pub fn describe_user_namespaces(&self) -> Option<String> {
        let probe = self.user_namespaces.as_ref()?;
        Some(if probe.works {
            "available".to_owned()
        } else {
            format!("not available: {}", probe.detail)
        })
    }
}
