//! Reads certificates and keys from the files that flags name.

use std::fs::File;
use std::path::Path;

use cluster_client::Error;

/// Maximum file size, the same limit as on the managers.
const FILE_BYTES_MAX: u64 = 64 << 10;

pub fn read_text_file(flag: &str, path: &Path) -> Result<String, Error> {
    let text = File::open(path).and_then(|file| cluster_input::text::read(file, FILE_BYTES_MAX));
    text.map_err(|error| {
        Error::usage(format!("{flag}: reading {}", path.display())).cause(error.to_string())
    })
}

/// Returns only the file's PEM blocks of the given kind. Some tools store the private key in the certificate file, and
/// the key must not be sent with the certificate.
pub fn read_pem(flag: &str, path: &Path, kind: &str) -> Result<String, Error> {
    let (mut blocks, mut is_in_block) = (String::new(), false);
    for line in read_text_file(flag, path)?.lines().map(str::trim) {
        is_in_block |= line.starts_with("-----BEGIN ") && line.ends_with(&format!(" {kind}-----"));
        if is_in_block {
            blocks.extend([line, "\n"]);
        }
        is_in_block &= !line.starts_with("-----END ");
    }
    let path = path.display();
    if blocks.is_empty() {
        let message = format!("{flag}: {path} has no line `-----BEGIN {kind}-----`");
        return Err(Error::usage(message).hint("is it the right file, and in PEM?"));
    }
    if blocks.contains("BEGIN ENCRYPTED") || blocks.contains("Proc-Type: 4,ENCRYPTED") {
        let hint = format!("`openssl pkey -in {path} -out plain.key` removes it");
        return Err(Error::usage(format!("{flag}: {path} needs a password")).hint(hint));
    }
    Ok(blocks)
}
