//! The Docker socket of a service's tasks, and what they are granted there.

use clap::ValueEnum;
use cluster_docker::{AS_SENT_LABEL, PREVIOUS_LABEL};
use cluster_model::spec::{ContainerOptions, DOCKER_API_LABEL, DockerSocket};
use cluster_pb::types::v1 as pb;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Grant {
    Discover,
    View,
    Manage,
    None,
}

impl Grant {
    pub fn apply(self, spec: &mut pb::ServiceSpec) {
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let socket = &mut container.options.get_or_insert_default().docker_socket;
        let usual =
            || pb::DockerSocket { target: DockerSocket::USUAL_TARGET.into(), read_only: false };
        *socket = (self != Self::None).then(|| socket.take().unwrap_or_else(usual));
        match self {
            Self::View => spec.labels.insert(DOCKER_API_LABEL.into(), "view".into()),
            Self::Manage => spec.labels.insert(DOCKER_API_LABEL.into(), "manage".into()),
            Self::Discover | Self::None => spec.labels.remove(DOCKER_API_LABEL),
        };
    }
}

/// For `service inspect`; empty without a socket.
pub fn describe(options: &ContainerOptions, label: Option<&String>) -> String {
    let Some(DockerSocket { target, read_only }) = &options.docker_socket else {
        return String::new();
    };
    let scope = match label.map(String::as_str) {
        Some("manage") if *read_only => "view (granted manage, but mounted read-only)",
        Some(scope @ ("view" | "manage")) => scope,
        _ => "discover",
    };
    format!("{scope}, at {target}")
}

/// Whether a label only serves Docker's API, and is nothing for people.
pub fn is_note(label: &str) -> bool {
    [AS_SENT_LABEL, PREVIOUS_LABEL].contains(&label)
}

/// Keeps the labels that a Compose file does not speak of: a grant, while there is a socket, and the notes of Docker's API.
pub fn keep(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let keeps_socket = socket(spec).and(socket(before)).is_some();
    for (key, value) in &before.labels {
        if is_note(key) || (keeps_socket && key == DOCKER_API_LABEL) {
            spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// Warnings about what is new in a spec.
pub fn doubts(before: &pb::ServiceSpec, spec: &pb::ServiceSpec) -> Vec<String> {
    let binds_dockers = |spec: &pb::ServiceSpec| {
        let mut mounts = container(spec).into_iter().flat_map(|container| &container.mounts);
        mounts.any(|mount| {
            mount.kind() == pb::mount::Kind::Bind
                && cluster_values::mount::DOCKER_SOCKETS.contains(&mount.source.as_str())
        })
    };
    let manages_in_vain = |spec: &pb::ServiceSpec| {
        socket(spec).is_some_and(|socket| socket.read_only)
            && spec.labels.get(DOCKER_API_LABEL).is_some_and(|scope| scope == "manage")
    };
    let mut doubts = Vec::new();
    if binds_dockers(spec) && !binds_dockers(before) {
        doubts.push(
            "docker.sock is mounted from the node, where only a Docker of its own has one; for a socket that leads to \
             the cluster, use `--docker-api discover` in its place",
        );
    }
    if manages_in_vain(spec) && !manages_in_vain(before) {
        doubts.push(
            "--docker-api: the socket is mounted read-only, so it gets no more than view; remove `:ro` in the Compose \
             file",
        );
    }
    doubts.into_iter().map(str::to_owned).collect()
}

fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

fn socket(spec: &pb::ServiceSpec) -> Option<&pb::DockerSocket> {
    container(spec)?.options.as_ref()?.docker_socket.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(grant: Grant, mut spec: pb::ServiceSpec) -> pb::ServiceSpec {
        grant.apply(&mut spec);
        spec
    }

    fn mounting(container: pb::ContainerSpec) -> pb::ServiceSpec {
        let task = pb::TaskSpec { container: Some(container), ..Default::default() };
        pb::ServiceSpec { task: Some(task), ..Default::default() }
    }

    fn read_only() -> pb::ServiceSpec {
        let docker_socket = Some(pb::DockerSocket { target: "/tmp/d".into(), read_only: true });
        let options = pb::ContainerOptions { docker_socket, ..Default::default() };
        mounting(pb::ContainerSpec { options: Some(options.into()), ..Default::default() })
    }

    #[test]
    fn a_grant_adds_a_socket_only_where_there_is_none_and_none_takes_both() {
        let new = granted(Grant::View, pb::ServiceSpec::default());
        assert_eq!(socket(&new).unwrap().target, "/var/run/docker.sock");
        assert_eq!(new.labels[DOCKER_API_LABEL], "view");
        let more = granted(Grant::Manage, read_only());
        assert_eq!(more.task, read_only().task);
        assert!(doubts(&read_only(), &more)[0].contains("read-only"));
        assert_eq!(granted(Grant::Discover, more.clone()), read_only());
        let none = granted(Grant::None, more);
        assert!(socket(&none).is_none() && none.labels.is_empty());
    }

    #[test]
    fn a_deploy_keeps_a_grant_unless_the_file_has_its_own_or_no_socket() {
        let mut before = granted(Grant::Manage, read_only());
        before.labels.insert(AS_SENT_LABEL.into(), "{}".into());
        let deployed = |mut spec| {
            keep(&mut spec, &before);
            spec
        };
        assert_eq!(deployed(read_only()), before);
        assert_eq!(deployed(granted(Grant::View, read_only())).labels[DOCKER_API_LABEL], "view");
        assert!(!deployed(pb::ServiceSpec::default()).labels.contains_key(DOCKER_API_LABEL));
    }

    #[test]
    fn a_bind_of_docker_s_socket_gets_one_hint() {
        let (kind, source) = (pb::mount::Kind::Bind.into(), "/run/docker.sock".into());
        let mounts = vec![pb::Mount { kind, source, ..Default::default() }];
        let bound = mounting(pb::ContainerSpec { mounts, ..Default::default() });
        assert!(doubts(&pb::ServiceSpec::default(), &bound)[0].contains("--docker-api discover"));
        assert_eq!(doubts(&bound, &bound), Vec::<String>::new());
    }
}
