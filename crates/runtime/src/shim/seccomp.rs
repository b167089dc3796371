//! Docker's default seccomp filter, as BPF for libcontainer and as OCI JSON for runc.
//!
//! The shim's libcontainer is built without libseccomp, so it silently ignores the seccomp profile in an OCI spec.
//! libcontainer's exec also drops the profile. The filter is therefore compiled here and installed by
//! [`ConfiningExecutor`](super::executor::ConfiningExecutor), for the init process and for every exec. If the filter
//! cannot be installed, the command does not run.
//!
//! Denied system calls fail with EPERM. `clone3`, whose arguments a filter cannot inspect, and calls newer than the
//! profile fail with ENOSYS, so that libc falls back instead of failing.

mod bpf;
mod profile;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use syscalls::{aarch64, arm, x86, x86_64};

pub use bpf::SeccompFilter;
use bpf::{SyscallAction, SyscallTable};

/// There is no system call table for this CPU architecture.
#[derive(Debug, thiserror::Error)]
#[error("there is no system call filter for {0}")]
pub struct UnsupportedArchitecture(&'static str);

/// One system call ABI: its `AUDIT_ARCH_*` value and its system call numbers by name.
struct Architecture {
    audit: u32,
    /// The architecture's name in libseccomp.
    name: &'static str,
    numbers: BTreeMap<&'static str, u32>,
}

/// The `syscalls` crate names this call `fstatat`; the kernel, libseccomp and the profile name it `newfstatat`.
const AARCH64_RENAMED: [(&str, u32); 1] = [("newfstatat", 79)];
/// The private calls of 32-bit ARM (`__ARM_NR_*` in the kernel's `asm/unistd.h`), which the `syscalls` crate lacks.
const ARM_PRIVATE: [(&str, u32); 3] =
    [("breakpoint", 0xf_0001), ("cacheflush", 0xf_0002), ("set_tls", 0xf_0005)];

/// Returns the ABIs that a `target_arch` host can run: the native ABI first, then the 32-bit ABI.
fn architectures(target_arch: &'static str) -> Result<[Architecture; 2], UnsupportedArchitecture> {
    macro_rules! architecture {
        ($module:ident, $audit:literal, $name:literal, $more:expr) => {
            Architecture {
                audit: $audit,
                name: $name,
                numbers: $module::Sysno::iter()
                    .map(|call| (call.name(), call.id().unsigned_abs()))
                    .filter(|(_, number)| {
                        $more.iter().all(|(_, other): &(&str, u32)| other != number)
                    })
                    .chain($more)
                    .collect(),
            }
        };
    }
    match target_arch {
        "x86_64" => Ok([
            architecture!(x86_64, 0xC000_003E, "SCMP_ARCH_X86_64", []),
            architecture!(x86, 0x4000_0003, "SCMP_ARCH_X86", []),
        ]),
        "aarch64" => Ok([
            architecture!(aarch64, 0xC000_00B7, "SCMP_ARCH_AARCH64", AARCH64_RENAMED),
            architecture!(arm, 0x4000_0028, "SCMP_ARCH_ARM", ARM_PRIVATE),
        ]),
        other => Err(UnsupportedArchitecture(other)),
    }
}

/// Returns the system calls that a container with these capabilities may make with any arguments.
fn allowed_syscalls<S: AsRef<str>>(capabilities: &[S]) -> BTreeSet<&'static str> {
    let granted = |name: &str| capabilities.iter().any(|granted| granted.as_ref() == name);
    let extra = profile::ALLOWED_BY_CAPABILITY.iter().filter(|(capability, _)| granted(capability));
    extra.flat_map(|(_, names)| *names).chain(profile::ALLOWED).copied().collect()
}

/// Builds the filter for a container with these capabilities on this host's architecture.
pub fn build_filter<S: AsRef<str>>(
    capabilities: &[S],
) -> Result<SeccompFilter, UnsupportedArchitecture> {
    build_filter_for(std::env::consts::ARCH, capabilities)
}

fn build_filter_for<S: AsRef<str>>(
    target_arch: &'static str,
    capabilities: &[S],
) -> Result<SeccompFilter, UnsupportedArchitecture> {
    let allowed = allowed_syscalls(capabilities);
    let tables = architectures(target_arch)?.map(|architecture| {
        let number = |name: &str| architecture.numbers.get(name).copied();
        let conditional = [
            ("personality", SyscallAction::AllowIfArg0In(&profile::PERSONALITIES)),
            ("socket", SyscallAction::AllowIfArg0NotIn(&profile::DENIED_SOCKET_FAMILIES)),
            ("clone", SyscallAction::AllowIfArg0BitsClear(profile::NAMESPACE_FLAGS)),
            ("clone3", SyscallAction::Errno(libc::ENOSYS)),
        ];
        let conditional = conditional.into_iter().filter_map(|(name, action)| {
            Some((
                number(name)?,
                if allowed.contains(name) { SyscallAction::Allow } else { action },
            ))
        });
        let unconditional =
            allowed.iter().filter_map(|name| Some((number(name)?, SyscallAction::Allow)));
        SyscallTable {
            audit_arch: architecture.audit,
            actions: unconditional.chain(conditional).collect(),
        }
    });
    Ok(SeccompFilter::from_tables(&tables))
}

/// Returns the same filter as an OCI seccomp profile, for runc.
pub fn oci_profile<S: AsRef<str>>(capabilities: &[S]) -> Value {
    let architectures = architectures(std::env::consts::ARCH);
    let architecture_names: Vec<&str> =
        architectures.iter().flatten().map(|architecture| architecture.name).collect();
    let allowed = allowed_syscalls(capabilities);
    let allow = |name: &str, args: Value| json!({"names": [name], "action": "SCMP_ACT_ALLOW", "args": args});
    let mut rules = vec![json!({"names": allowed, "action": "SCMP_ACT_ALLOW"})];
    for value in profile::PERSONALITIES {
        rules
            .push(allow("personality", json!([{"index": 0, "value": value, "op": "SCMP_CMP_EQ"}])));
    }
    // runc combines two conditions on the same argument with OR, so list the allowed families instead of excluding the
    // denied ones.
    let [first, last] = profile::DENIED_SOCKET_FAMILIES;
    let between = (first + 1..last).map(|family| (family, "SCMP_CMP_EQ"));
    for (family, comparison) in between.chain([(first, "SCMP_CMP_LT"), (last, "SCMP_CMP_GT")]) {
        rules.push(allow("socket", json!([{"index": 0, "value": family, "op": comparison}])));
    }
    if !allowed.contains("clone") {
        let flags = profile::NAMESPACE_FLAGS;
        let no_flags =
            json!([{"index": 0, "value": flags, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}]);
        rules.push(allow("clone", no_flags));
        rules.push(
            json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
        );
    }
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": libc::EPERM,
        "architectures": architecture_names,
        "syscalls": rules,
    })
}
