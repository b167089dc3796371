//! Admission rules, which apply to new requests but not to stored specs. A value that a request leaves unchanged is
//! accepted, so that services from older releases can still be updated.
//!
//! `apply` never runs these checks, because releases with and without a rule must agree on every command in the log.

use std::collections::BTreeSet;

use cluster_input::image_name;

use super::{ValidationError, excerpt, invalid};
use crate::spec::{ContainerSpec, DOCKER_API_LABEL, DOCKER_API_SCOPES, ServiceSpec};

/// Maximum size of one argument or environment variable that Linux passes to a program.
const STRING_BYTES_MAX: usize = 131_071;

/// Checks a spec that replaces `before`, or a new spec if `before` is `None`.
pub fn admission(before: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), ValidationError> {
    check_docker_scope(before, spec)?;
    super::follow::check(before, spec)?;
    let before = before.map(|spec| &spec.task.container);
    let container = &spec.task.container;
    if before.is_none_or(|before| before.image != container.image) {
        check_image(&container.image)?;
    }
    check_mount_targets(before, container)?;
    check_string_sizes(before, container)
}

/// Checks the access level (*scope*) in the Docker API label. Older releases accepted any value, so an unknown value
/// that is already stored is tolerated. It grants no access.
fn check_docker_scope(
    before: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<(), ValidationError> {
    let Some(scope) = spec.labels.get(DOCKER_API_LABEL) else { return Ok(()) };
    let is_stored = before.is_some_and(|before| before.labels.get(DOCKER_API_LABEL) == Some(scope));
    if is_stored || DOCKER_API_SCOPES.contains(&scope.as_str()) {
        return Ok(());
    }
    let problem = format!("`{}` is no scope; write discover, view or manage", excerpt(scope));
    invalid(format!("labels.{DOCKER_API_LABEL}"), problem)
}

/// Rejects two mounts with the same target, because such a container cannot start. `/data/` and `/data` are the same
/// target.
fn check_mount_targets(
    before: Option<&ContainerSpec>,
    container: &ContainerSpec,
) -> Result<(), ValidationError> {
    match duplicate_target(container) {
        Some((field, target)) if before.is_none_or(|before| duplicate_target(before).is_none()) => {
            let problem = format!("something else is mounted at `{}` already", excerpt(target));
            invalid(field, problem)
        }
        _ => Ok(()),
    }
}

fn duplicate_target(container: &ContainerSpec) -> Option<(String, &str)> {
    let mounts = container.mounts.iter().enumerate();
    let mounts = mounts.map(|(index, mount)| (format!("mounts[{index}].target"), &mount.target));
    let files = container.options.files.iter().enumerate();
    let files = files.filter(|(_, file)| file.variable.is_empty());
    let files = files.map(|(index, file)| (format!("options.files[{index}].target"), &file.target));
    let socket = container.options.docker_socket.iter();
    let socket = socket.map(|socket| ("options.docker_socket.target".to_owned(), &socket.target));
    let mut seen_targets = BTreeSet::new();
    mounts.chain(files).chain(socket).map(|(field, target)| (field, target.as_str())).find(
        |(_, target)| {
            let segments = target.split('/').filter(|segment| !matches!(*segment, "" | "."));
            !seen_targets.insert(segments.collect::<Vec<_>>())
        },
    )
}

fn check_image(name: &str) -> Result<(), ValidationError> {
    match image_name::parse(name) {
        Ok(_) => Ok(()),
        Err(reason) => {
            let problem = format!(
                "`{}` is not an image name: {reason}; write for example nginx:1.27",
                excerpt(name)
            );
            invalid("image", problem)
        }
    }
}

/// Checks the size of each environment variable and argument. If one is too large, Linux refuses to start the program.
fn check_string_sizes(
    before: Option<&ContainerSpec>,
    container: &ContainerSpec,
) -> Result<(), ValidationError> {
    let is_stored = |variable| before.is_some_and(|before| before.env.contains(variable));
    for (index, variable) in container.env.iter().enumerate() {
        let (key, value) = variable;
        // The `=` and the terminating NUL byte count too.
        let bytes = key.len() + value.len() + 2;
        if bytes > STRING_BYTES_MAX && !is_stored(variable) {
            let problem = format!(
                "`{}` has {bytes} bytes, more than the {STRING_BYTES_MAX} that one variable may \
                 have; put it in a file and mount it",
                excerpt(key)
            );
            return invalid(format!("env[{index}]"), problem);
        }
    }
    let arguments = || container.entrypoint.iter().chain(&container.args);
    let is_unchanged = before.is_some_and(|before| {
        (&before.entrypoint, &before.args) == (&container.entrypoint, &container.args)
    });
    match arguments().map(String::len).find(|bytes| *bytes > STRING_BYTES_MAX) {
        Some(bytes) if !is_unchanged => {
            let problem = format!(
                "one of them has {bytes} bytes, more than the {STRING_BYTES_MAX} that Linux hands \
                 over; put it in a file and mount it"
            );
            invalid("args", problem)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::secrets::{FileKind, FileReference};
    use crate::spec::{DockerSocket, Mount, MountKind};
    use crate::validate::service;

    use super::*;

    fn spec(image: &str, value_len: usize) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.container.image = image.into();
        spec.task.container.env = vec![("A".into(), "x".repeat(value_len))];
        spec
    }

    #[test]
    fn spec_that_cannot_start_is_rejected() {
        for image in ["web:1", "ghcr.io/team/app", "localhost:5000/web:1"] {
            assert_eq!(admission(None, &spec(image, 131_068)), Ok(()), "{image}");
        }
        for image in ["Web:1", "nginx:", "http://docker.io/nginx", "web:1:2", "—replicas"] {
            let error = admission(None, &spec(image, 0)).expect_err(image);
            assert!(error.field == "image" && error.problem.contains(image), "{error}");
        }
        let error = admission(None, &spec("web", 131_069)).unwrap_err();
        assert_eq!(error.field, "env[0]");
        let mut long = spec("web", 0);
        long.task.container.args = vec!["x".repeat(131_072)];
        assert_eq!(admission(None, &long).unwrap_err().field, "args");
    }

    #[test]
    fn duplicate_mount_target_is_rejected() {
        let mut duplicate = spec("web:1", 0);
        let container = &mut duplicate.task.container;
        for target in ["/data", "/data/"] {
            let kind = MountKind::Volume { name: "a".into() };
            container.mounts.push(Mount { kind, target: target.into(), read_only: false });
        }
        assert_eq!(admission(None, &duplicate).unwrap_err().field, "mounts[1].target");
        assert_eq!(admission(Some(&duplicate), &duplicate), Ok(()));
        let container = &mut duplicate.task.container;
        container.mounts.truncate(1);
        let file = |target: &str| FileReference {
            kind: FileKind::Config,
            name: "a".into(),
            version: 1,
            file: 1,
            pinned: false,
            target: target.into(),
            variable: String::new(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            writable: false,
        };
        container.options.files = vec![file("/data/x"), file("/data")];
        assert_eq!(admission(None, &duplicate).unwrap_err().field, "options.files[1].target");
    }

    #[test]
    fn docker_socket_needs_an_unused_file_path() {
        let check_target = |target: &str| {
            let mut spec = ServiceSpec { name: "web".into(), ..spec("web:1", 0) };
            let (container, kind) = (&mut spec.task.container, MountKind::Tmpfs { size_bytes: 0 });
            container.mounts.push(Mount { kind, target: "/run".into(), read_only: false });
            container.options.docker_socket =
                Some(DockerSocket { target: target.into(), read_only: false });
            service(&spec).and_then(|()| admission(None, &spec)).map_err(|error| error.field)
        };
        assert_eq!(check_target("/run/docker.sock"), Ok(()));
        for target in ["", "/", "docker.sock", "/a/../b", "/a\0", "/run/"] {
            assert_eq!(
                check_target(target),
                Err("options.docker_socket.target".into()),
                "{target}"
            );
        }
    }

    #[test]
    fn unknown_scope_fails_admission_but_passes_validation() {
        let spec_with_scope = |scope: &str| {
            let labels = [(DOCKER_API_LABEL.to_owned(), scope.to_owned())].into();
            ServiceSpec { name: "web".into(), labels, ..spec("web:1", 0) }
        };
        assert_eq!(admission(None, &spec_with_scope("view")), Ok(()));
        let unknown = spec_with_scope("all");
        assert_eq!(admission(None, &unknown).unwrap_err().field, "labels.cluster.docker-api");
        assert!(admission(Some(&spec_with_scope("view")), &unknown).is_err());
        assert_eq!((service(&unknown), admission(Some(&unknown), &unknown)), (Ok(()), Ok(())));
    }

    #[test]
    fn unchanged_stored_values_are_accepted() {
        let stored = spec("Web:1", 200_000);
        let mut reprioritized = stored.clone();
        reprioritized.priority = 70;
        assert_eq!(admission(Some(&stored), &reprioritized), Ok(()));
        let fixed = ServiceSpec { task: spec("web:1", 200_000).task, ..stored.clone() };
        assert_eq!(admission(Some(&stored), &fixed), Ok(()));
        assert!(admission(Some(&stored), &spec("Web:2", 0)).is_err());
    }
}
