//! The protocol between a worker and its ingress process: settings, requests and replies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use cluster_ingress::{Certificate, ProxyConfig, ResponseFailures, RouteRequests, ServiceConfig};
use serde::{Deserialize, Serialize};

use super::IngressUser;
use super::routes::ProxyRules;
use crate::companion::CompanionKind;

/// Maximum number of certificates in one request. Small requests keep the peak memory of the process close to the size
/// of its config.
const MAX_CERTIFICATES_PER_CHANGE: usize = 500;

/// Start-up settings of an ingress process. They are passed on the command line as well as in the first request,
/// because the process sandboxes itself before it handles any request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressSettings {
    /// The node's ID.
    pub node: String,
    /// The node name to show on error pages.
    pub node_name: String,
    pub user: IngressUser,
    /// The only directory that the sandboxed process can access.
    pub root: PathBuf,
    pub cgroup_parent: PathBuf,
    pub memory_bytes: u64,
    /// Whether the process inherits the HTTP listener as stdin, and the HTTPS listener as stdout.
    #[serde(rename = "listens")]
    pub has_listener: [bool; 2],
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IngressRequest {
    Change(ConfigChange),
    /// Requests the mean number of in-flight requests of these services over the next second. The reply comes earlier
    /// if a request waits for a sleeping service.
    Load {
        services: BTreeSet<String>,
    },
    /// Requests the current number of in-flight requests, summed over all services.
    #[serde(rename = "under_way")]
    InFlightCount,
    /// Requests the counters of finished requests. Ingress processes of 0.3.0 do not support this request.
    RouteRequests,
    /// Requests the routes and tasks that answer mostly with server errors. Ingress processes of 0.4.0 do not support
    /// this request.
    Failures,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IngressReply {
    Done,
    /// The change was ignored because the process already has a newer version.
    #[serde(rename = "ahead")]
    StaleVersion,
    Load(BTreeMap<String, u32>),
    Count(u32),
    RouteRequests(Vec<RouteRequests>),
    Failures(ResponseFailures),
}

/// An incremental update of the proxy config. A map value of `None` removes the entry.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfigChange {
    /// The version of the endpoint table. A worker that has just started may have an older version than the process,
    /// which then ignores the change.
    pub version: u64,
    pub services: BTreeMap<String, Option<Arc<ServiceConfig>>>,
    pub certificates: BTreeMap<String, Option<Arc<Certificate>>>,
    pub rules: Option<Arc<ProxyRules>>,
    /// The host names of all certificates. It is set only on the last change of a full sync, whose `services` are
    /// complete too. The process then removes all certificates and services that are not listed.
    #[serde(rename = "whole")]
    pub all_hosts: Option<BTreeSet<String>>,
}

/// The config that the process serves. Its fields are never serialized, so a new process inherits nothing from its
/// untrusted predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedConfig {
    #[serde(skip)]
    pub version: u64,
    #[serde(skip)]
    pub config: ProxyConfig,
    /// Whether a full config has been received.
    #[serde(skip)]
    pub is_whole: bool,
}

impl ServedConfig {
    pub fn apply(&mut self, change: &ConfigChange) {
        if change.version < self.version {
            return;
        }
        self.version = change.version;
        let config = &mut self.config;
        merge(&mut config.services, &change.services);
        merge(&mut config.certificates, &change.certificates);
        if let Some(rules) = &change.rules {
            config.challenges.clone_from(&rules.challenges);
            config.paused.clone_from(&rules.paused);
            config.trusted_proxies.clone_from(&rules.trusted_proxies);
            config.proxy_protocol = rules.proxy_protocol;
            config.node_address = rules.node_address;
            config.is_drained = rules.is_drained;
        }
        if let Some(hosts) = &change.all_hosts {
            config.services.retain(|id, _| change.services.contains_key(id));
            config.certificates.retain(|host, _| hosts.contains(host));
            self.is_whole = true;
        }
    }

    /// Converts the config into a full sync: changes that produce this config from any starting state.
    pub fn into_changes(self) -> Vec<ConfigChange> {
        let Self { version, config, is_whole: true } = self else { return Vec::new() };
        let ProxyConfig {
            services,
            certificates,
            challenges,
            paused,
            trusted_proxies,
            proxy_protocol,
            node_address,
            is_drained,
        } = config;
        let all_hosts = Some(certificates.keys().cloned().collect());
        let mut changes = batch_certificates(
            version,
            certificates.into_iter().map(|(host, cert)| (host, Some(cert))),
        );
        changes.push(ConfigChange {
            version,
            services: services.into_iter().map(|(id, service)| (id, Some(service))).collect(),
            rules: Some(Arc::new(ProxyRules {
                challenges,
                paused,
                trusted_proxies,
                proxy_protocol,
                node_address,
                is_drained,
            })),
            all_hosts,
            ..ConfigChange::default()
        });
        changes
    }
}

pub fn batch_certificates(
    version: u64,
    certificates: impl Iterator<Item = (String, Option<Arc<Certificate>>)>,
) -> Vec<ConfigChange> {
    let (mut rest, mut batches) = (certificates.peekable(), Vec::new());
    while rest.peek().is_some() {
        let certificates = rest.by_ref().take(MAX_CERTIFICATES_PER_CHANGE).collect();
        batches.push(ConfigChange { version, certificates, ..ConfigChange::default() });
    }
    batches
}

/// Applies `changes` to `entries`. An unchanged value keeps its `Arc`, so the proxy can see that no reload is needed.
fn merge<T: Eq>(
    entries: &mut BTreeMap<String, Arc<T>>,
    changes: &BTreeMap<String, Option<Arc<T>>>,
) {
    for (key, value) in changes {
        match value {
            Some(value) if entries.get(key) == Some(value) => {}
            Some(value) => drop(entries.insert(key.clone(), value.clone())),
            None => drop(entries.remove(key)),
        }
    }
}

/// Defines the ingress process as a kind of companion process.
pub struct IngressKind;

impl CompanionKind for IngressKind {
    const NAME: &str = "ingress";
    const DESCRIPTION: &str = "routes";
    const IS_TRUSTED: bool = false;

    type Settings = IngressSettings;
    type Request = IngressRequest;
    type Reply = IngressReply;
    type DesiredState = ServedConfig;

    fn node_id(settings: &IngressSettings) -> &str {
        &settings.node
    }

    fn record(desired: &mut ServedConfig, request: &IngressRequest) {
        if let IngressRequest::Change(change) = request {
            desired.apply(change);
        }
    }

    fn replay(desired: ServedConfig) -> Vec<IngressRequest> {
        desired.into_changes().into_iter().map(IngressRequest::Change).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;

    /// The wire format must stay stable: a worker also sends requests to retired processes of other releases.
    #[test]
    fn wire_format_is_stable() {
        let requests = concat!(
            r#"[{"change":{"version":7,"services":{"s":null},"certificates":{"h":null},"#,
            r#""rules":null,"whole":["h"]}},{"load":{"services":["s"]}},"under_way","route_requests"]"#,
        );
        assert_eq!(
            to_string(&from_str::<Vec<IngressRequest>>(requests).unwrap()).unwrap(),
            requests
        );
        let replies = concat!(
            r#"["done","ahead",{"load":{"s":2}},{"count":2},"#,
            r#"{"route_requests":[{"service":"s","route":"h/","by_class":[0,1,0,0,2]}]}]"#
        );
        assert_eq!(to_string(&from_str::<Vec<IngressReply>>(replies).unwrap()).unwrap(), replies);
    }

    #[test]
    fn successor_ignores_state_from_its_predecessor() {
        let untrusted = r#"{"version":9,"is_whole":true,"config":{"paused":{"a.test":"gone"}}}"#;
        assert!(IngressKind::replay(from_str(untrusted).unwrap()).is_empty());
    }
}
