//! Compiles tables of system call actions into a classic BPF program for seccomp.
//!
//! For each ABI, the system call numbers are grouped into ranges with the same action, and the program tests the ranges
//! in ascending order. Since Linux 5.11 the kernel caches the result for calls that are always allowed.

use std::collections::BTreeMap;

use libc::sock_filter;

/// Numbers from this value upward are architecture-private system calls, far above the regular numbers.
const FIRST_PRIVATE_SYSCALL: u32 = 0x1000;

/// Offsets in `struct seccomp_data`.
const NUMBER_OFFSET: u32 = 0;
const ARCH_OFFSET: u32 = 4;
/// Offset of the low 32 bits of the first argument. Both supported architectures are little-endian.
const ARG0_OFFSET: u32 = 16;

/// The filter's decision for one system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyscallAction {
    /// Allows the call.
    Allow,
    /// Fails the call with this errno.
    Errno(i32),
    /// Allows the call if its first argument is one of these values, and otherwise fails it with EPERM.
    AllowIfArg0In(&'static [u32]),
    /// Fails the call with EPERM if its first argument is one of these values, and otherwise allows it.
    AllowIfArg0NotIn(&'static [u32]),
    /// Allows the call if its first argument has none of these bits set, and otherwise fails it with EPERM.
    AllowIfArg0BitsClear(u32),
}

/// The actions for the system calls of one ABI. Calls that are not listed fail.
pub struct SyscallTable {
    /// The ABI's `AUDIT_ARCH_*` value.
    pub audit_arch: u32,
    /// Actions by system call number. A later insertion replaces an earlier one.
    pub actions: BTreeMap<u32, SyscallAction>,
}

/// A compiled seccomp program that is ready to be installed.
#[derive(Clone)]
pub struct SeccompFilter(pub(super) Vec<sock_filter>);

impl SeccompFilter {
    /// Compiles the tables into one program. A process that uses an ABI without a table is killed.
    pub fn from_tables(tables: &[SyscallTable]) -> Self {
        let mut program = vec![load(ARCH_OFFSET)];
        for table in tables {
            let body = table.compile();
            let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
            program.push(jump(libc::BPF_JEQ, table.audit_arch, 1, 0));
            // A table's code is too long for the 8-bit offset of a conditional jump, so skip it with an unconditional
            // jump.
            program.push(statement(libc::BPF_JMP | libc::BPF_JA, length));
            program.extend(body);
        }
        program.push(ret(libc::SECCOMP_RET_KILL_PROCESS));
        Self(program)
    }

    /// Installs the filter on this process permanently.
    pub fn install(&self) -> std::io::Result<()> {
        crate::sys::install_seccomp_filter(&self.0)
    }
}

impl SyscallTable {
    fn compile(&self) -> Vec<sock_filter> {
        let highest_listed =
            self.actions.keys().filter(|number| **number < FIRST_PRIVATE_SYSCALL).max();
        let highest_listed = highest_listed.copied().unwrap_or_default();
        let default_action = |number: u32| {
            if number <= highest_listed {
                SyscallAction::Errno(libc::EPERM)
            } else {
                SyscallAction::Errno(libc::ENOSYS)
            }
        };
        // Each range is identified by its exclusive upper bound.
        let mut ranges: Vec<(u32, SyscallAction)> = Vec::new();
        let mut add_range = |end: u32, action: SyscallAction| match ranges.last_mut() {
            Some((last_end, last_action)) if *last_action == action => *last_end = end,
            _ => ranges.push((end, action)),
        };
        let mut next_number = 0;
        for (number, action) in &self.actions {
            if *number > next_number {
                add_range(*number, default_action(next_number));
            }
            next_number = number + 1;
            add_range(next_number, *action);
        }
        let mut program = vec![load(NUMBER_OFFSET)];
        for (end, action) in ranges {
            let code = action.compile();
            let length = u8::try_from(code.len()).unwrap_or(u8::MAX);
            program.push(jump(libc::BPF_JGE, end, length, 0));
            program.extend(code);
        }
        program.push(ret_errno(libc::ENOSYS));
        program
    }
}

impl SyscallAction {
    /// Returns the instructions for this action. Every path through them ends in a return instruction.
    fn compile(self) -> Vec<sock_filter> {
        let (allow, deny) = (ret(libc::SECCOMP_RET_ALLOW), ret_errno(libc::EPERM));
        let compare = |values: &[u32], on_match: sock_filter, otherwise: sock_filter| {
            let mut code = vec![load(ARG0_OFFSET)];
            for value in values {
                code.extend([jump(libc::BPF_JEQ, *value, 0, 1), on_match]);
            }
            code.push(otherwise);
            code
        };
        match self {
            Self::Allow => vec![allow],
            Self::Errno(errno) => vec![ret_errno(errno)],
            Self::AllowIfArg0In(values) => compare(values, allow, deny),
            Self::AllowIfArg0NotIn(values) => compare(values, deny, allow),
            Self::AllowIfArg0BitsClear(bits) => {
                vec![load(ARG0_OFFSET), jump(libc::BPF_JSET, bits, 0, 1), deny, allow]
            }
        }
    }
}

fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> sock_filter {
    // Classic BPF opcodes have eight bits, so the conversion cannot fail.
    sock_filter { code: u16::try_from(code).unwrap_or_default(), jt, jf, k }
}

fn statement(code: u32, k: u32) -> sock_filter {
    instruction(code, 0, 0, k)
}

fn jump(condition: u32, k: u32, if_true: u8, if_false: u8) -> sock_filter {
    instruction(libc::BPF_JMP | libc::BPF_K | condition, if_true, if_false, k)
}

fn load(offset: u32) -> sock_filter {
    statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset)
}

fn ret(value: u32) -> sock_filter {
    statement(libc::BPF_RET | libc::BPF_K, value)
}

fn ret_errno(errno: i32) -> sock_filter {
    ret(libc::SECCOMP_RET_ERRNO | errno.unsigned_abs())
}
