//! Why a program that is there would not run, in words that name the cause. The kernel says "no such
//! file" of a script whose interpreter is missing, and "not permitted" of a missing capability.

use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::error::ShimError;
use crate::legacy::{CAPABILITY_MISSING, INTERPRETER_MISSING, WINDOWS_LINES};
use crate::spec::capabilities;

/// What the kernel reads of a script, at most.
const HEAD: usize = 256;
/// Program headers and paths in them are shorter.
const MAX_PATH: usize = 4096;
const PT_INTERP: u64 = 3;

/// Checks a program as its user finds it; `bounding` are the capabilities that it may get, none if
/// files give nobody any.
pub fn check(path: &Path, bounding: Option<&[&str]>) -> Result<(), ShimError> {
    let name = path.display();
    // Who may execute it may not be allowed to read it; then the kernel's word has to do.
    let Ok(mut file) = File::open(path) else { return Ok(()) };
    let mut head = [0; HEAD];
    let length = file.read(&mut head).unwrap_or_default();
    let head = &head[..length];
    if let Some(line) = head.strip_prefix(b"#!") {
        let line = line.split(|byte| *byte == b'\n').next().unwrap_or_default();
        if line.ends_with(b"\r") {
            return Err(ShimError::Refused(format!(
                "`{name}` {WINDOWS_LINES}: save it with line feeds only"
            )));
        }
    }
    if let Some(interpreter) = script_interpreter(head).or_else(|| loader(&file, head))
        && interpreter.is_absolute()
        && !interpreter.exists()
    {
        let interpreter = interpreter.display();
        return Err(ShimError::Refused(format!(
            "`{name}` needs {interpreter}, {INTERPRETER_MISSING}"
        )));
    }
    let Some(bounding) = bounding else { return Ok(()) };
    let missing: Vec<&str> = needed_capabilities(path)
        .into_iter()
        .filter(|name| !bounding.contains(name))
        .filter_map(|name| name.strip_prefix("CAP_"))
        .collect();
    match missing.as_slice() {
        [] => Ok(()),
        [one] => Err(ShimError::Refused(format!(
            "`{name}` {CAPABILITY_MISSING} {one}: add it with --cap-add {one}"
        ))),
        some => {
            let some = some.join(",");
            Err(ShimError::Refused(format!(
                "`{name}` {CAPABILITY_MISSING} {some}: add them with --cap-add {some}"
            )))
        }
    }
}

fn script_interpreter(head: &[u8]) -> Option<PathBuf> {
    let line = head.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    let mut words = line.split(|byte| matches!(byte, b' ' | b'\t')).filter(|word| !word.is_empty());
    words.next().map(path)
}

fn path(bytes: &[u8]) -> PathBuf {
    PathBuf::from(std::ffi::OsStr::from_bytes(bytes))
}

/// The loader that a dynamic program names.
fn loader(file: &File, head: &[u8]) -> Option<PathBuf> {
    if !head.starts_with(b"\x7fELF") || head.len() < 64 {
        return None;
    }
    let wide = head[4] == 2;
    // Offsets of the header table, its entry size and count, and in an entry of offset and size.
    let (table, size, count, offset, length, word) =
        if wide { (32, 54, 56, 8, 32, 8) } else { (28, 42, 44, 4, 16, 4) };
    let (table, size, count) =
        (number(head, table, word)?, number(head, size, 2)?, number(head, count, 2)?);
    for index in 0..count.min(64) {
        let mut entry = [0; 56];
        let entry = entry.get_mut(..usize::try_from(size).ok()?)?;
        file.read_exact_at(entry, table.checked_add(index * size)?).ok()?;
        if number(entry, 0, 4)? == PT_INTERP {
            let length = usize::try_from(number(entry, length, word)?).ok()?.min(MAX_PATH);
            let mut text = vec![0; length];
            file.read_exact_at(&mut text, number(entry, offset, word)?).ok()?;
            return text.split(|byte| *byte == 0).next().map(path);
        }
    }
    None
}

fn number(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    let bytes = bytes.get(at..at + length)?;
    Some(bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Capabilities without which the kernel does not execute the file.
fn needed_capabilities(path: &Path) -> Vec<&'static str> {
    let Ok(Some(value)) = xattr::get_deref(path, "security.capability") else { return Vec::new() };
    let word = |at| number(&value, at, 4).unwrap_or_default();
    let insists = word(0) & 1 == 1;
    let permitted = word(4) | word(12) << 32;
    let set = |index: usize| insists && permitted >> index & 1 == 1;
    let names = capabilities::ALL.into_iter().enumerate();
    names.filter(|(index, _)| set(*index)).map(|(_, name)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_are_named() {
        let dir = tempfile::tempdir().expect("dir");
        let path = dir.path().join("program");
        let said = |content: &[u8]| {
            std::fs::write(&path, content).expect("write");
            check(&path, Some(&[])).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(said(b"#!/bin/sh\nexit\r\n"), "");
        assert_eq!(said(b"no program at all"), "");
        assert!(said(b"#!/bin/sh\r\nexit\r\n").contains("has Windows line endings"));
        assert!(said(b"#! /no/bash -e\n").contains("needs /no/bash, which is not in the image"));
        let own = std::fs::read("/proc/self/exe").expect("own program");
        assert_eq!(said(&own), "");
        let at = own.windows(8).position(|bytes| bytes == b"/ld-linu").expect("a dynamic program");
        let mut moved = own;
        moved[at + 1] = b'X';
        assert!(said(&moved).contains("Xd-linux"), "its loader is not there");
    }
}
