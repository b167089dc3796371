//! SHA-256 checksums, as lower-case hexadecimal text.

use std::io::{self, Read};

use digest_io::IoWrapper;
use sha2::{Digest as _, Sha256};

pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

pub fn sha256_of_reader(mut reader: impl Read) -> io::Result<String> {
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut reader, &mut hasher)?;
    Ok(hex::encode(hasher.0.finalize()))
}
