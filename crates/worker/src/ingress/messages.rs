//! What a worker requests of its ingress process, and the replies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use cluster_ingress::{Certificate, Config, RouteRequests, Service};
use serde::{Deserialize, Serialize};

use super::User;
use super::routes::Rules;
use crate::companion::Kind;

/// In one request, so that the process never holds much more than what it serves.
const CERTIFICATES_MAX: usize = 500;

/// What an ingress process is started with. It gets them as an argument, too, for it confines itself before anything else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub node: String,
    /// For error pages.
    pub node_name: String,
    pub user: User,
    /// The only folder that it sees.
    pub root: PathBuf,
    pub cgroup_parent: PathBuf,
    pub memory_bytes: u64,
    /// Whether its standard input is the listening socket of HTTP, and its standard output that of HTTPS.
    pub listens: [bool; 2],
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    Change(Change),
    /// Requests how many requests these services have under way, on average over the next second.
    Load {
        services: BTreeSet<String>,
    },
    /// Requests how many there are now, of all services.
    UnderWay,
    /// Requests the counters of finished requests. Processes of 0.3.0 do not know this request.
    RouteRequests,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Done,
    /// The change was ignored: the process has a newer version.
    Ahead,
    Load(BTreeMap<String, u32>),
    Count(u32),
    RouteRequests(Vec<RouteRequests>),
}

/// `None` removes an entry.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// Of the endpoints. A worker that starts may know less than the process, which then ignores it.
    pub version: u64,
    pub services: BTreeMap<String, Option<Arc<Service>>>,
    pub certificates: BTreeMap<String, Option<Arc<Certificate>>>,
    pub rules: Option<Arc<Rules>>,
    /// With the last part of a whole config: the hosts of all its certificates. `services` are all, too.
    pub whole: Option<BTreeSet<String>>,
}

/// What the process serves. It is never sent as such, so a successor takes nothing over from an untrusted process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    #[serde(skip)]
    pub version: u64,
    #[serde(skip)]
    pub config: Config,
    /// A whole config has come.
    #[serde(skip)]
    pub is_whole: bool,
}

impl Served {
    pub fn apply(&mut self, change: &Change) {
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
        }
        if let Some(hosts) = &change.whole {
            config.services.retain(|id, _| change.services.contains_key(id));
            config.certificates.retain(|host, _| hosts.contains(host));
            self.is_whole = true;
        }
    }

    /// The changes that lead to this from anything.
    pub fn into_changes(self) -> Vec<Change> {
        let Self { version, config, is_whole: true } = self else { return Vec::new() };
        let Config {
            services,
            certificates,
            challenges,
            paused,
            trusted_proxies,
            proxy_protocol,
            node_address,
        } = config;
        let whole = Some(certificates.keys().cloned().collect());
        let mut changes =
            in_parts(version, certificates.into_iter().map(|(host, it)| (host, Some(it))));
        changes.push(Change {
            version,
            services: services.into_iter().map(|(id, service)| (id, Some(service))).collect(),
            rules: Some(Arc::new(Rules {
                challenges,
                paused,
                trusted_proxies,
                proxy_protocol,
                node_address,
            })),
            whole,
            ..Change::default()
        });
        changes
    }
}

pub fn in_parts(
    version: u64,
    certificates: impl Iterator<Item = (String, Option<Arc<Certificate>>)>,
) -> Vec<Change> {
    let (mut rest, mut parts) = (certificates.peekable(), Vec::new());
    while rest.peek().is_some() {
        let certificates = rest.by_ref().take(CERTIFICATES_MAX).collect();
        parts.push(Change { version, certificates, ..Change::default() });
    }
    parts
}

/// An equal value keeps its `Arc`, by which the proxy knows that it need not read it again.
fn merge<T: Eq>(all: &mut BTreeMap<String, Arc<T>>, changed: &BTreeMap<String, Option<Arc<T>>>) {
    for (key, value) in changed {
        match value {
            Some(value) if all.get(key) == Some(value) => {}
            Some(value) => drop(all.insert(key.clone(), value.clone())),
            None => drop(all.remove(key)),
        }
    }
}

/// The ingress process as a kind of companion.
pub struct IngressKind;

impl Kind for IngressKind {
    const NAME: &str = "ingress";
    const SERVES: &str = "routes";
    const IS_TRUSTED: bool = false;

    type Settings = Settings;
    type Request = Request;
    type Reply = Reply;
    type Wanted = Served;

    fn node(settings: &Settings) -> &str {
        &settings.node
    }

    fn note(wanted: &mut Served, request: &Request) {
        if let Request::Change(change) = request {
            wanted.apply(change);
        }
    }

    fn replay(wanted: Served) -> Vec<Request> {
        wanted.into_changes().into_iter().map(Request::Change).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_str, to_string};

    use super::*;

    /// A worker sends these to retired processes too, which are of other releases.
    #[test]
    fn requests_and_replies_keep_their_bytes() {
        let requests = concat!(
            r#"[{"change":{"version":7,"services":{"s":null},"certificates":{"h":null},"#,
            r#""rules":null,"whole":["h"]}},{"load":{"services":["s"]}},"under_way","route_requests"]"#,
        );
        assert_eq!(to_string(&from_str::<Vec<Request>>(requests).unwrap()).unwrap(), requests);
        let replies = concat!(
            r#"["done","ahead",{"load":{"s":2}},{"count":2},"#,
            r#"{"route_requests":[{"service":"s","route":"h/","by_class":[0,1,0,0,2]}]}]"#
        );
        assert_eq!(to_string(&from_str::<Vec<Reply>>(replies).unwrap()).unwrap(), replies);
    }

    #[test]
    fn nothing_that_a_process_recalls_reaches_its_successor() {
        let recalled = r#"{"version":9,"is_whole":true,"config":{"paused":{"a.test":"gone"}}}"#;
        assert!(IngressKind::replay(from_str(recalled).unwrap()).is_empty());
    }
}
