//! A table of answers to system calls as a program of the kernel's packet filter machine.
//!
//! For each processor mode, numbers are cut into stretches with one answer, and the program looks for
//! the stretch from below. Kernels from 5.11 on ask it only once for calls that are always allowed.

use std::collections::BTreeMap;

use libc::sock_filter;

/// Numbers from here on are single calls of one processor, far above the common ones.
const PRIVATE: u32 = 0x1000;

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
/// The lower half of the first argument; both processors are little-endian.
const FIRST_ARGUMENT: u32 = 16;

/// What a call gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyscallAction {
    /// It is made.
    Allow,
    /// It fails with this error.
    Errno(i32),
    /// It is made if its first argument is one of these, and fails with EPERM otherwise.
    IfFirstIs(&'static [u32]),
    /// The other way round.
    IfFirstIsNot(&'static [u32]),
    /// It is made if its first argument has none of these bits.
    IfFirstLacks(u32),
}

/// Answers of one processor mode by number; calls that are not in it fail.
pub struct Table {
    /// Its `AUDIT_ARCH_*`.
    pub audit: u32,
    /// Later ones replace earlier ones.
    pub answers: BTreeMap<u32, SyscallAction>,
}

/// A program, ready to be installed.
#[derive(Clone)]
pub struct Filter(pub(super) Vec<sock_filter>);

impl Filter {
    /// Programs of any other mode are killed.
    pub fn of(tables: &[Table]) -> Self {
        let mut program = vec![load(ARCHITECTURE)];
        for table in tables {
            let body = table.body();
            let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
            program.push(jump(libc::BPF_JEQ, table.audit, 1, 0));
            // Bodies are too long for the distance of a condition.
            program.push(statement(libc::BPF_JMP | libc::BPF_JA, length));
            program.extend(body);
        }
        program.push(answer(libc::SECCOMP_RET_KILL_PROCESS));
        Self(program)
    }

    /// Confines this process for good.
    pub fn install(&self) -> std::io::Result<()> {
        crate::sys::install_filter(&self.0)
    }
}

impl Table {
    fn body(&self) -> Vec<sock_filter> {
        let newest = self.answers.keys().filter(|number| **number < PRIVATE).max();
        let newest = newest.copied().unwrap_or_default();
        let unlisted = |number: u32| match number <= newest {
            true => SyscallAction::Errno(libc::EPERM),
            false => SyscallAction::Errno(libc::ENOSYS),
        };
        // Each stretch by the number after its last.
        let mut stretches: Vec<(u32, SyscallAction)> = Vec::new();
        let mut add = |end: u32, answer: SyscallAction| match stretches.last_mut() {
            Some((last, same)) if *same == answer => *last = end,
            _ => stretches.push((end, answer)),
        };
        let mut next = 0;
        for (number, answer) in &self.answers {
            if *number > next {
                add(*number, unlisted(next));
            }
            next = number + 1;
            add(next, *answer);
        }
        let mut program = vec![load(NUMBER)];
        for (end, answer) in stretches {
            let code = answer.code();
            let length = u8::try_from(code.len()).unwrap_or(u8::MAX);
            program.push(jump(libc::BPF_JGE, end, length, 0));
            program.extend(code);
        }
        program.push(answer_errno(libc::ENOSYS));
        program
    }
}

impl SyscallAction {
    /// Always ends with an answer.
    fn code(self) -> Vec<sock_filter> {
        let (allow, deny) = (answer(libc::SECCOMP_RET_ALLOW), answer_errno(libc::EPERM));
        let compare = |values: &[u32], same: sock_filter, other: sock_filter| {
            let mut code = vec![load(FIRST_ARGUMENT)];
            for value in values {
                code.extend([jump(libc::BPF_JEQ, *value, 0, 1), same]);
            }
            code.push(other);
            code
        };
        match self {
            Self::Allow => vec![allow],
            Self::Errno(errno) => vec![answer_errno(errno)],
            Self::IfFirstIs(values) => compare(values, allow, deny),
            Self::IfFirstIsNot(values) => compare(values, deny, allow),
            Self::IfFirstLacks(bits) => {
                vec![load(FIRST_ARGUMENT), jump(libc::BPF_JSET, bits, 0, 1), deny, allow]
            }
        }
    }
}

fn instruction(code: u32, jt: u8, jf: u8, k: u32) -> sock_filter {
    // Codes of the machine have eight bits.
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

fn answer(value: u32) -> sock_filter {
    statement(libc::BPF_RET | libc::BPF_K, value)
}

fn answer_errno(errno: i32) -> sock_filter {
    answer(libc::SECCOMP_RET_ERRNO | errno.unsigned_abs())
}
