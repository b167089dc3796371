//! The OCI runtime spec of a container: our template, never the image's word.
//!
//! Docker's default capabilities, masked and read-only paths, its system call filter, private
//! namespaces. Written as JSON because both backends read the same file; capabilities and filter are
//! in it for runc alone, libcontainer gets them as a [`Confinement`].

mod mounts;

use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::error::{Context as _, ShimError};
use crate::cgroup::{CPU_PERIOD_US, Hierarchies, cpu_quota_us};
use crate::exec::TerminalSize;
use crate::shim::device::{Given, Node};
use crate::shim::executor::Confinement;
use crate::shim::protocol::ExecRequest;
use crate::shim::user::Identity;
use crate::shim::{Backend, apparmor, seccomp};
use crate::spec::capabilities;
use crate::spec::{ContainerSpec, Limits, Mount, Ulimit};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What could tell of other containers or change the machine; see also [`mounts`].
const MASKED: [&str; 12] = [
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

const READ_ONLY: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// All that goes into the file.
pub struct Template<'a> {
    /// What the caller asked for.
    pub spec: &'a ContainerSpec,
    /// Who its first process is.
    pub identity: &'a Identity,
    /// Merged root filesystem.
    pub root: &'a Path,
    /// Absolute cgroup path.
    pub cgroup: &'a Path,
    /// Which backend reads it.
    pub backend: Backend,
    /// What this machine's cgroups can do.
    pub hierarchies: &'a Hierarchies,
    /// Rules about devices are enforced. Else none may be made.
    pub limits_devices: bool,
    /// The caller's mounts and those of the image's volumes.
    pub mounts: &'a [Mount],
    /// Its devices.
    pub devices: &'a Given,
}

impl Template<'_> {
    /// The content of `config.json`.
    pub fn config(&self) -> Value {
        let (spec, options) = (self.spec, &self.spec.options);
        let mut sysctls = match self.spec.uses_host_network() {
            // Its settings are the machine's.
            true => json!({}),
            // As in Docker: whoever has no capability may bind low ports of an own namespace, and ping.
            false => json!({
                "net.ipv4.ip_unprivileged_port_start": "0",
                "net.ipv4.ping_group_range": "0 2147483647",
            }),
        };
        for (name, value) in &options.sysctls {
            sysctls[name] = json!(value);
        }
        if options.beside.is_some() {
            // Those of namespaces that belong to another container.
            sysctls = json!({});
        }
        let mut linux = json!({
            "cgroupsPath": self.cgroup,
            "namespaces": self.namespaces(),
            "resources": self.resources(),
            "devices": self.devices.nodes.iter().map(Node::entry).collect::<Vec<_>>(),
            "sysctl": sysctls,
        });
        if !options.privileged && !options.system_paths_unconfined {
            linux["maskedPaths"] = json!(MASKED);
            linux["readonlyPaths"] = json!(READ_ONLY);
        }
        if self.backend == Backend::Runc && self.is_filtered() {
            linux["seccomp"] = seccomp::oci_profile(&self.capabilities());
        }
        let mut env = environment(spec);
        for entry in &self.devices.env {
            if let Some((name, value)) = entry.split_once('=') {
                set_variable(&mut env, name, value);
            }
        }
        if options.tty {
            default_variable(&mut env, "TERM", "xterm");
        }
        let mut process = self.process(spec.command(), env, working_folder(spec));
        process["terminal"] = json!(options.tty);
        if self.backend == Backend::Libcontainer {
            // The executor goes where the command belongs, since libcontainer makes no folder that is not there.
            process["cwd"] = json!("/");
        }
        let mut config = json!({
            "ociVersion": "1.0.2",
            "process": process,
            "root": {"path": self.root, "readonly": spec.read_only_root},
            "hostname": spec.hostname.as_deref().unwrap_or(spec.id.as_str()),
            "mounts": mounts::all(self),
            "linux": linux,
        });
        if !self.devices.hooks.is_empty() {
            config["hooks"] = json!(self.devices.hooks);
        }
        config
    }

    fn is_filtered(&self) -> bool {
        !self.spec.options.privileged && !self.spec.options.seccomp_unconfined
    }

    /// What the container's processes may do, for libcontainer.
    pub fn confinement(&self) -> Result<Confinement, ShimError> {
        let options = &self.spec.options;
        let filter = self.is_filtered().then(|| seccomp::filter(&self.capabilities()));
        let filter = filter.transpose().map_err(ShimError::reported)?;
        let capabilities =
            serde_json::from_value(self.capability_sets()).context("name the capabilities")?;
        let secret_env =
            options.secret_env.iter().map(secret_variable).collect::<Result<_, _>>()?;
        Ok(Confinement {
            secret_env,
            filter,
            capabilities,
            bounding: (!options.no_new_privileges).then(|| self.capabilities()),
            init: options.init,
            attended: options.attended,
            filled_later: options.filled_later,
            brings_dev: false,
            folder: working_folder(self.spec),
        })
    }

    /// The content of a process file for an exec.
    pub fn exec_process(&self, exec: &ExecRequest, terminal: Option<TerminalSize>) -> Value {
        let mut env = environment(self.spec);
        for (name, value) in &exec.env {
            set_variable(&mut env, name, value);
        }
        let cwd = exec.workdir.clone().unwrap_or_else(|| working_folder(self.spec));
        let args = if exec.args.is_empty() { self.spec.command() } else { exec.args.clone() };
        let Some(TerminalSize { rows, columns }) = terminal else {
            return self.process(args, env, cwd);
        };
        default_variable(&mut env, "TERM", "xterm");
        let mut process = self.process(args, env, cwd);
        process["terminal"] = json!(true);
        process["consoleSize"] = json!({"height": rows, "width": columns});
        process
    }

    fn process(&self, args: Vec<String>, mut env: Vec<String>, cwd: PathBuf) -> Value {
        default_variable(&mut env, "PATH", DEFAULT_PATH);
        default_variable(
            &mut env,
            "HOSTNAME",
            self.spec.hostname.as_deref().unwrap_or(self.spec.id.as_str()),
        );
        default_variable(&mut env, "HOME", self.identity.home.as_deref().unwrap_or("/"));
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
            "rlimits": options.ulimits.iter().map(rlimit).collect::<Vec<_>>(),
        });
        if let Some(profile) = apparmor::of(options) {
            process["apparmorProfile"] = json!(profile);
        }
        if self.backend == Backend::Runc {
            process["capabilities"] = self.capability_sets();
        }
        process
    }

    fn capability_sets(&self) -> Value {
        let bounding = self.capabilities();
        // Only root keeps them past the exec, as the kernel itself would have it.
        let held: &[&str] = if self.identity.uid == 0 { &bounding } else { &[] };
        json!({
            "bounding": bounding, "effective": held, "permitted": held,
            "inheritable": [], "ambient": [],
        })
    }

    fn capabilities(&self) -> Vec<&'static str> {
        let options = &self.spec.options;
        let mut names = capabilities::of(options, available_capabilities());
        if !self.limits_devices && !options.privileged {
            names.retain(|name| *name != "CAP_MKNOD");
        }
        names
    }

    fn namespaces(&self) -> Value {
        if let Some(pid) = self.spec.options.beside {
            let of = |kind: &str, name: &str| json!({"type": kind, "path": format!("/proc/{pid}/ns/{name}")});
            return json!([
                of("pid", "pid"), of("network", "net"), of("ipc", "ipc"),
                {"type": "mount"}, {"type": "uts"}, {"type": "cgroup"},
            ]);
        }
        let mut namespaces =
            ["pid", "mount", "ipc", "uts", "cgroup"].map(|kind| json!({"type": kind})).to_vec();
        match &self.spec.netns {
            _ if self.spec.uses_host_network() => {}
            Some(path) => namespaces.push(json!({"type": "network", "path": path})),
            None => namespaces.push(json!({"type": "network"})),
        }
        namespaces.into()
    }

    fn resources(&self) -> Value {
        let Limits { cpu_nanos, memory_bytes, pids } = self.spec.limits;
        let mut devices = device_rules();
        let used = self.devices.nodes.iter().filter(|node| !node.access.is_empty());
        devices.extend(used.map(Node::rule));
        if self.spec.options.privileged {
            devices = vec![json!({"allow": true, "access": "rwm"})];
        }
        let mut resources = json!({"devices": devices});
        if let Some(nanos) = cpu_nanos {
            resources["cpu"] = json!({"quota": cpu_quota_us(nanos), "period": CPU_PERIOD_US});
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

fn rlimit(limit: &Ulimit) -> Value {
    // No limit is the largest number.
    let number = |limit: Option<u64>| limit.unwrap_or(u64::MAX);
    let name = format!("RLIMIT_{}", limit.name.to_ascii_uppercase());
    json!({"type": name, "soft": number(limit.soft), "hard": number(limit.hard)})
}

/// Capabilities of this process, which are those that kernel and machine leave to root.
fn available_capabilities() -> u64 {
    let text = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let held = text.lines().find_map(|line| line.strip_prefix("CapEff:"));
    held.and_then(|held| u64::from_str_radix(held.trim(), 16).ok()).unwrap_or(u64::MAX)
}

/// Nothing but the usual harmless devices; the backends create their nodes. Others may be made, not used: archives
/// have some. libcontainer has the same rules for version 1 of cgroups.
fn device_rules() -> Vec<Value> {
    let mut rules = vec![json!({"allow": false, "access": "rwm"})];
    rules.extend(["c", "b"].map(|kind| json!({"allow": true, "type": kind, "access": "m"})));
    // null, zero, full, tty, random, urandom, console, ptmx; tunnels; any pseudo terminal.
    let numbers = [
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
    for (major, minor) in numbers {
        rules.push(
            json!({"allow": true, "type": "c", "major": major, "minor": minor, "access": "rwm"}),
        );
    }
    rules
}

/// Working folder of the container's processes.
pub fn working_folder(spec: &ContainerSpec) -> PathBuf {
    let folder = spec
        .workdir
        .clone()
        .or_else(|| spec.image.workdir.clone())
        .filter(|dir| !dir.as_os_str().is_empty());
    // An image may say `app` and mean `/app`.
    Path::new("/").join(folder.unwrap_or_default())
}

fn secret_variable((name, path): &(String, PathBuf)) -> Result<CString, ShimError> {
    let value = fs::read(path).context(format_args!("read the value of {name}"))?;
    CString::new([name.as_bytes(), b"=", &value].concat()).map_err(|_| {
        ShimError::Refused(format!(
            "the secret for {name} has a NUL byte; the container can have it as a file"
        ))
    })
}

fn environment(spec: &ContainerSpec) -> Vec<String> {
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
    env.retain(|entry| !is_variable(entry, name));
    env.push(format!("{name}={value}"));
}

fn default_variable(env: &mut Vec<String>, name: &str, value: &str) {
    if !env.iter().any(|entry| is_variable(entry, name)) {
        env.push(format!("{name}={value}"));
    }
}

fn is_variable(entry: &str, name: &str) -> bool {
    entry.strip_prefix(name).is_some_and(|rest| rest.starts_with('='))
}

#[cfg(test)]
mod tests;
