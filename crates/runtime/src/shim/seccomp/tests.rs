//! The filter's answers, by running its program, against the profile and against Docker's own.

use std::path::Path;

use libc::{EPERM, SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, sock_filter};
use serde::Deserialize;

use super::*;
use crate::spec::capabilities;

const ALLOW: u32 = SECCOMP_RET_ALLOW;
const DENY: u32 = SECCOMP_RET_ERRNO | EPERM.unsigned_abs();
const ABSENT: u32 = SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();

/// What the kernel would do with a call.
fn run(program: &[sock_filter], audit: u32, number: u32, argument: u32) -> u32 {
    let (mut at, mut held) = (0usize, 0u32);
    loop {
        let step = program[at];
        let code = u32::from(step.code);
        at += 1;
        let jump = |truth: bool| usize::from(if truth { step.jt } else { step.jf });
        match code & 0x07 {
            libc::BPF_LD => {
                held = match step.k {
                    0 => number,
                    4 => audit,
                    16 => argument,
                    other => panic!("a load from {other}"),
                }
            }
            libc::BPF_RET => return step.k,
            libc::BPF_JMP => {
                at += match code & 0xf0 {
                    libc::BPF_JA => step.k as usize,
                    libc::BPF_JEQ => jump(held == step.k),
                    libc::BPF_JGE => jump(held >= step.k),
                    libc::BPF_JSET => jump(held & step.k != 0),
                    other => panic!("a condition {other:#x}"),
                }
            }
            other => panic!("an instruction {other:#x}"),
        }
    }
}

fn capabilities() -> Vec<&'static str> {
    capabilities::DEFAULT.to_vec()
}

#[test]
fn each_processor_mode_has_its_own_numbers() {
    for processor in ["x86_64", "aarch64"] {
        let Filter(program) = filter_for(processor, &capabilities()).unwrap();
        assert!(program.len() < 4096, "the kernel takes no more: {}", program.len());
        for mode in architectures(processor).unwrap() {
            let ask =
                |name: &str, argument| run(&program, mode.audit, mode.numbers[name], argument);
            for name in ["brk", "read", "execve", "futex", "chroot", "removexattrat"] {
                assert_eq!(ask(name, 0), ALLOW, "{name} of {}", mode.name);
            }
            for name in ["mount", "unshare", "setns", "bpf", "keyctl", "io_uring_setup", "reboot"] {
                assert_eq!(ask(name, 0), DENY, "{name} of {}", mode.name);
            }
            assert_eq!(ask("clone3", 0), ABSENT);
            assert_eq!(ask("clone", 0x11), ALLOW);
            assert_eq!(ask("clone", 0x1000_0011), DENY, "a user namespace");
            assert_eq!(run(&program, mode.audit, 900, 0), ABSENT, "newer than the profile");
        }
        assert_eq!(run(&program, 1, 0, 0), SECCOMP_RET_KILL_PROCESS, "another processor");
    }
    let Filter(program) = filter_for("x86_64", &capabilities()).unwrap();
    assert_eq!(run(&program, 0xC000_003E, 0x4000_0000, 0), ABSENT, "read of the x32 ABI");
}

/// The numbers are those of the kernel's headers, so a wrong name in the `syscalls` crate cannot hide here.
#[test]
fn arm_programs_may_call_stat_and_set_up_thread_local_storage() {
    let Filter(program) = filter_for("aarch64", &capabilities()).unwrap();
    assert_eq!(run(&program, 0xC000_00B7, 79, 0), ALLOW, "newfstatat");
    for private in [0xf_0001, 0xf_0002, 0xf_0005] {
        assert_eq!(run(&program, 0x4000_0028, private, 0), ALLOW, "{private:#x}");
    }
    for unknown in [900, 0xf_0000, 0xf_0003, 0xf_0006] {
        assert_eq!(run(&program, 0x4000_0028, unknown, 0), ABSENT, "{unknown:#x}");
    }
}

/// The filter skips a name that a table lacks, so a name that all tables lack is a mistake.
#[test]
fn every_name_of_the_profile_has_a_number_on_some_processor() {
    let modes = ["x86_64", "aarch64"].map(|processor| architectures(processor).unwrap());
    let has_number = |name: &&str| modes.iter().flatten().any(|it| it.numbers.contains_key(name));
    let unknown: Vec<_> =
        allowed(&capabilities::ALL).into_iter().filter(|it| !has_number(it)).collect();
    // One call of RISC-V, and PowerPC's name of `arm_sync_file_range`.
    assert_eq!(unknown, ["riscv_hwprobe", "sync_file_range2"]);
}

/// A profile as Docker keeps it.
#[derive(Deserialize)]
struct Moby {
    syscalls: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    names: Vec<String>,
    action: String,
    #[serde(default, rename = "errnoRet")]
    errno: Option<u32>,
    args: Option<Vec<Condition>>,
    includes: Option<Filters>,
    excludes: Option<Filters>,
}

#[derive(Deserialize)]
struct Condition {
    index: u32,
    value: u64,
    op: String,
}

#[derive(Default, Deserialize)]
struct Filters {
    caps: Option<Vec<String>>,
    arches: Option<Vec<String>>,
}

impl Moby {
    /// Rules of one rule set are alternatives; the first that matches answers.
    fn ask(&self, name: &str, argument: u32, held: &[&str], processor: &str) -> u32 {
        let known = |name: &String| held.contains(&name.as_str());
        for rule in self.syscalls.iter().filter(|rule| rule.names.iter().any(|n| n == name)) {
            let included = rule.includes.as_ref().is_none_or(|filters| {
                filters.caps.iter().flatten().all(known)
                    && filters.arches.as_ref().is_none_or(|a| a.iter().any(|a| a == processor))
            });
            let excluded = rule.excludes.as_ref().is_some_and(|filters| {
                filters.caps.iter().flatten().any(known)
                    || filters.arches.iter().flatten().any(|a| a == processor)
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

/// Every call of every mode, with arguments that conditions look at, for containers with no, the
/// usual and all capabilities.
#[test]
fn the_profile_is_docker_s_but_for_the_listed_differences() {
    assert!(profile::DIFFERENCES.iter().all(|(what, why)| !what.is_empty() && !why.is_empty()));
    let profile = oci_profile(&capabilities());
    for (difference, _) in profile::DIFFERENCES {
        assert!(!profile.to_string().contains(difference), "{difference} is no difference");
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../../shared/findings/runtime/moby-seccomp.json");
    let Ok(text) = std::fs::read_to_string(&path) else {
        eprintln!("SKIPPED: Docker's profile is not at {}", path.display());
        return;
    };
    let moby: Moby = serde_json::from_str(&text).unwrap();
    let arguments =
        (0..64).chain([0x1000_0000, 0x0200_0000, 0x2_0000, 0x2_0008, 0x4_0000, u32::MAX]);
    let arguments: Vec<u32> = arguments.collect();
    let all = capabilities::ALL.to_vec();
    for (processor, docker_s) in [("x86_64", "amd64"), ("aarch64", "arm64")] {
        for held in [Vec::new(), capabilities(), all.clone()] {
            let Filter(program) = filter_for(processor, &held).unwrap();
            for mode in architectures(processor).unwrap() {
                for (name, number) in &mode.numbers {
                    for argument in &arguments {
                        let ours = run(&program, mode.audit, *number, *argument);
                        let theirs = moby.ask(name, *argument, &held, docker_s);
                        // What is newer than both is only told otherwise.
                        let same = ours == theirs || (ours, theirs) == (ABSENT, DENY);
                        assert!(
                            same,
                            "{name}({argument:#x}) of {}: {ours:#x} {theirs:#x}",
                            mode.name
                        );
                    }
                }
            }
        }
    }
}
