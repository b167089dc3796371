//! The arguments and the output format of `clusterctl __import`, which runs in a migration's helper containers.

pub const HELPER_COMMAND: &str = "__import";
/// Subcommand that keeps a container running.
pub const WAIT: &str = "wait";
/// Subcommand `print FILE`: prints the file's length as eight big-endian bytes, followed by its content.
pub const PRINT: &str = "print";
/// Subcommand `mirror FROM TO MILLISECONDS [EXCLUDED…]`: makes `TO` identical to `FROM`, except for the excluded files,
/// whose paths are relative. It backs up files that changed within the last `MILLISECONDS`. It prints a summary, and
/// then a line for each backup directory.
pub const MIRROR: &str = "mirror";
/// Passed to [`MIRROR`] in place of `MILLISECONDS` if changed files may be overwritten.
pub const OVERWRITE: &str = "overwrite";
/// Subcommand `changed DIR MILLISECONDS`: prints a line for each path that changed within the last `MILLISECONDS`.
pub const CHANGED: &str = "changed";
/// The maximum number of paths that [`CHANGED`] or [`MIRROR`] prints.
pub const MAX_PRINTED_PATHS: usize = 20;

/// Extracts the file that [`PRINT`] wrote from the multiplexed stream of Docker's `exec`. The file is a secret, so a
/// returned error never contains its content.
pub fn decode_printed_file(mut frames: &[u8]) -> Result<Vec<u8>, String> {
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    while let Some(([stream, _, _, _, length @ ..], rest)) = frames.split_first_chunk::<8>() {
        let Some((frame, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        else {
            break;
        };
        if *stream == 1 { &mut stdout } else { &mut stderr }.extend_from_slice(frame);
        frames = rest;
    }
    match stdout.split_first_chunk::<8>() {
        Some((length, content)) if u64::from_be_bytes(*length) == content.len() as u64 => {
            Ok(content.to_vec())
        }
        _ => Err(format!("it did not arrive whole {}", String::from_utf8_lossy(&stderr))
            .trim()
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_output_is_rejected() {
        let frame = |stream: u8, bytes: &[u8]| {
            [&[stream, 0, 0, 0, 0, 0, 0, u8::try_from(bytes.len()).unwrap()], bytes].concat()
        };
        let frames = [frame(1, &[0; 7]), frame(2, b"warning"), frame(1, b"\x03a\0b")].concat();
        assert_eq!(decode_printed_file(&frames).unwrap(), b"a\0b");
        assert!((0..frames.len()).all(|length| decode_printed_file(&frames[..length]).is_err()));
        assert_eq!(
            decode_printed_file(&frames[..31]).unwrap_err(),
            "it did not arrive whole warning"
        );
    }
}
