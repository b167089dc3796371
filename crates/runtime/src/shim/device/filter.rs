//! Device access control on cgroup v2, which has no devices controller and uses a BPF program instead. This module
//! compiles the program from the same rules that cgroup v1 accepts.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::OnceLock;

use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};

use crate::sys;

/// Device types and access bits, as in the kernel's `bpf_cgroup_dev_ctx`.
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;
const ACCESS_BITS: [(char, i32); 3] = [('m', 1), ('r', 2), ('w', 4)];

/// BPF registers. They hold, in this order: the return value, the pointer to the `bpf_cgroup_dev_ctx`, four values read
/// from that context, and the requested access bits that the current rule denies.
const REG_RESULT: u8 = 0;
const REG_CONTEXT: u8 = 1;
const REG_TYPE: u8 = 2;
const REG_ACCESS: u8 = 3;
const REG_MAJOR: u8 = 4;
const REG_MINOR: u8 = 5;
const REG_DENIED: u8 = 6;

/// BPF opcodes.
const LOAD: u8 = 0x61;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const MOV_REG: u8 = 0xbc;
const MOV_IMM: u8 = 0xb7;
const JUMP_IF_NOT_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

/// Returns whether the kernel supports device filters and this process is allowed to load them.
pub fn is_supported() -> bool {
    static SUPPORTED: OnceLock<bool> = OnceLock::new();
    *SUPPORTED.get_or_init(|| sys::load_device_filter(&compile(&[])).is_ok())
}

/// Attaches a filter for `rules` to `cgroup`. The filter applies to all processes in the cgroup and its descendants
/// until the cgroup is removed.
pub fn attach(cgroup: &Path, rules: &[LinuxDeviceCgroup]) -> io::Result<()> {
    let filter = sys::load_device_filter(&compile(rules))?;
    sys::attach_device_filter(File::open(cgroup)?.as_fd(), filter.as_fd())
}

/// Compiles a program that allows an access if at least one rule allows it.
fn compile(rules: &[LinuxDeviceCgroup]) -> Vec<u64> {
    let mut program = vec![
        instruction(LOAD, REG_TYPE, REG_CONTEXT, 0, 0),
        instruction(MOV_REG, REG_ACCESS, REG_TYPE, 0, 0),
        instruction(AND, REG_TYPE, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, REG_ACCESS, 0, 0, 16),
        instruction(LOAD, REG_MAJOR, REG_CONTEXT, 4, 0),
        instruction(LOAD, REG_MINOR, REG_CONTEXT, 8, 0),
    ];
    for rule in rules.iter().filter(|rule| rule.allow()) {
        let access = rule.access().as_deref().unwrap_or("rwm");
        let forbidden = ACCESS_BITS.iter().filter(|(letter, _)| !access.contains(*letter));
        let forbidden = forbidden.fold(0, |all, (_, bit)| all | bit);
        // Each condition pairs a register with its expected value. A mismatch jumps to the next rule.
        let mut conditions = match rule.typ() {
            Some(LinuxDeviceType::B) => vec![(REG_TYPE, BLOCK)],
            Some(LinuxDeviceType::C | LinuxDeviceType::U) => vec![(REG_TYPE, CHARACTER)],
            _ => Vec::new(),
        };
        let immediate = |immediate: i64| i32::try_from(immediate).unwrap_or(-1);
        conditions.extend(rule.major().map(|major| (REG_MAJOR, immediate(major))));
        conditions.extend(rule.minor().map(|minor| (REG_MINOR, immediate(minor))));
        conditions.push((REG_DENIED, 0));
        program.push(instruction(MOV_REG, REG_DENIED, REG_ACCESS, 0, 0));
        program.push(instruction(AND, REG_DENIED, 0, 0, forbidden));
        // Each jump skips the remaining conditions and the two instructions that return "allow".
        for (jump_offset, (register, value)) in
            (2..).zip(conditions.iter().rev()).collect::<Vec<_>>().iter().rev()
        {
            program.push(instruction(JUMP_IF_NOT_EQUAL, *register, 0, *jump_offset, *value));
        }
        program.extend([instruction(MOV_IMM, REG_RESULT, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)]);
    }
    program.extend([instruction(MOV_IMM, REG_RESULT, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    program
}

/// Encodes one BPF instruction: opcode, registers, offset and immediate.
fn instruction(code: u8, dst: u8, src: u8, offset: i16, immediate: i32) -> u64 {
    let [low, high] = offset.to_le_bytes();
    let [a, b, c, d] = immediate.to_le_bytes();
    u64::from_ne_bytes([code, dst | src << 4, low, high, a, b, c, d])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Runs the program as the kernel would and returns its result.
    fn interpret(program: &[u64], context: [u32; 3]) -> u64 {
        let mut registers = [0u64; 11];
        let mut pc = 0;
        loop {
            let [code, operands, low, high, a, b, c, d] = program[pc].to_ne_bytes();
            let (dst, src) = (usize::from(operands & 15), usize::from(operands >> 4));
            let offset = usize::try_from(i16::from_le_bytes([low, high])).unwrap();
            let immediate = u64::from(u32::from_le_bytes([a, b, c, d]));
            pc += 1;
            match code {
                LOAD => registers[dst] = context[offset / 4].into(),
                MOV_REG => registers[dst] = registers[src],
                AND => registers[dst] &= immediate,
                SHIFT_RIGHT => registers[dst] >>= immediate,
                MOV_IMM => registers[dst] = immediate,
                JUMP_IF_NOT_EQUAL if registers[dst] != immediate => pc += offset,
                JUMP_IF_NOT_EQUAL => {}
                EXIT => return registers[0],
                other => panic!("{other:#x}"),
            }
        }
    }

    #[test]
    fn access_is_denied_unless_a_rule_allows_it() {
        let rules = json!([
            {"allow": false, "access": "rwm"},
            {"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rwm"},
            {"allow": true, "type": "c", "major": 136, "access": "rw"},
            {"allow": true, "type": "b", "major": 8, "minor": 16, "access": "r"},
        ]);
        let rules: Vec<LinuxDeviceCgroup> = serde_json::from_value(rules).unwrap();
        let program = compile(&rules);
        let allows = |kind: i32, access: u32, major, minor| {
            interpret(&program, [access << 16 | kind.unsigned_abs(), major, minor]) == 1
        };
        let (mknod, read, write) = (1, 2, 4);
        assert!(allows(CHARACTER, read | write, 1, 3) && allows(CHARACTER, mknod, 1, 3));
        assert!(allows(CHARACTER, write, 136, 7) && !allows(CHARACTER, mknod, 136, 7));
        assert!(allows(BLOCK, read, 8, 16) && !allows(BLOCK, read | write, 8, 16));
        assert!(
            !allows(BLOCK, read, 1, 3)
                && !allows(BLOCK, read, 8, 0)
                && !allows(CHARACTER, read, 1, 1)
        );
    }

    #[test]
    fn kernel_accepts_the_filter() {
        assert!(is_supported());
    }
}
