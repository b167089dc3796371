//! The Docker API socket of a service's tasks, and the level of access that it grants.

use clap::ValueEnum;
use cluster_docker::{AS_SENT_LABEL, PREVIOUS_LABEL};
use cluster_model::spec::{ContainerOptions, DOCKER_API_LABEL, DockerSocket};
use cluster_pb::types::v1 as pb;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DockerApiGrant {
    Discover,
    View,
    Manage,
    None,
}

impl DockerApiGrant {
    pub fn apply(self, spec: &mut pb::ServiceSpec) {
        let container = spec.task.get_or_insert_default().container.get_or_insert_default();
        let socket = &mut container.options.get_or_insert_default().docker_socket;
        let default_socket =
            || pb::DockerSocket { target: DockerSocket::DEFAULT_TARGET.into(), read_only: false };
        *socket = (self != Self::None).then(|| socket.take().unwrap_or_else(default_socket));
        match self {
            Self::View => spec.labels.insert(DOCKER_API_LABEL.into(), "view".into()),
            Self::Manage => spec.labels.insert(DOCKER_API_LABEL.into(), "manage".into()),
            Self::Discover | Self::None => spec.labels.remove(DOCKER_API_LABEL),
        };
    }
}

/// Describes the socket for `service inspect`. `grant_label` is the value of the label that holds the access level.
/// Returns an empty string if there is no socket.
pub fn describe(options: &ContainerOptions, grant_label: Option<&String>) -> String {
    let Some(DockerSocket { target, read_only }) = &options.docker_socket else {
        return String::new();
    };
    let scope = match grant_label.map(String::as_str) {
        Some("manage") if *read_only => "view (granted manage, but mounted read-only)",
        Some(scope @ ("view" | "manage")) => scope,
        _ => "discover",
    };
    format!("{scope}, at {target}")
}

/// Returns whether a label is internal to the Docker API, and is hidden from users.
pub fn is_internal_label(label: &str) -> bool {
    [AS_SENT_LABEL, PREVIOUS_LABEL].contains(&label)
}

/// Copies labels that the Compose file does not set from `before`: the Docker API's internal labels, and the label with
/// the access level if the service keeps its socket.
pub fn preserve_labels(spec: &mut pb::ServiceSpec, before: &pb::ServiceSpec) {
    let keeps_socket = socket(spec).and(socket(before)).is_some();
    for (key, value) in &before.labels {
        if is_internal_label(key) || (keeps_socket && key == DOCKER_API_LABEL) {
            spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// Returns warnings about the Docker socket that apply to `spec` but did not apply to `before`.
pub fn warnings(before: &pb::ServiceSpec, spec: &pb::ServiceSpec) -> Vec<String> {
    let binds_host_socket = |spec: &pb::ServiceSpec| {
        let mut mounts = container(spec).into_iter().flat_map(|container| &container.mounts);
        mounts.any(|mount| {
            mount.kind() == pb::mount::Kind::Bind
                && cluster_values::mount::DOCKER_SOCKETS.contains(&mount.source.as_str())
        })
    };
    let has_read_only_manage = |spec: &pb::ServiceSpec| {
        socket(spec).is_some_and(|socket| socket.read_only)
            && spec.labels.get(DOCKER_API_LABEL).is_some_and(|scope| scope == "manage")
    };
    let mut messages = Vec::new();
    if binds_host_socket(spec) && !binds_host_socket(before) {
        messages.push(
            "docker.sock is mounted from the node, where only a Docker of its own has one; for a socket that leads to \
             the cluster, use `--docker-api discover` in its place",
        );
    }
    if has_read_only_manage(spec) && !has_read_only_manage(before) {
        messages.push(
            "--docker-api: the socket is mounted read-only, so it gets no more than view; remove `:ro` in the Compose \
             file",
        );
    }
    messages.into_iter().map(str::to_owned).collect()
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

    fn with_grant(grant: DockerApiGrant, mut spec: pb::ServiceSpec) -> pb::ServiceSpec {
        grant.apply(&mut spec);
        spec
    }

    fn spec_with_container(container: pb::ContainerSpec) -> pb::ServiceSpec {
        let task = pb::TaskSpec { container: Some(container), ..Default::default() };
        pb::ServiceSpec { task: Some(task), ..Default::default() }
    }

    fn spec_with_read_only_socket() -> pb::ServiceSpec {
        let docker_socket = Some(pb::DockerSocket { target: "/tmp/d".into(), read_only: true });
        let options = pb::ContainerOptions { docker_socket, ..Default::default() };
        spec_with_container(pb::ContainerSpec {
            options: Some(options.into()),
            ..Default::default()
        })
    }

    #[test]
    fn grant_adds_keeps_or_removes_the_socket() {
        let view = with_grant(DockerApiGrant::View, pb::ServiceSpec::default());
        assert_eq!(socket(&view).unwrap().target, "/var/run/docker.sock");
        assert_eq!(view.labels[DOCKER_API_LABEL], "view");
        let manage = with_grant(DockerApiGrant::Manage, spec_with_read_only_socket());
        assert_eq!(manage.task, spec_with_read_only_socket().task);
        assert!(warnings(&spec_with_read_only_socket(), &manage)[0].contains("read-only"));
        assert_eq!(
            with_grant(DockerApiGrant::Discover, manage.clone()),
            spec_with_read_only_socket()
        );
        let none = with_grant(DockerApiGrant::None, manage);
        assert!(socket(&none).is_none() && none.labels.is_empty());
    }

    #[test]
    fn deploy_preserves_grant_unless_overridden_or_unmounted() {
        let mut before = with_grant(DockerApiGrant::Manage, spec_with_read_only_socket());
        before.labels.insert(AS_SENT_LABEL.into(), "{}".into());
        let deployed = |mut spec| {
            preserve_labels(&mut spec, &before);
            spec
        };
        assert_eq!(deployed(spec_with_read_only_socket()), before);
        assert_eq!(
            deployed(with_grant(DockerApiGrant::View, spec_with_read_only_socket())).labels
                [DOCKER_API_LABEL],
            "view"
        );
        assert!(!deployed(pb::ServiceSpec::default()).labels.contains_key(DOCKER_API_LABEL));
    }

    #[test]
    fn docker_socket_bind_mount_warns_once() {
        let (kind, source) = (pb::mount::Kind::Bind.into(), "/run/docker.sock".into());
        let mounts = vec![pb::Mount { kind, source, ..Default::default() }];
        let bound = spec_with_container(pb::ContainerSpec { mounts, ..Default::default() });
        assert!(warnings(&pb::ServiceSpec::default(), &bound)[0].contains("--docker-api discover"));
        assert_eq!(warnings(&bound, &bound), Vec::<String>::new());
    }
}
