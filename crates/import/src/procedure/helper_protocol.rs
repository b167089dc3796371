//! The arguments and the output of `clusterctl __import`, which runs in the helper containers of a move.

pub const WORD: &str = "__import";
/// Keeps a container running.
pub const WAIT: &str = "wait";
/// `FILE`: prints its length in eight bytes, then its content.
pub const PRINT: &str = "print";
/// `FROM TO MILLISECONDS [EXCLUDED…]`: makes `TO` equal to `FROM`, except for the excluded files, whose paths are
/// relative. It saves files that changed within the last `MILLISECONDS`. It prints a summary, and then a line for each
/// folder with saved files.
pub const MIRROR: &str = "mirror";
/// Replaces the milliseconds of [`MIRROR`] if changed files may be overwritten.
pub const OVERWRITE: &str = "overwrite";
/// `FOLDER MILLISECONDS`: prints a line for each path that changed within the last so many milliseconds.
pub const CHANGED: &str = "changed";
/// The maximum number of paths that [`CHANGED`] or [`MIRROR`] prints.
pub const CHANGED_MAX: usize = 20;

/// The file that [`PRINT`] printed, from the frames of Docker's `exec`. The complaint has nothing of its content.
pub fn printed(mut frames: &[u8]) -> Result<Vec<u8>, String> {
    let (mut output, mut errors) = (Vec::new(), Vec::new());
    while let Some(([stream, _, _, _, length @ ..], rest)) = frames.split_first_chunk::<8>() {
        let Some((frame, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
        else {
            break;
        };
        if *stream == 1 { &mut output } else { &mut errors }.extend_from_slice(frame);
        frames = rest;
    }
    match output.split_first_chunk::<8>() {
        Some((length, content)) if u64::from_be_bytes(*length) == content.len() as u64 => {
            Ok(content.to_vec())
        }
        _ => Err(format!("it did not arrive whole {}", String::from_utf8_lossy(&errors))
            .trim()
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_file_counts() {
        let frame = |stream: u8, bytes: &[u8]| {
            [&[stream, 0, 0, 0, 0, 0, 0, u8::try_from(bytes.len()).unwrap()], bytes].concat()
        };
        let whole = [frame(1, &[0; 7]), frame(2, b"warning"), frame(1, b"\x03a\0b")].concat();
        assert_eq!(printed(&whole).unwrap(), b"a\0b");
        assert!((0..whole.len()).all(|length| printed(&whole[..length]).is_err()));
        assert_eq!(printed(&whole[..31]).unwrap_err(), "it did not arrive whole warning");
    }
}
