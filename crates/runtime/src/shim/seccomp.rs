//! Docker's default system call filter, as BPF for libcontainer and as OCI JSON for runc.
//!
//! libcontainer without its C library accepts a profile and ignores it, and its exec drops it. So
//! the filter is made here and installed by our own [`GuardedExecutor`](super::executor::GuardedExecutor),
//! for the first process and for every exec. If it cannot be installed, nothing runs.
//!
//! What is not allowed gets EPERM. `clone3`, whose arguments no filter can see, and calls newer than
//! the profile get ENOSYS, so that libc falls back instead of failing.

mod bpf;
mod profile;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use syscalls::{aarch64, arm, x86, x86_64};

pub use bpf::Filter;
use bpf::{SyscallAction, Table};

/// There is no table for this processor.
#[derive(Debug, thiserror::Error)]
#[error("there is no system call filter for {0}")]
pub struct UnknownProcessor(&'static str);

/// Calls of one processor mode: its `AUDIT_ARCH_*` and the numbers of names.
struct Architecture {
    audit: u32,
    /// As libseccomp calls it.
    name: &'static str,
    numbers: BTreeMap<&'static str, u32>,
}

/// The `syscalls` crate calls this one `fstatat`; the kernel, libseccomp and the profile call it `newfstatat`.
const AARCH64_RENAMED: [(&str, u32); 1] = [("newfstatat", 79)];
/// The private calls of 32-bit ARM (`__ARM_NR_*` in the kernel's `asm/unistd.h`), which the `syscalls` crate lacks.
const ARM_PRIVATE: [(&str, u32); 3] =
    [("breakpoint", 0xf_0001), ("cacheflush", 0xf_0002), ("set_tls", 0xf_0005)];

/// The modes in which a machine runs programs, its own first.
fn architectures(processor: &'static str) -> Result<[Architecture; 2], UnknownProcessor> {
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
    match processor {
        "x86_64" => Ok([
            architecture!(x86_64, 0xC000_003E, "SCMP_ARCH_X86_64", []),
            architecture!(x86, 0x4000_0003, "SCMP_ARCH_X86", []),
        ]),
        "aarch64" => Ok([
            architecture!(aarch64, 0xC000_00B7, "SCMP_ARCH_AARCH64", AARCH64_RENAMED),
            architecture!(arm, 0x4000_0028, "SCMP_ARCH_ARM", ARM_PRIVATE),
        ]),
        other => Err(UnknownProcessor(other)),
    }
}

/// Names that are allowed whatever the arguments, to a container with these capabilities.
fn allowed<S: AsRef<str>>(capabilities: &[S]) -> BTreeSet<&'static str> {
    let held = |name: &str| capabilities.iter().any(|held| held.as_ref() == name);
    let more = profile::WITH_CAPABILITY.iter().filter(|(capability, _)| held(capability));
    more.flat_map(|(_, names)| *names).chain(profile::ALLOWED).copied().collect()
}

/// The filter for a container with these capabilities on this machine.
pub fn filter<S: AsRef<str>>(capabilities: &[S]) -> Result<Filter, UnknownProcessor> {
    filter_for(std::env::consts::ARCH, capabilities)
}

fn filter_for<S: AsRef<str>>(
    processor: &'static str,
    capabilities: &[S],
) -> Result<Filter, UnknownProcessor> {
    let allowed = allowed(capabilities);
    let tables = architectures(processor)?.map(|architecture| {
        let number = |name: &str| architecture.numbers.get(name).copied();
        let conditional = [
            ("personality", SyscallAction::IfFirstIs(&profile::PERSONALITIES)),
            ("socket", SyscallAction::IfFirstIsNot(&profile::REFUSED_FAMILIES)),
            ("clone", SyscallAction::IfFirstLacks(profile::NAMESPACE_FLAGS)),
            ("clone3", SyscallAction::Errno(libc::ENOSYS)),
        ];
        let conditional = conditional.into_iter().filter_map(|(name, answer)| {
            Some((
                number(name)?,
                if allowed.contains(name) { SyscallAction::Allow } else { answer },
            ))
        });
        let plain = allowed.iter().filter_map(|name| Some((number(name)?, SyscallAction::Allow)));
        Table { audit: architecture.audit, answers: plain.chain(conditional).collect() }
    });
    Ok(Filter::of(&tables))
}

/// The same profile in the form runc reads.
pub fn oci_profile<S: AsRef<str>>(capabilities: &[S]) -> Value {
    let architectures = architectures(std::env::consts::ARCH);
    let names: Vec<&str> = architectures.iter().flatten().map(|each| each.name).collect();
    let allowed = allowed(capabilities);
    let allow = |name: &str, args: Value| json!({"names": [name], "action": "SCMP_ACT_ALLOW", "args": args});
    let mut calls = vec![json!({"names": allowed, "action": "SCMP_ACT_ALLOW"})];
    for value in profile::PERSONALITIES {
        calls
            .push(allow("personality", json!([{"index": 0, "value": value, "op": "SCMP_CMP_EQ"}])));
    }
    // runc takes two conditions on one argument for alternatives, so these say what is allowed.
    let [first, last] = profile::REFUSED_FAMILIES;
    let between = (first + 1..last).map(|family| (family, "SCMP_CMP_EQ"));
    for (family, comparison) in between.chain([(first, "SCMP_CMP_LT"), (last, "SCMP_CMP_GT")]) {
        calls.push(allow("socket", json!([{"index": 0, "value": family, "op": comparison}])));
    }
    if !allowed.contains("clone") {
        let flags = profile::NAMESPACE_FLAGS;
        let none = json!([{"index": 0, "value": flags, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ"}]);
        calls.push(allow("clone", none));
        calls.push(
            json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
        );
    }
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": libc::EPERM,
        "architectures": names,
        "syscalls": calls,
    })
}
