//! Generates a container's OCI runtime spec from a fixed template. The image never supplies the spec.
//!
//! The template has Docker's default capabilities, masked and read-only paths and seccomp filter, and private
//! namespaces. The capabilities and the seccomp filter are included only for external runtimes; libcontainer receives
//! them as a [`ProcessConfinement`]. A sandbox gets no seccomp filter or AppArmor profile, because its processes make no
//! system calls on the host.

mod mounts;

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::error::{ErrorContext as _, ShimError};
use crate::cgroup::{CPU_PERIOD_US, CgroupHierarchies, cpu_quota_us};
use crate::exec::TerminalSize;
use crate::shim::device::{ContainerDevices, DeviceNode};
use crate::shim::executor::ProcessConfinement;
use crate::shim::protocol::ExecRequest;
use crate::shim::user::UserIdentity;
use crate::shim::{OciBackend, apparmor, seccomp, userns};
use crate::spec::capabilities;
use crate::spec::{ContainerLimits, ContainerSpec, Mount, Ulimit};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Paths that could leak information about other containers or modify the host. [`mounts`] hides further paths.
const MASKED_PATHS: [&str; 12] = [
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

const READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The inputs from which `config.json` is generated.
pub struct OciTemplate<'a> {
    /// The spec that the caller requested.
    pub spec: &'a ContainerSpec,
    /// The user and groups of the process.
    pub identity: &'a UserIdentity,
    /// Merged root filesystem.
    pub root: &'a Path,
    /// Absolute cgroup path.
    pub cgroup: &'a Path,
    /// The backend that reads the generated spec.
    pub backend: OciBackend,
    /// The host's ID for the container's root, if the container has a user namespace.
    pub first_host_id: Option<u32>,
    /// The host's cgroup hierarchies and their features.
    pub hierarchies: &'a CgroupHierarchies,
    /// Whether device cgroup rules are enforced. If not, the container may not create device nodes.
    pub enforces_device_rules: bool,
    /// The caller's mounts and the volumes declared by the image.
    pub mounts: &'a [Mount],
    /// The devices that are passed into the container.
    pub devices: &'a ContainerDevices,
}

impl OciTemplate<'_> {
    /// Returns the contents of `config.json`.
    pub fn to_config_json(&self) -> Value {
        let (spec, options) = (self.spec, &self.spec.options);
        let mut sysctls = sysctls(spec);
        sysctls.retain(|name, _| self.first_host_id.is_none() || !userns::is_network_sysctl(name));
        let mut linux = json!({
            "cgroupsPath": self.cgroup,
            "namespaces": self.namespaces(),
            "resources": self.resources(),
            "devices": self.devices.nodes.iter().map(DeviceNode::to_oci_device).collect::<Vec<_>>(),
            "sysctl": sysctls,
        });
        if !options.privileged && !options.system_paths_unconfined {
            linux["maskedPaths"] = json!(MASKED_PATHS);
            linux["readonlyPaths"] = json!(READ_ONLY_PATHS);
        }
        if let Some(first) = self.first_host_id {
            let mapping =
                json!([{"containerID": 0, "hostID": first, "size": userns::IDS_PER_CONTAINER}]);
            (linux["uidMappings"], linux["gidMappings"]) = (mapping.clone(), mapping);
        }
        if self.backend == OciBackend::Native && self.uses_seccomp() {
            linux["seccomp"] = seccomp::oci_profile(&self.capabilities());
        }
        let mut env = base_environment(spec);
        for entry in &self.devices.env {
            if let Some((name, value)) = entry.split_once('=') {
                set_variable(&mut env, name, value);
            }
        }
        if options.tty {
            set_default_variable(&mut env, "TERM", "xterm");
        }
        let mut process = self.process(spec.command(), env, working_dir(spec));
        process["terminal"] = json!(options.tty);
        if self.backend == OciBackend::Libcontainer {
            // The executor enters the working directory itself, because libcontainer does not create a missing one.
            process["cwd"] = json!("/");
        }
        let mut config = json!({
            "ociVersion": "1.0.2",
            "process": process,
            "root": {"path": self.root, "readonly": spec.read_only_root},
            "hostname": spec.hostname.as_deref().unwrap_or(spec.id.as_str()),
            "mounts": mounts::build(self),
            "linux": linux,
        });
        if !self.devices.hooks.is_empty() {
            config["hooks"] = json!(self.devices.hooks);
        }
        config
    }

    fn uses_seccomp(&self) -> bool {
        !self.spec.options.privileged && !self.spec.options.seccomp_unconfined
    }

    /// Returns the restrictions that the executor applies with the libcontainer backend.
    pub fn confinement(&self) -> Result<ProcessConfinement, ShimError> {
        let options = &self.spec.options;
        let filter = self.uses_seccomp().then(|| seccomp::build_filter(&self.capabilities()));
        let filter = filter.transpose().map_err(ShimError::forwarded)?;
        let capabilities =
            serde_json::from_value(self.capability_sets()).context("build the capability sets")?;
        let secret_env =
            options.secret_env.iter().map(read_secret_variable).collect::<Result<_, _>>()?;
        Ok(ProcessConfinement {
            secret_env,
            seccomp_filter: filter,
            capabilities,
            bounding_set: (!options.no_new_privileges).then(|| self.capabilities()),
            uses_init: options.init,
            waits_for_attach: options.waits_for_attach,
            command_added_later: options.filled_later,
            has_custom_dev: false,
            working_dir: working_dir(self.spec),
        })
    }

    /// Returns the OCI process description of an exec.
    pub fn exec_process(&self, exec: &ExecRequest, terminal: Option<TerminalSize>) -> Value {
        let mut env = base_environment(self.spec);
        for (name, value) in &exec.env {
            set_variable(&mut env, name, value);
        }
        let cwd = exec.workdir.clone().unwrap_or_else(|| working_dir(self.spec));
        let args = if exec.args.is_empty() { self.spec.command() } else { exec.args.clone() };
        let Some(TerminalSize { rows, columns }) = terminal else {
            return self.process(args, env, cwd);
        };
        set_default_variable(&mut env, "TERM", "xterm");
        let mut process = self.process(args, env, cwd);
        process["terminal"] = json!(true);
        process["consoleSize"] = json!({"height": rows, "width": columns});
        process
    }

    fn process(&self, args: Vec<String>, mut env: Vec<String>, cwd: PathBuf) -> Value {
        set_default_variable(&mut env, "PATH", DEFAULT_PATH);
        set_default_variable(
            &mut env,
            "HOSTNAME",
            self.spec.hostname.as_deref().unwrap_or(self.spec.id.as_str()),
        );
        set_default_variable(&mut env, "HOME", self.identity.home.as_deref().unwrap_or("/"));
        let options = &self.spec.options;
        let mut process = json!({
            "terminal": false,
            "user": {
                "uid": self.identity.uid,
                "gid": self.identity.gid,
                "additionalGids": self.identity.extra_gids,
                "umask": 0o022,
            },
            "args": args,
            "env": env,
            "cwd": cwd,
            "noNewPrivileges": options.no_new_privileges,
            "oomScoreAdj": options.oom_score_adj,
            "rlimits": options.ulimits.iter().map(to_oci_rlimit).collect::<Vec<_>>(),
        });
        if let Some(profile) =
            apparmor::select_profile(options).filter(|_| self.backend != OciBackend::Sandbox)
        {
            process["apparmorProfile"] = json!(profile);
        }
        if self.backend != OciBackend::Libcontainer {
            process["capabilities"] = self.capability_sets();
        }
        process
    }

    fn capability_sets(&self) -> Value {
        let bounding = self.capabilities();
        // Only root keeps its capabilities across `execve`, which matches the kernel's own behaviour.
        let effective: &[&str] = if self.identity.uid == 0 { &bounding } else { &[] };
        json!({
            "bounding": bounding, "effective": effective, "permitted": effective,
            "inheritable": [], "ambient": [],
        })
    }

    fn capabilities(&self) -> Vec<&'static str> {
        let options = &self.spec.options;
        let mut names = capabilities::for_container(options, available_capabilities());
        if !self.enforces_device_rules && !options.privileged {
            names.retain(|name| *name != "CAP_MKNOD");
        }
        names
    }

    fn namespaces(&self) -> Value {
        if let Some(pid) = self.spec.options.join_namespaces_of {
            let join_namespace = |kind: &str, name: &str| json!({"type": kind, "path": format!("/proc/{pid}/ns/{name}")});
            return json!([
                join_namespace("pid", "pid"), join_namespace("network", "net"), join_namespace("ipc", "ipc"),
                {"type": "mount"}, {"type": "uts"}, {"type": "cgroup"},
            ]);
        }
        let mut namespaces =
            ["pid", "mount", "ipc", "uts", "cgroup"].map(|kind| json!({"type": kind})).to_vec();
        match &self.spec.netns {
            // The container inherits the network namespace; see [`userns`].
            _ if self.first_host_id.is_some() => namespaces.push(json!({"type": "user"})),
            _ if self.spec.uses_host_network() => {}
            Some(path) => namespaces.push(json!({"type": "network", "path": path})),
            None => namespaces.push(json!({"type": "network"})),
        }
        namespaces.into()
    }

    fn resources(&self) -> Value {
        let ContainerLimits { cpu_nanos, memory_bytes, pids } = self.spec.limits;
        let mut devices = default_device_rules();
        let accessible = self.devices.nodes.iter().filter(|node| !node.access.is_empty());
        devices.extend(accessible.map(DeviceNode::to_cgroup_rule));
        if self.spec.options.privileged {
            devices = vec![json!({"allow": true, "access": "rwm"})];
        }
        let mut resources = json!({"devices": devices});
        if let Some(nanos) = cpu_nanos {
            resources["cpu"] = json!({"quota": cpu_quota_us(nanos), "period": CPU_PERIOD_US});
            if self.spec.options.has_low_cpu_weight {
                // The default is 1024.
                resources["cpu"]["shares"] = json!(102);
            }
        }
        if let Some(bytes) = memory_bytes {
            resources["memory"] = json!({"limit": bytes});
            if self.hierarchies.can_limit_swap() {
                resources["memory"]["swap"] = json!(bytes);
            }
        }
        if let Some(pids) = pids {
            resources["pids"] = json!({"limit": pids});
        }
        resources
    }
}

/// Returns the sysctls to set in the container's namespaces.
pub fn sysctls(spec: &ContainerSpec) -> BTreeMap<&str, &str> {
    let mut sysctls = BTreeMap::new();
    if spec.options.join_namespaces_of.is_some() {
        // The namespaces belong to another container, so their sysctls must not be changed.
        return sysctls;
    }
    if !spec.uses_host_network() {
        // As in Docker, unprivileged processes may bind low ports and use ping in the container's own namespace.
        sysctls.insert("net.ipv4.ip_unprivileged_port_start", "0");
        sysctls.insert("net.ipv4.ping_group_range", "0 2147483647");
    }
    sysctls
        .extend(spec.options.sysctls.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    sysctls
}

/// Adds secret variables, each `NAME=value`, to an OCI process description. An external runtime has no other way to
/// receive them.
pub fn add_secret_variables(process: &mut Value, secrets: &[CString]) -> Result<(), ShimError> {
    let mut env: Vec<String> =
        serde_json::from_value(process["env"].take()).context("read the environment")?;
    for secret in secrets {
        let Some((name, value)) = secret.to_str().ok().and_then(|text| text.split_once('=')) else {
            let lossy = secret.to_string_lossy();
            let name = lossy.split('=').next().unwrap_or_default();
            return Err(ShimError::Refused(format!(
                "the secret for {name} is not UTF-8, which this runtime requires; the container can have it as a file"
            )));
        };
        set_variable(&mut env, name, value);
    }
    process["env"] = json!(env);
    Ok(())
}

fn to_oci_rlimit(limit: &Ulimit) -> Value {
    // An unlimited value is encoded as the largest number.
    let or_unlimited = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    let name = format!("RLIMIT_{}", limit.name.to_ascii_uppercase());
    json!({"type": name, "soft": or_unlimited(limit.soft), "hard": or_unlimited(limit.hard)})
}

/// Returns this process's effective capabilities as a bit mask. These are all that root can have on this host.
fn available_capabilities() -> u64 {
    let text = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective = text.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective
        .and_then(|effective| u64::from_str_radix(effective.trim(), 16).ok())
        .unwrap_or(u64::MAX)
}

/// Returns rules that allow only the standard harmless devices, whose nodes the backends create. A container may create
/// other device nodes, because extracting an archive can require that, but may not open them. libcontainer has the same
/// rules for cgroup v1.
fn default_device_rules() -> Vec<Value> {
    let mut rules = vec![json!({"allow": false, "access": "rwm"})];
    rules.extend(["c", "b"].map(|kind| json!({"allow": true, "type": kind, "access": "m"})));
    // In order: null, zero, full, tty, random, urandom, console, ptmx, net/tun and all pseudo-terminals.
    let device_numbers = [
        (1, Some(3)),
        (1, Some(5)),
        (1, Some(7)),
        (5, Some(0)),
        (1, Some(8)),
        (1, Some(9)),
        (5, Some(1)),
        (5, Some(2)),
        (10, Some(200)),
        (136, None),
    ];
    for (major, minor) in device_numbers {
        rules.push(
            json!({"allow": true, "type": "c", "major": major, "minor": minor, "access": "rwm"}),
        );
    }
    rules
}

/// Returns the working directory of the container's processes.
pub fn working_dir(spec: &ContainerSpec) -> PathBuf {
    let workdir = spec
        .workdir
        .clone()
        .or_else(|| spec.image.workdir.clone())
        .filter(|dir| !dir.as_os_str().is_empty());
    // An image may specify a relative path such as `app`, which means `/app`.
    Path::new("/").join(workdir.unwrap_or_default())
}

fn read_secret_variable((name, path): &(String, PathBuf)) -> Result<CString, ShimError> {
    let value = fs::read(path).context(format_args!("read the value of {name}"))?;
    CString::new([name.as_bytes(), b"=", &value].concat()).map_err(|_| {
        ShimError::Refused(format!(
            "the secret for {name} has a NUL byte; the container can have it as a file"
        ))
    })
}

fn base_environment(spec: &ContainerSpec) -> Vec<String> {
    let mut env: Vec<String> = Vec::new();
    for entry in &spec.image.env {
        if let Some((name, value)) = entry.split_once('=').filter(|(name, _)| !name.is_empty()) {
            set_variable(&mut env, name, value);
        }
    }
    for (name, value) in &spec.env {
        set_variable(&mut env, name, value);
    }
    env
}

fn set_variable(env: &mut Vec<String>, name: &str, value: &str) {
    env.retain(|entry| !has_name(entry, name));
    env.push(format!("{name}={value}"));
}

fn set_default_variable(env: &mut Vec<String>, name: &str, value: &str) {
    if !env.iter().any(|entry| has_name(entry, name)) {
        env.push(format!("{name}={value}"));
    }
}

fn has_name(entry: &str, name: &str) -> bool {
    entry.strip_prefix(name).is_some_and(|rest| rest.starts_with('='))
}

#[cfg(test)]
mod tests;
