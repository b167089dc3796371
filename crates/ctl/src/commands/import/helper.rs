//! `clusterctl __import …`: the hidden commands that run in the helper containers of `import docker`.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_client::Error;
use cluster_import::migration::changes::changed_within;
use cluster_import::migration::mirror::mirror;
use cluster_import::migration::progress::{io_error, unix_ms};
use cluster_import::migration::protection::ChangeProtection;
use cluster_import::procedure::helper_protocol::{
    CHANGED, HELPER_COMMAND, MAX_PRINTED_PATHS, MIRROR, OVERWRITE, PRINT, WAIT,
};
use cluster_input::quote::one_line;

use crate::output::Printer;
use crate::text::format_bytes;

/// Maximum lifetime of a waiting helper container, so that the secrets mounted in it do not stay in memory if the
/// import is killed.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// Runs the helper command and returns its exit code, or returns `None` if the process was not started as a helper.
pub fn run_if_helper() -> Option<i32> {
    let mut args = std::env::args_os().skip(1);
    args.next().filter(|first| first == HELPER_COMMAND)?;
    let args: Vec<String> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();
    let mut printer = Printer::for_process();
    let result = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [WAIT] => {
            std::thread::sleep(MAX_WAIT);
            Ok(())
        }
        [PRINT, file] => print_file(Path::new(file)).map_err(io_error("printing", Path::new(file))),
        [MIRROR, from, to, age_ms, excluded @ ..] => {
            copy_back(Path::new(from), Path::new(to), age_ms, excluded, &mut printer)
        }
        [CHANGED, dir, age_ms] => print_changed(Path::new(dir), age_ms, &mut printer),
        _ => Err(Error::usage("only `clusterctl import docker` runs this")),
    };
    Some(result.map_or_else(
        |error| {
            printer.error(&error);
            error.exit.code()
        },
        |()| 0,
    ))
}

/// Mirrors `from` into `to`. Files in `to` that changed during the last `age_ms` milliseconds are backed up first,
/// unless that argument is the keyword `OVERWRITE` instead of a number.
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
    let summary = mirror(from, to, ChangeProtection::new(since_ms, excluded))?;
    let (size, files, removed) = (format_bytes(summary.bytes), summary.files, summary.removed);
    printer.print_line(&format!("{size} written in {files} files, {removed} removed"))?;
    for dir in summary.backup_dirs.iter().take(MAX_PRINTED_PATHS) {
        let relative = dir.strip_prefix(to).unwrap_or(dir);
        printer.print_line(&one_line(&relative.display().to_string()))?;
    }
    Ok(())
}

fn print_changed(dir: &Path, age_ms: &str, printer: &mut Printer) -> Result<(), Error> {
    let age_ms = age_ms.parse::<u64>().map_err(|error| Error::caused(&error))?;
    for path in changed_within(dir, age_ms, MAX_PRINTED_PATHS)? {
        printer.print_line(&one_line(&path.display().to_string()))?;
    }
    Ok(())
}

/// Writes the file's length as eight big-endian bytes to stdout, followed by its content.
fn print_file(file: &Path) -> io::Result<()> {
    let content = std::fs::read(file)?;
    let mut out = io::stdout().lock();
    out.write_all(&(content.len() as u64).to_be_bytes())?;
    out.write_all(&content)?;
    out.flush()
}
