//! `clusterctl __import …`: what this program does in the containers of a move.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, SystemTime};

use cluster_client::Error;
use cluster_import::moving::changes::changed_within;
use cluster_import::moving::mirror::mirror;
use cluster_import::moving::progress::{failed, unix_ms};
use cluster_import::moving::protection::Protection;
use cluster_import::procedure::helper_protocol::{
    CHANGED, CHANGED_MAX, MIRROR, OVERWRITE, PRINT, WAIT, WORD,
};
use cluster_input::quote::one_line;

use crate::output::Printer;
use crate::text::bytes;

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
