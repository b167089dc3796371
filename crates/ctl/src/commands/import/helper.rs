//! `clusterctl __import …`: what this program does in the containers of a move.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_client::Error;
use cluster_import::moving::changes::changed_within;
use cluster_import::moving::mirror::mirror;
use cluster_import::moving::progress::{failed, unix_ms};
use cluster_import::moving::protection::Protection;
use cluster_input::quote::one_line;

use crate::output::Printer;
use crate::text::bytes;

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
/// If the move is killed, its secrets leave this container's memory after so long.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// The exit code, if the program was started for this.
pub fn hidden_main() -> Option<i32> {
    let mut args = std::env::args_os().skip(1);
    args.next().filter(|first| first == WORD)?;
    let args: Vec<String> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();
    let mut printer = Printer::for_process();
    let done = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [WAIT] => {
            std::thread::sleep(WAIT_MAX);
            Ok(())
        }
        [PRINT, file] => print(Path::new(file)).map_err(failed("printing", Path::new(file))),
        [MIRROR, from, to, age_ms, excluded @ ..] => {
            copy_back(Path::new(from), Path::new(to), age_ms, excluded, &mut printer)
        }
        [CHANGED, folder, age_ms] => print_changed(Path::new(folder), age_ms, &mut printer),
        _ => Err(Error::usage("only `clusterctl import docker` runs this")),
    };
    Some(done.map_or_else(
        |error| {
            printer.error(&error);
            error.exit.code()
        },
        |()| 0,
    ))
}

fn copy_back(
    from: &Path,
    to: &Path,
    age_ms: &str,
    excluded: &[&str],
    printer: &mut Printer,
) -> Result<(), Error> {
    let age_ms = (age_ms != OVERWRITE).then(|| age_ms.parse::<u64>()).transpose();
    let age_ms = age_ms.map_err(|error| Error::caused(&error))?;
    let since_ms = age_ms.map(|age_ms| unix_ms(SystemTime::now()).saturating_sub(age_ms));
    let excluded = excluded.iter().map(|file| to.join(file)).collect();
    let done = mirror(from, to, Protection::new(since_ms, excluded))?;
    let (size, files, removed) = (bytes(done.bytes), done.files, done.removed);
    printer.data(&format!("{size} written in {files} files, {removed} removed"))?;
    for folder in done.saved_folders.iter().take(CHANGED_MAX) {
        let relative = folder.strip_prefix(to).unwrap_or(folder);
        printer.data(&one_line(&relative.display().to_string()))?;
    }
    Ok(())
}

fn print_changed(folder: &Path, age_ms: &str, printer: &mut Printer) -> Result<(), Error> {
    let age_ms = age_ms.parse::<u64>().map_err(|error| Error::caused(&error))?;
    for path in changed_within(folder, age_ms, CHANGED_MAX)? {
        printer.data(&one_line(&path.display().to_string()))?;
    }
    Ok(())
}

fn print(file: &Path) -> io::Result<()> {
    let content = std::fs::read(file)?;
    let mut out = io::stdout().lock();
    out.write_all(&(content.len() as u64).to_be_bytes())?;
    out.write_all(&content)?;
    out.flush()
}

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
