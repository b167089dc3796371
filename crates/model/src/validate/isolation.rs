//! Rejects the options that a service's runtime or user namespace cannot provide. A task never runs without an option
//! that its spec has, or with less isolation.

use super::{ValidationError, invalid, name};
use crate::runtime::BUILTIN_RUNTIME;
use crate::spec::{ATTACHED_LABEL, ContainerOptions, ContainerSpec, TaskSpec};

/// The field of errors about the runtime.
pub const RUNTIME_FIELD: &str = "options.runtime";
/// The field of errors about the user namespace.
pub const USERNS_FIELD: &str = "options.userns";
/// gVisor's own kernel needs about half of this memory.
const SANDBOX_MEMORY_MIN: u64 = 32 << 20;
/// The highest user and group ID in a user namespace.
const USERNS_ID_MAX: u32 = 65_535;

/// Checks the name of a runtime other than the built-in one.
pub fn runtime_name(field: &str, runtime: &str) -> Result<(), ValidationError> {
    name(field, runtime)?;
    match runtime {
        BUILTIN_RUNTIME => invalid(field, "`builtin` is reserved for the worker's own runtime"),
        "nvidia" => {
            invalid(field, "`nvidia` is not needed for GPUs; use `--device nvidia.com/gpu=all`")
        }
        _ if runtime.starts_with("io.containerd.") => invalid(
            field,
            format!(
                "`{runtime}` is a shim of containerd, which is not supported; name an OCI runtime such as runsc"
            ),
        ),
        _ => Ok(()),
    }
}

/// Checks that the task's runtime and user namespace support all its options.
pub fn isolation(spec: &TaskSpec) -> Result<(), ValidationError> {
    let options = &spec.container.options;
    if let Some(runtime) = &options.runtime {
        runtime_name(RUNTIME_FIELD, runtime)?;
        if let Some(feature) = unsupported_by_runtime(spec) {
            let problem = format!(
                "{runtime} does not support {feature}; remove that, or use the runtime {BUILTIN_RUNTIME}"
            );
            return invalid(RUNTIME_FIELD, problem);
        }
    }
    match unsupported_by_user_namespace(&spec.container).filter(|_| options.user_namespace) {
        Some(feature) => invalid(
            USERNS_FIELD,
            format!("`auto` does not support {feature}; remove that, or use `host`"),
        ),
        None => Ok(()),
    }
}

/// Checks that the service `sharer` may use the network of the service `owner`, which has these options.
pub fn shared_network(
    sharer: &str,
    owner: &str,
    owner_options: &ContainerOptions,
) -> Result<(), ValidationError> {
    match owner_options.runtime.as_ref().filter(|_| owner_options.is_sandboxed()) {
        Some(runtime) => invalid(
            RUNTIME_FIELD,
            format!(
                "{sharer} cannot share the network of {owner}, because {runtime} gives {owner} its own network stack; \
                 connect both to a network instead"
            ),
        ),
        None => Ok(()),
    }
}

fn first_used(features: &[(bool, &'static str)]) -> Option<&'static str> {
    features.iter().find(|(is_used, _)| *is_used).map(|(_, description)| *description)
}

/// Returns a feature that gives the container access to its node, if it uses one.
fn host_access(options: &ContainerOptions) -> Option<&'static str> {
    first_used(&[
        (options.privileged, "--privileged"),
        (!options.devices.is_empty(), "--device"),
        (options.docker_socket.is_some(), "a Docker socket"),
        (options.uses_host_network(), "--network host"),
    ])
}

fn unsupported_by_runtime(spec: &TaskSpec) -> Option<&'static str> {
    let options = &spec.container.options;
    // Both need the built-in init, which is a part of the shim and not a program in the image.
    let needs_init = first_used(&[
        (options.init, "--init"),
        (spec.container.labels.contains_key(ATTACHED_LABEL), "`run` with a terminal or input"),
    ]);
    if !options.is_sandboxed() {
        return needs_init;
    }
    let is_profile =
        |option: &String| option.starts_with("apparmor=") && option != "apparmor=unconfined";
    needs_init.or_else(|| host_access(options)).or_else(|| {
        first_used(&[
            (options.network_owner().is_some(), "the network of another service"),
            // gVisor does not choose a source address by the destination's network.
            (options.networks.len() > 1, "more than one network"),
            (options.security_opts.iter().any(is_profile), "an AppArmor profile"),
            (!options.sysctls.is_empty(), "--sysctl"),
            // The limit would count the threads of the sandbox, and not the processes in it.
            (options.pids_limit.is_some_and(|limit| limit > 0), "--limit-pids"),
            (
                (1..SANDBOX_MEMORY_MIN).contains(&spec.limits.memory_bytes),
                "a memory limit below 32M",
            ),
        ])
    })
}

fn unsupported_by_user_namespace(container: &ContainerSpec) -> Option<&'static str> {
    let options = &container.options;
    let is_listed = |list: &[String], name: &str| list.iter().any(|entry| entry == name);
    let is_added = |name: &str| {
        is_listed(&options.cap_add, name)
            || is_listed(&options.cap_add, "ALL") && !is_listed(&options.cap_drop, name)
    };
    let named_ids = container.user.iter().chain(&options.groups).flat_map(|text| text.split(':'));
    let mut ids = named_ids
        .filter_map(|id| id.parse().ok())
        .chain(options.files.iter().flat_map(|file| [file.uid, file.gid]));
    host_access(options).or_else(|| {
        first_used(&[
            (options.is_sandboxed(), "runsc, whose sandbox already hides the node's users"),
            // The network namespace belongs to the node, so capabilities of the container do not apply to it.
            (is_added("NET_ADMIN") || is_added("NET_RAW"), "--cap-add NET_ADMIN, NET_RAW or ALL"),
            (ids.any(|id| id > USERNS_ID_MAX), "user and group IDs above 65535"),
            (
                options.sysctls.keys().any(|name| !name.starts_with("net.")),
                "--sysctl, except for net.*",
            ),
        ])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{AttachmentSpec, DockerSocket};

    fn networks(names: &[&str]) -> Vec<AttachmentSpec> {
        names
            .iter()
            .map(|name| AttachmentSpec { network: (*name).into(), aliases: Vec::new() })
            .collect()
    }

    /// The words of the error, an edit of the spec, and whether runc, runsc and a user namespace refuse the result.
    type RefusalCase = (&'static str, fn(&mut TaskSpec), [bool; 3]);

    const CASES: [RefusalCase; 18] = [
        ("--init", |spec| spec.container.options.init = true, [true, true, false]),
        (
            "`run`",
            |spec| drop(spec.container.labels.insert(ATTACHED_LABEL.into(), "true".into())),
            [true, true, false],
        ),
        ("--privileged", |spec| spec.container.options.privileged = true, [false, true, true]),
        (
            "--device",
            |spec| spec.container.options.devices.push("/dev/fuse".into()),
            [false, true, true],
        ),
        (
            "Docker socket",
            |spec| {
                spec.container.options.docker_socket =
                    Some(DockerSocket { target: "/s".into(), read_only: true })
            },
            [false, true, true],
        ),
        (
            "--network host",
            |spec| spec.container.options.networks = networks(&["host"]),
            [false, true, true],
        ),
        (
            "another service",
            |spec| spec.container.options.networks = networks(&["service:db"]),
            [false, true, false],
        ),
        (
            "one network",
            |spec| spec.container.options.networks = networks(&["a", "b"]),
            [false, true, false],
        ),
        (
            "AppArmor",
            |spec| spec.container.options.security_opts.push("apparmor=mine".into()),
            [false, true, false],
        ),
        (
            "--sysctl",
            |spec| drop(spec.container.options.sysctls.insert("net.a".into(), "1".into())),
            [false, true, false],
        ),
        (
            "--sysctl",
            |spec| drop(spec.container.options.sysctls.insert("kernel.sem".into(), "1".into())),
            [false, true, true],
        ),
        ("--limit-pids", |spec| spec.container.options.pids_limit = Some(50), [false, true, false]),
        (
            "below 32M",
            |spec| spec.limits.memory_bytes = SANDBOX_MEMORY_MIN - 1,
            [false, true, false],
        ),
        (
            "NET_ADMIN",
            |spec| spec.container.options.cap_add.push("NET_ADMIN".into()),
            [false, false, true],
        ),
        ("ALL", |spec| spec.container.options.cap_add.push("ALL".into()), [false, false, true]),
        ("65535", |spec| spec.container.user = Some("web:65536".into()), [false, false, true]),
        ("", |spec| spec.container.user = Some("65535".into()), [false; 3]),
        ("", |spec| spec.limits.memory_bytes = SANDBOX_MEMORY_MIN, [false; 3]),
    ];

    fn task(runtime: Option<&str>, user_namespace: bool) -> TaskSpec {
        let mut spec = crate::spec::ServiceSpec::default().task;
        spec.container.options.runtime = runtime.map(str::to_owned);
        spec.container.options.user_namespace = user_namespace;
        spec
    }

    #[test]
    fn unsupported_options_are_named_with_the_isolation() {
        for (words, edit, refusals) in CASES {
            let isolations =
                [(Some("runc"), false), (Some("runsc-kvm"), false), (None, true), (None, false)];
            for ((runtime, user_namespace), is_refused) in
                isolations.into_iter().zip(refusals.into_iter().chain([false]))
            {
                let mut spec = task(runtime, user_namespace);
                edit(&mut spec);
                let problem = isolation(&spec).err().map(|error| error.problem);
                assert_eq!(problem.is_some(), is_refused, "{words} with {runtime:?}: {problem:?}");
                let is_named = |problem: String| {
                    problem.contains(words) && problem.contains(runtime.unwrap_or("auto"))
                };
                assert!(problem.is_none_or(is_named), "{words} with {runtime:?}");
            }
        }
    }

    #[test]
    fn invalid_names_and_combinations_are_refused() {
        for (runtime, words) in
            [("/bin/sh", "not a name"), ("nvidia", "--device"), ("io.containerd.kata.v2", "shim")]
        {
            let error = isolation(&task(Some(runtime), false)).unwrap_err();
            assert!(error.field == RUNTIME_FIELD && error.problem.contains(words), "{error}");
        }
        assert_eq!(isolation(&task(Some("runsc"), true)).unwrap_err().field, USERNS_FIELD);
        assert!(isolation(&task(Some("crun"), true)).is_ok());
        assert!(shared_network("a", "b", &task(Some("runsc"), false).container.options).is_err());
        assert!(shared_network("a", "b", &task(Some("runc"), true).container.options).is_ok());
    }
}
