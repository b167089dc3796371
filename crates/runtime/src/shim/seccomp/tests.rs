//! Runs the compiled filter in a BPF interpreter and compares the results with the profile and with Docker's profile.

use std::path::Path;

use libc::{EPERM, SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, sock_filter};
use serde::Deserialize;

use super::*;
use crate::spec::capabilities;

const ALLOW: u32 = SECCOMP_RET_ALLOW;
const DENY: u32 = SECCOMP_RET_ERRNO | EPERM.unsigned_abs();
const NOT_IMPLEMENTED: u32 = SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();

/// Runs the program for one system call as the kernel would, and returns the seccomp action.
fn interpret(program: &[sock_filter], audit_arch: u32, syscall_number: u32, first_arg: u32) -> u32 {
    let (mut pc, mut accumulator) = (0usize, 0u32);
    loop {
        let instruction = program[pc];
        let code = u32::from(instruction.code);
        pc += 1;
        let jump =
            |condition: bool| usize::from(if condition { instruction.jt } else { instruction.jf });
        match code & 0x07 {
            libc::BPF_LD => {
                accumulator = match instruction.k {
                    0 => syscall_number,
                    4 => audit_arch,
                    16 => first_arg,
                    other => panic!("a load from {other}"),
                }
            }
            libc::BPF_RET => return instruction.k,
            libc::BPF_JMP => {
                pc += match code & 0xf0 {
                    libc::BPF_JA => instruction.k as usize,
                    libc::BPF_JEQ => jump(accumulator == instruction.k),
                    libc::BPF_JGE => jump(accumulator >= instruction.k),
                    libc::BPF_JSET => jump(accumulator & instruction.k != 0),
                    other => panic!("a condition {other:#x}"),
                }
            }
            other => panic!("an instruction {other:#x}"),
        }
    }
}

fn default_capabilities() -> Vec<&'static str> {
    capabilities::DEFAULT.to_vec()
}

#[test]
fn filter_uses_the_syscall_numbers_of_each_abi() {
    for target_arch in ["x86_64", "aarch64"] {
        let SeccompFilter(program) =
            build_filter_for(target_arch, &default_capabilities()).unwrap();
        assert!(program.len() < 4096, "the program exceeds the kernel's limit: {}", program.len());
        for abi in architectures(target_arch).unwrap() {
            let verdict =
                |name: &str, argument| interpret(&program, abi.audit, abi.numbers[name], argument);
            for name in ["brk", "read", "execve", "futex", "chroot", "removexattrat"] {
                assert_eq!(verdict(name, 0), ALLOW, "{name} of {}", abi.name);
            }
            for name in ["mount", "unshare", "setns", "bpf", "keyctl", "io_uring_setup", "reboot"] {
                assert_eq!(verdict(name, 0), DENY, "{name} of {}", abi.name);
            }
            assert_eq!(verdict("clone3", 0), NOT_IMPLEMENTED);
            assert_eq!(verdict("clone", 0x11), ALLOW);
            assert_eq!(verdict("clone", 0x1000_0011), DENY, "a user namespace");
            assert_eq!(
                interpret(&program, abi.audit, 900, 0),
                NOT_IMPLEMENTED,
                "newer than the profile"
            );
        }
        assert_eq!(
            interpret(&program, 1, 0, 0),
            SECCOMP_RET_KILL_PROCESS,
            "an unknown architecture"
        );
    }
    let SeccompFilter(program) = build_filter_for("x86_64", &default_capabilities()).unwrap();
    assert_eq!(
        interpret(&program, 0xC000_003E, 0x4000_0000, 0),
        NOT_IMPLEMENTED,
        "read of the x32 ABI"
    );
}

/// The expected numbers come from the kernel's headers, so this test detects a wrong name in the `syscalls` crate.
#[test]
fn arm_programs_may_call_stat_and_set_up_thread_local_storage() {
    let SeccompFilter(program) = build_filter_for("aarch64", &default_capabilities()).unwrap();
    assert_eq!(interpret(&program, 0xC000_00B7, 79, 0), ALLOW, "newfstatat");
    for private in [0xf_0001, 0xf_0002, 0xf_0005] {
        assert_eq!(interpret(&program, 0x4000_0028, private, 0), ALLOW, "{private:#x}");
    }
    for unknown in [900, 0xf_0000, 0xf_0003, 0xf_0006] {
        assert_eq!(interpret(&program, 0x4000_0028, unknown, 0), NOT_IMPLEMENTED, "{unknown:#x}");
    }
}

/// The filter silently skips a system call name that an ABI lacks. A name that no ABI has is probably misspelled.
#[test]
fn every_profile_syscall_exists_on_some_architecture() {
    let abis = ["x86_64", "aarch64"].map(|target_arch| architectures(target_arch).unwrap());
    let has_number = |name: &&str| abis.iter().flatten().any(|abi| abi.numbers.contains_key(name));
    let unknown: Vec<_> =
        allowed_syscalls(&capabilities::ALL).into_iter().filter(|name| !has_number(name)).collect();
    // The exceptions are a RISC-V call and PowerPC's name for `arm_sync_file_range`.
    assert_eq!(unknown, ["riscv_hwprobe", "sync_file_range2"]);
}

/// A seccomp profile in Docker's JSON format.
#[derive(Deserialize)]
struct DockerProfile {
    syscalls: Vec<SyscallRule>,
}

#[derive(Deserialize)]
struct SyscallRule {
    names: Vec<String>,
    action: String,
    #[serde(default, rename = "errnoRet")]
    errno: Option<u32>,
    args: Option<Vec<ArgCondition>>,
    includes: Option<RuleFilters>,
    excludes: Option<RuleFilters>,
}

#[derive(Deserialize)]
struct ArgCondition {
    index: u32,
    value: u64,
    op: String,
}

#[derive(Default, Deserialize)]
struct RuleFilters {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
}

impl DockerProfile {
    /// Returns the action of the first rule that matches the call.
    fn verdict(&self, name: &str, argument: u32, caps: &[&str], target_arch: &str) -> u32 {
        let has_capability = |name: &String| caps.contains(&name.as_str());
        for rule in self.syscalls.iter().filter(|rule| rule.names.iter().any(|n| n == name)) {
            let included = rule.includes.as_ref().is_none_or(|filters| {
                filters.caps.iter().flatten().all(has_capability)
                    && filters.arches.as_ref().is_none_or(|a| a.iter().any(|a| a == target_arch))
            });
            let excluded = rule.excludes.as_ref().is_some_and(|filters| {
                filters.caps.iter().flatten().any(has_capability)
                    || filters.arches.iter().flatten().any(|a| a == target_arch)
            });
            if !included || excluded {
                continue;
            }
            let argument = u64::from(argument);
            let matches = rule.args.iter().flatten().all(|condition| {
                assert_eq!(condition.index, 0, "{name}");
                match condition.op.as_str() {
                    "SCMP_CMP_EQ" => argument == condition.value,
                    "SCMP_CMP_LT" => argument < condition.value,
                    "SCMP_CMP_GT" => argument > condition.value,
                    "SCMP_CMP_MASKED_EQ" => argument & condition.value == 0,
                    other => panic!("{other}"),
                }
            });
            if matches {
                return match rule.action.as_str() {
                    "SCMP_ACT_ALLOW" => ALLOW,
                    _ => SECCOMP_RET_ERRNO | rule.errno.unwrap_or(1),
                };
            }
        }
        DENY
    }
}

/// Compares every system call of every ABI, with the argument values that conditions test, for containers with no
/// capabilities, the default capabilities and all capabilities.
#[test]
fn profile_matches_docker_except_for_listed_differences() {
    assert!(
        profile::DIFFERENCES_FROM_DOCKER
            .iter()
            .all(|(item, reason)| !item.is_empty() && !reason.is_empty())
    );
    let profile = oci_profile(&default_capabilities());
    for (difference, _) in profile::DIFFERENCES_FROM_DOCKER {
        assert!(!profile.to_string().contains(difference), "{difference} is no difference");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../shared/findings/runtime/moby-seccomp.json");
    let Ok(text) = std::fs::read_to_string(&path) else {
        eprintln!("SKIPPED: Docker's profile is not at {}", path.display());
        return;
    };
    let docker_profile: DockerProfile = serde_json::from_str(&text).unwrap();
    let arguments =
        (0..64).chain([0x1000_0000, 0x0200_0000, 0x2_0000, 0x2_0008, 0x4_0000, u32::MAX]);
    let arguments: Vec<u32> = arguments.collect();
    let all_caps = capabilities::ALL.to_vec();
    for (target_arch, docker_arch) in [("x86_64", "amd64"), ("aarch64", "arm64")] {
        for caps in [Vec::new(), default_capabilities(), all_caps.clone()] {
            let SeccompFilter(program) = build_filter_for(target_arch, &caps).unwrap();
            for abi in architectures(target_arch).unwrap() {
                for (name, number) in &abi.numbers {
                    for argument in &arguments {
                        let actual = interpret(&program, abi.audit, *number, *argument);
                        let expected = docker_profile.verdict(name, *argument, &caps, docker_arch);
                        // Calls newer than both profiles are denied by both, and only the errno differs.
                        let same =
                            actual == expected || (actual, expected) == (NOT_IMPLEMENTED, DENY);
                        assert!(
                            same,
                            "{name}({argument:#x}) of {}: {actual:#x} {expected:#x}",
                            abi.name
                        );
                    }
                }
            }
        }
    }
}
