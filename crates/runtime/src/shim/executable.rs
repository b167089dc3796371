//! Diagnoses why an existing executable would fail to run. The kernel's errors are misleading: it returns "no such
//! file" for a script whose interpreter is missing, and "not permitted" for a missing capability.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::error::ShimError;
use crate::legacy::{CAPABILITY_MISSING, INTERPRETER_MISSING, WINDOWS_LINES};
use crate::spec::capabilities;

/// Maximum number of bytes that the kernel reads from the start of a script.
const HEADER_BYTES: usize = 256;
/// Maximum length of the interpreter path that is read from an ELF file.
const MAX_PATH_BYTES: usize = 4096;
const PT_INTERP: u64 = 3;

/// Checks that the current user can run the executable at `path`. `bounding_set` lists the capabilities that the
/// process may gain, or is `None` if file capabilities have no effect.
pub fn check(path: &Path, bounding_set: Option<&[&str]>) -> Result<(), ShimError> {
    let name = path.display();
    // The user may have execute but not read permission. In that case the kernel's own error has to suffice.
    let Ok(mut file) = File::open(path) else { return Ok(()) };
    let mut header = [0; HEADER_BYTES];
    let length = file.read(&mut header).unwrap_or_default();
    let header = &header[..length];
    if let Some(line) = header.strip_prefix(b"#!") {
        let line = line.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if line.ends_with(b"\r") {
            return Err(ShimError::Refused(format!(
                "`{name}` {WINDOWS_LINES}: save it with line feeds only"
            )));
        }
    }
    if let Some(interpreter) = script_interpreter(header).or_else(|| elf_interpreter(&file, header))
        && interpreter.is_absolute()
        && !interpreter.exists()
    {
        let interpreter = interpreter.display();
        return Err(ShimError::Refused(format!(
            "`{name}` needs {interpreter}, {INTERPRETER_MISSING}"
        )));
    }
    let Some(bounding_set) = bounding_set else { return Ok(()) };
    let missing: Vec<&str> = required_capabilities(path)
        .into_iter()
        .filter(|name| !bounding_set.contains(name))
        .filter_map(|name| name.strip_prefix("CAP_"))
        .collect();
    match missing.as_slice() {
        [] => Ok(()),
        [capability] => Err(ShimError::Refused(format!(
            "`{name}` {CAPABILITY_MISSING} {capability}: add it with --cap-add {capability}"
        ))),
        several => {
            let several = several.join(",");
            Err(ShimError::Refused(format!(
                "`{name}` {CAPABILITY_MISSING} {several}: add them with --cap-add {several}"
            )))
        }
    }
}

fn script_interpreter(header: &[u8]) -> Option<PathBuf> {
    let line = header.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let mut words = line.split(|byte| matches!(byte, b' ' | b'\t')).filter(|word| !word.is_empty());
    words.next().map(bytes_to_path)
}

fn bytes_to_path(bytes: &[u8]) -> PathBuf {
    PathBuf::from(std::ffi::OsStr::from_bytes(bytes))
}

/// Returns the dynamic loader (`PT_INTERP`) of an ELF executable.
fn elf_interpreter(file: &File, header: &[u8]) -> Option<PathBuf> {
    if !header.starts_with(b"\x7fELF") || header.len() < 64 {
        return None;
    }
    let is_64_bit = header[4] == 2;
    // Field offsets for this ELF class: the program header table's position, entry size and entry count in the file
    // header, and the segment's position and length in an entry. The last value is the word size.
    let (table_field, entry_size_field, count_field, offset_field, length_field, word_size) =
        if is_64_bit { (32, 54, 56, 8, 32, 8) } else { (28, 42, 44, 4, 16, 4) };
    let (table_offset, entry_size, entry_count) = (
        read_le(header, table_field, word_size)?,
        read_le(header, entry_size_field, 2)?,
        read_le(header, count_field, 2)?,
    );
    for index in 0..entry_count.min(64) {
        let mut entry = [0; 56];
        let entry = entry.get_mut(..usize::try_from(entry_size).ok()?)?;
        file.read_exact_at(entry, table_offset.checked_add(index * entry_size)?).ok()?;
        if read_le(entry, 0, 4)? == PT_INTERP {
            let length =
                usize::try_from(read_le(entry, length_field, word_size)?).ok()?.min(MAX_PATH_BYTES);
            let mut path_bytes = vec![0; length];
            file.read_exact_at(&mut path_bytes, read_le(entry, offset_field, word_size)?).ok()?;
            return path_bytes.split(|byte| *byte == 0).next().map(bytes_to_path);
        }
    }
    None
}

/// Reads a little-endian integer of `length` bytes at `offset`.
fn read_le(bytes: &[u8], offset: usize, length: usize) -> Option<u64> {
    let bytes = bytes.get(offset..offset + length)?;
    Some(bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Returns the file capabilities without which the kernel refuses to execute the file.
fn required_capabilities(path: &Path) -> Vec<&'static str> {
    let Ok(Some(value)) = xattr::get_deref(path, "security.capability") else { return Vec::new() };
    let word = |offset| read_le(&value, offset, 4).unwrap_or_default();
    let is_effective = word(0) & 1 == 1;
    let permitted = word(4) | word(12) << 32;
    let is_required = |index: usize| is_effective && permitted >> index & 1 == 1;
    let names = capabilities::ALL.into_iter().enumerate();
    names.filter(|(index, _)| is_required(*index)).map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_cause() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("program");
        let error_for = |content: &[u8]| {
            std::fs::write(&path, content).expect("write");
            check(&path, Some(&[])).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(error_for(b"#!/bin/sh\nexit\r\n"), "");
        assert_eq!(error_for(b"no program at all"), "");
        assert!(error_for(b"#!/bin/sh\r\nexit\r\n").contains("has Windows line endings"));
        assert!(
            error_for(b"#! /no/bash -e\n").contains("needs /no/bash, which is not in the image")
        );
        let test_binary = std::fs::read("/proc/self/exe").expect("the test binary");
        assert_eq!(error_for(&test_binary), "");
        let offset = test_binary
            .windows(8)
            .position(|bytes| bytes == b"/ld-linu")
            .expect("a dynamic program");
        let mut patched = test_binary;
        patched[offset + 1] = b'X';
        assert!(error_for(&patched).contains("Xd-linux"), "the missing loader is named");
    }
}
