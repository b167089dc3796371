//! Minimal ELF executables that make system calls that a shell cannot make. They run only on x86-64.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Machine code that exits with 0 if `brk(0)` succeeds.
pub const CALL_BRK: &[u8] =
    b"\xb8\x0c\0\0\0\x31\xff\x0f\x05\x31\xff\x48\x83\xf8\xff\x75\x02\xff\xc7\xb8\x3c\0\0\0\x0f\x05";
/// Like [`CALL_BRK`], but with 32-bit system calls.
pub const CALL_BRK_32: &[u8] =
    b"\xb8\x2d\0\0\0\x31\xdb\xcd\x80\x31\xdb\x83\xf8\xff\x75\x01\x43\xb8\x01\0\0\0\xcd\x80";
/// Machine code that exits with the errno from creating an `AF_ALG` socket (the kernel's crypto API).
pub const AF_ALG: &[u8] =
    b"\xbf\x26\0\0\0\xbe\x05\0\0\0\x31\xd2\xb8\x29\0\0\0\x0f\x05\xf7\xd8\x89\xc7\xb8\x3c\0\0\0\x0f\x05";
/// Machine code that exits with its effective UID.
pub const EXIT_WITH_EUID: &[u8] = b"\xb8\x6b\0\0\0\x0f\x05\x89\xc7\xb8\x3c\0\0\0\x0f\x05";
/// Machine code that exits with 0 if it can create a raw socket, and with the errno otherwise.
pub const OPEN_RAW_SOCKET: &[u8] = b"\xbf\x02\0\0\0\xbe\x03\0\0\0\xba\x01\0\0\0\xb8\x29\0\0\0\x0f\x05\x31\xff\x85\xc0\x79\x04\xf7\xd8\x89\xc7\xb8\x3c\0\0\0\x0f\x05";

/// Writes `code` to `path` as a static 64-bit or 32-bit ELF executable.
pub fn write(path: &Path, bits: u32, code: &[u8], mode: u32) {
    let is_64_bit = bits == 64;
    let load_address: u64 = 0x40_0000;
    let (header_size, phdr_size) = if is_64_bit { (64u16, 56u16) } else { (52, 32) };
    let code_offset = u64::from(header_size + phdr_size);
    let size = code_offset + code.len() as u64;
    let word = |number: u64| {
        let bytes = number.to_le_bytes();
        bytes[..if is_64_bit { 8 } else { 4 }].to_vec()
    };
    let mut elf = b"\x7fELF".to_vec();
    elf.extend([if is_64_bit { 2 } else { 1 }, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    elf.extend([2, 0, if is_64_bit { 0x3e } else { 3 }, 0, 1, 0, 0, 0]);
    elf.extend([word(load_address + code_offset), word(header_size.into()), word(0)].concat());
    elf.extend([0; 4]);
    elf.extend([header_size, phdr_size, 1, 0, 0, 0].map(u16::to_le_bytes).concat());
    let readable_and_executable = [5, 0, 0, 0];
    elf.extend([1, 0, 0, 0]);
    if is_64_bit {
        elf.extend(readable_and_executable);
    }
    elf.extend([word(0), word(load_address), word(load_address), word(size), word(size)].concat());
    if !is_64_bit {
        elf.extend(readable_and_executable);
    }
    elf.extend(word(0x1000));
    elf.extend(code);
    fs::write(path, elf).expect("write a program");
    fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("chmod");
}
