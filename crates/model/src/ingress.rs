//! The ingress that workers serve on ports 80 and 443: routes, their certificates, and cluster-wide settings.
//!
//! All types here are stored by field name. None of them is part of a service spec, so changing them replaces no task.

pub mod certificates;
pub mod dns;
mod route;
mod settings;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::format::since;
use crate::id::{NodeId, ServiceId};
use crate::is_default;

pub use route::{ForwardAuth, Route, RouteProtocol, RouteTls};
pub use settings::{
    AcmeBinding, AcmeDnsSettings, AcmeSettings, IngressSettings, IngressSettingsChange,
};

/// The ports that every worker opens once the cluster has a route.
pub const PORTS: [u16; 2] = [80, 443];
/// The id under which the route of the shared console is listed, in place of a service's id.
pub const CONSOLE_ID: ServiceId = ServiceId(u64::MAX - 1);
/// Maximum number of routes in a cluster.
pub const MAX_ROUTES: usize = 20_000;
pub const DEFAULT_SLEEP_AFTER_MS: u64 = 15 * 60_000;
/// Time for which the managers hold a command while a sleeping service starts the task that the command needs.
pub const WAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The routes and the autoscaling policy that a user specifies for one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutingSpec {
    pub routes: Vec<Route>,
    pub scaling: Option<AutoscalePolicy>,
}

impl RoutingSpec {
    /// Copies the settings that a client of 0.3.0 drops from `stored`. Otherwise such a client would remove the
    /// authentication of all routes by changing one of them.
    pub fn keep_omitted_settings(&mut self, stored: &Self) {
        for route in &mut self.routes {
            let is_same = |old: &&Route| (&old.host, &old.path) == (&route.host, &route.path);
            let Some(old) = stored.routes.iter().find(is_same) else { continue };
            route.forward_auth = route.forward_auth.take().or_else(|| old.forward_auth.clone());
            route.dns_challenge |= old.dns_challenge && route.tls == RouteTls::Auto;
        }
        if let (Some(scaling), Some(old)) = (&mut self.scaling, stored.scaling)
            && scaling.can_sleep()
            && scaling.sleep_after_ms == 0
        {
            scaling.sleep_after_ms = old.sleep_after_ms;
        }
    }
}

/// Scales a service's replicas with its number of in-flight requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoscalePolicy {
    pub min_replicas: u32,
    pub max_replicas: u32,
    pub requests_per_replica: u32,
    /// The idle time after which the service scales to zero. 0 means the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sleep_after_ms: u64,
}

impl AutoscalePolicy {
    pub fn can_sleep(self) -> bool {
        self.min_replicas == 0
    }

    pub fn idle_timeout_ms(self) -> u64 {
        if self.sleep_after_ms == 0 { DEFAULT_SLEEP_AFTER_MS } else { self.sleep_after_ms }
    }

    pub fn clamp_replicas(self, replicas: u32) -> u32 {
        replicas.min(self.max_replicas).max(self.min_replicas)
    }
}

/// The routing data that a service with routes stores in addition to its spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutingState {
    pub routing: RoutingSpec,
    /// The SHA-256 digest of the key of the service's deploy hook, in hexadecimal.
    pub hook_digest: Option<String>,
    /// The replica count that the autoscaler last chose within `routing.scaling`.
    pub replicas: Option<u32>,
    /// The node of the last task when the service went to sleep. That node has the image.
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub last_node: Option<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IngressChange {
    Settings(Box<IngressSettingsChange>),
    /// Pauses a host with a message for clients. `None` resumes the host.
    Pause {
        host: String,
        message: Option<String>,
    },
    /// Sets or removes the key of a deploy hook (a URL that triggers a deployment). `digest` is the digest of the new
    /// key. Refused if the digest of the current key is not `before`.
    Hook {
        service: ServiceId,
        before: Option<String>,
        digest: Option<String>,
        at_ms: u64,
    },
    /// Records the error that prevents a worker from serving routes. `None` clears it.
    #[serde(rename = "Trouble")]
    WorkerError {
        node: NodeId,
        #[serde(rename = "trouble")]
        error: Option<String>,
    },
    /// Applies an autoscaling decision that was made for `requests` in-flight requests. Refused if the service no
    /// longer autoscales, or its replica count is not `from`.
    Scale {
        service: ServiceId,
        from: u32,
        to: u32,
        requests: u32,
        at_ms: u64,
    },
    #[serde(with = "since::v0_5::variant")]
    Dns(Box<dns::DnsChange>),
}
