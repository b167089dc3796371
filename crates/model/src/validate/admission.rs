//! Rules for what users ask for now, and not for what is stored: what a request leaves as it is
//! passes, so that services of older releases can still be changed.
//!
//! `apply` never asks here: releases that lack a rule of these must agree with those that have it on
//! every command of the log.

use std::collections::BTreeSet;

use cluster_input::image_name;

use super::{Invalid, invalid, shown};
use crate::spec::{ContainerSpec, DOCKER_API_LABEL, DOCKER_API_SCOPES, ServiceSpec};

/// Bytes of one argument or variable that Linux hands to a program.
const STRING_BYTES_MAX: usize = 131_071;

/// Checks a spec that is to replace `before`, or a new one.
pub fn admission(before: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), Invalid> {
    docker_scope(before, spec)?;
    let before = before.map(|spec| &spec.task.container);
    let container = &spec.task.container;
    if before.is_none_or(|before| before.image != container.image) {
        image(&container.image)?;
    }
    places(before, container)?;
    sizes(before, container)
}

/// Older releases store any value of the label. One that is no scope grants nothing.
fn docker_scope(before: Option<&ServiceSpec>, spec: &ServiceSpec) -> Result<(), Invalid> {
    let Some(scope) = spec.labels.get(DOCKER_API_LABEL) else { return Ok(()) };
    let is_stored = before.is_some_and(|before| before.labels.get(DOCKER_API_LABEL) == Some(scope));
    if is_stored || DOCKER_API_SCOPES.contains(&scope.as_str()) {
        return Ok(());
    }
    let problem = format!("`{}` is no scope; write discover, view or manage", shown(scope));
    invalid(format!("labels.{DOCKER_API_LABEL}"), problem)
}

/// Of two things at one place no container can begin. `/data/` is where `/data` is.
fn places(before: Option<&ContainerSpec>, container: &ContainerSpec) -> Result<(), Invalid> {
    match taken_twice(container) {
        Some((field, target)) if before.is_none_or(|before| taken_twice(before).is_none()) => {
            let problem = format!("something else is mounted at `{}` already", shown(target));
            invalid(field, problem)
        }
        _ => Ok(()),
    }
}

fn taken_twice(container: &ContainerSpec) -> Option<(String, &str)> {
    let mounts = container.mounts.iter().enumerate();
    let mounts = mounts.map(|(place, mount)| (format!("mounts[{place}].target"), &mount.target));
    let files = container.options.files.iter().enumerate();
    let files = files.filter(|(_, using)| using.variable.is_empty());
    let files =
        files.map(|(place, using)| (format!("options.files[{place}].target"), &using.target));
    let socket = container.options.docker_socket.iter();
    let socket = socket.map(|socket| ("options.docker_socket.target".to_owned(), &socket.target));
    let mut taken = BTreeSet::new();
    mounts.chain(files).chain(socket).map(|(field, target)| (field, target.as_str())).find(
        |(_, target)| {
            let parts = target.split('/').filter(|part| !matches!(*part, "" | "."));
            !taken.insert(parts.collect::<Vec<_>>())
        },
    )
}

fn image(name: &str) -> Result<(), Invalid> {
    match image_name::parse(name) {
        Ok(_) => Ok(()),
        Err(reason) => {
            let problem = format!(
                "`{}` is not an image name: {reason}; write for example nginx:1.27",
                shown(name)
            );
            invalid("image", problem)
        }
    }
}

/// Linux refuses to start a program with more, on whatever node.
fn sizes(before: Option<&ContainerSpec>, container: &ContainerSpec) -> Result<(), Invalid> {
    let known = |variable| before.is_some_and(|before| before.env.contains(variable));
    for (place, variable) in container.env.iter().enumerate() {
        let (key, value) = variable;
        // The sign between them and the byte that ends a text count, too.
        let bytes = key.len() + value.len() + 2;
        if bytes > STRING_BYTES_MAX && !known(variable) {
            let problem = format!(
                "`{}` has {bytes} bytes, more than the {STRING_BYTES_MAX} that one variable may \
                 have; put it in a file and mount it",
                shown(key)
            );
            return invalid(format!("env[{place}]"), problem);
        }
    }
    let arguments = || container.entrypoint.iter().chain(&container.args);
    let same = before.is_some_and(|before| {
        (&before.entrypoint, &before.args) == (&container.entrypoint, &container.args)
    });
    match arguments().map(String::len).find(|bytes| *bytes > STRING_BYTES_MAX) {
        Some(bytes) if !same => {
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
    use crate::secrets::{FileKind, FileUse};
    use crate::spec::{DockerSocket, Mount, MountKind};
    use crate::validate::service;

    use super::*;

    fn spec(image: &str, value: usize) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.container.image = image.into();
        spec.task.container.env = vec![("A".into(), "x".repeat(value))];
        spec
    }

    #[test]
    fn what_could_never_start_is_refused_at_once() {
        for image in ["web:1", "ghcr.io/team/app", "localhost:5000/web:1"] {
            assert_eq!(admission(None, &spec(image, 131_068)), Ok(()), "{image}");
        }
        for image in ["Web:1", "nginx:", "http://docker.io/nginx", "web:1:2", "—replicas"] {
            let refusal = admission(None, &spec(image, 0)).expect_err(image);
            assert!(refusal.field == "image" && refusal.problem.contains(image), "{refusal}");
        }
        let refusal = admission(None, &spec("web", 131_069)).unwrap_err();
        assert_eq!(refusal.field, "env[0]");
        let mut long = spec("web", 0);
        long.task.container.args = vec!["x".repeat(131_072)];
        assert_eq!(admission(None, &long).unwrap_err().field, "args");
    }

    #[test]
    fn two_things_at_one_place_are_refused() {
        let mut twice = spec("web:1", 0);
        let container = &mut twice.task.container;
        for target in ["/data", "/data/"] {
            let kind = MountKind::Volume { name: "a".into() };
            container.mounts.push(Mount { kind, target: target.into(), read_only: false });
        }
        assert_eq!(admission(None, &twice).unwrap_err().field, "mounts[1].target");
        assert_eq!(admission(Some(&twice), &twice), Ok(()));
        let container = &mut twice.task.container;
        container.mounts.truncate(1);
        let using = |target: &str| FileUse {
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
        container.options.files = vec![using("/data/x"), using("/data")];
        assert_eq!(admission(None, &twice).unwrap_err().field, "options.files[1].target");
    }

    #[test]
    fn a_docker_socket_needs_a_free_place_for_a_file() {
        let at = |target: &str| {
            let mut spec = ServiceSpec { name: "web".into(), ..spec("web:1", 0) };
            let (container, kind) = (&mut spec.task.container, MountKind::Tmpfs { size_bytes: 0 });
            container.mounts.push(Mount { kind, target: "/run".into(), read_only: false });
            container.options.docker_socket =
                Some(DockerSocket { target: target.into(), read_only: false });
            service(&spec).and_then(|()| admission(None, &spec)).map_err(|refusal| refusal.field)
        };
        assert_eq!(at("/run/docker.sock"), Ok(()));
        for target in ["", "/", "docker.sock", "/a/../b", "/a\0", "/run/"] {
            assert_eq!(at(target), Err("options.docker_socket.target".into()), "{target}");
        }
    }

    #[test]
    fn a_new_scope_must_be_known_but_apply_takes_any() {
        let granted = |scope: &str| {
            let labels = [(DOCKER_API_LABEL.to_owned(), scope.to_owned())].into();
            ServiceSpec { name: "web".into(), labels, ..spec("web:1", 0) }
        };
        assert_eq!(admission(None, &granted("view")), Ok(()));
        let unknown = granted("all");
        assert_eq!(admission(None, &unknown).unwrap_err().field, "labels.cluster.docker-api");
        assert!(admission(Some(&granted("view")), &unknown).is_err());
        assert_eq!((service(&unknown), admission(Some(&unknown), &unknown)), (Ok(()), Ok(())));
    }

    #[test]
    fn what_is_stored_may_stay() {
        let stored = spec("Web:1", 200_000);
        let mut scaled = stored.clone();
        scaled.priority = 70;
        assert_eq!(admission(Some(&stored), &scaled), Ok(()));
        let mended = ServiceSpec { task: spec("web:1", 200_000).task, ..stored.clone() };
        assert_eq!(admission(Some(&stored), &mended), Ok(()));
        assert!(admission(Some(&stored), &spec("Web:2", 0)).is_err());
    }
}
