//! Finds the running containers through the kernel: the processes in container cgroups and their environment.

use std::collections::{BTreeMap, HashMap};
use std::fs;

use cluster_lab::{Lab, NodeProcess};

use crate::check::slots::{LiveContainer, TaskIdentity};

/// Lists running containers, and caches the task identity of each process while it is alive.
#[derive(Debug, Default)]
pub struct ContainerScanner {
    identities: HashMap<(i32, String), Option<TaskIdentity>>,
}

impl ContainerScanner {
    /// Returns every container on `nodes` that has a live process.
    pub fn scan(&mut self, lab: &Lab, nodes: &[String]) -> cluster_lab::Result<Vec<LiveContainer>> {
        let mut live = Vec::new();
        let mut cache = HashMap::new();
        for node in nodes {
            let mut containers: BTreeMap<String, Option<TaskIdentity>> = BTreeMap::new();
            for process in lab.processes(node)? {
                let Some(task) = task_id(&process) else { continue };
                let key = (process.pid, task.to_owned());
                let identity = match self.identities.remove(&key) {
                    Some(Some(identity)) => Some(identity),
                    _ => read_identity(process.pid),
                };
                let entry = containers.entry(task.to_owned()).or_default();
                if entry.is_none() {
                    entry.clone_from(&identity);
                }
                cache.insert(key, identity);
            }
            let rows = containers.into_iter();
            live.extend(rows.map(|(task, identity)| LiveContainer {
                node: node.clone(),
                task,
                identity,
            }));
        }
        self.identities = cache;
        Ok(live)
    }
}

/// Returns the id of the task that a process belongs to. Zombies, which have an empty command line, are ignored.
fn task_id(process: &NodeProcess) -> Option<&str> {
    let subpath = process.cgroup.strip_prefix("ctr/")?;
    let task = subpath.split('/').next()?;
    (!process.argv.is_empty() && !task.is_empty()).then_some(task)
}

fn read_identity(pid: i32) -> Option<TaskIdentity> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    parse_identity(&environment)
}

fn parse_identity(environment: &[u8]) -> Option<TaskIdentity> {
    let entries =
        environment.split(|byte| *byte == 0).filter_map(|item| std::str::from_utf8(item).ok());
    let vars: HashMap<&str, &str> = entries.filter_map(|item| item.split_once('=')).collect();
    Some(TaskIdentity {
        service_id: (*vars.get("CLUSTER_SERVICE_ID")?).to_owned(),
        service: (*vars.get("CLUSTER_SERVICE_NAME")?).to_owned(),
        slot: vars.get("CLUSTER_TASK_SLOT")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(cgroup: &str, argv: &[&str]) -> NodeProcess {
        let argv = argv.iter().map(|item| (*item).to_owned()).collect();
        NodeProcess { pid: 1, name: "web".to_owned(), argv, cgroup: cgroup.to_owned() }
    }

    #[test]
    fn containers_are_identified_by_cgroup() {
        assert_eq!(task_id(&process("ctr/abc", &["/web"])), Some("abc"));
        assert_eq!(task_id(&process("ctr/abc/deeper", &["/web"])), Some("abc"));
        assert_eq!(task_id(&process("agent", &["cluster-shim"])), None);
        assert_eq!(task_id(&process("ctr/abc", &[])), None, "a zombie process");
    }

    #[test]
    fn slot_is_parsed_from_environment() {
        let text = b"PATH=/\0CLUSTER_SERVICE_ID=i\0CLUSTER_SERVICE_NAME=web\0CLUSTER_TASK_SLOT=2\0";
        let identity = parse_identity(text).expect("a task identity");
        assert_eq!((identity.service.as_str(), identity.slot), ("web", 2));
        assert_eq!(parse_identity(b"PATH=/\0"), None);
    }
}
