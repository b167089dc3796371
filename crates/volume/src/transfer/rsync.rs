//! The options and exit codes of rsync, and copies between local directories.

use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use super::mtime::Round;
use super::sandbox::{FROM, Given, TO, rsync};
use crate::dirs::VolumeDirs;
use crate::error::TransferError;
use crate::storage::image_files;
use crate::unwind::blocking;

/// Everything of a file.
pub const ARGS: [&str; 6] =
    ["--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete"];
/// Of the first copy: files take no more room than they did.
pub const FIRST: &str = "--sparse";
/// After that each file stays where it is: databases change a few pages of large ones. Never together with the other:
/// rsync then leaves old bytes where zeros were written.
pub const LAST: &str = "--inplace";
/// Files went away while they were copied.
const VANISHED: i32 = 24;
/// Some files were not copied, and the sending rsync says why.
pub const PARTIAL: i32 = 23;

/// Into another folder of this node.
pub async fn keep_here(
    data: &VolumeDirs,
    from: &Path,
    round: Round,
    how: &[&str],
) -> Result<(), TransferError> {
    begin(&round).await?;
    let given = Given { from: Some(from), to: Some(&round.folder), socket: None };
    let mut rsync = rsync(data, &given).map_err(TransferError::from_spawn)?;
    // Within a machine it would write whole files, which fills their holes.
    rsync.args(ARGS).args(how).args(["--no-whole-file", FROM, TO]);
    let output = rsync.stdin(Stdio::null()).output().await;
    judge(&output.map_err(TransferError::from_spawn)?, round.doubtful_since.is_none())?;
    Ok(end(&round).await?)
}

/// All of a folder that nobody writes.
pub async fn copy_files(data: &VolumeDirs, from: &Path, to: &Path) -> Result<(), TransferError> {
    let round = Round { copy: to.to_owned(), folder: to.to_owned(), doubtful_since: None };
    keep_here(data, from, round, &[FIRST]).await
}

/// The folder is there afterwards.
pub async fn begin(round: &Round) -> io::Result<()> {
    let round = round.clone();
    blocking(move || image_files::make_empty(&round.folder).and_then(|()| round.begin())).await
}

pub async fn end(round: &Round) -> io::Result<()> {
    let round = round.clone();
    blocking(move || round.end()).await
}

pub fn judge(output: &Output, last: bool) -> Result<(), TransferError> {
    let said = String::from_utf8_lossy(&output.stderr);
    let mut troubles = said.lines().filter(|line| line.starts_with("rsync: "));
    let is_by_writers = match output.status.code() {
        Some(VANISHED) => true,
        Some(PARTIAL) => troubles.all(is_caused_by_writer),
        _ => false,
    };
    if output.status.success() || is_by_writers && !last {
        return Ok(());
    }
    let first = said.lines().find(|line| !line.trim().is_empty());
    let message =
        first.map_or_else(|| format!("rsync ended with {}", output.status), str::to_owned);
    Err(TransferError::RsyncFailed(message))
}

/// Whether an error line is about a file that shrank, or that vanished before its ACL or extended attributes were read.
/// rsync has the same exit code for these as for a failing disk.
fn is_caused_by_writer(line: &str) -> bool {
    let call = line.trim_start_matches("rsync: ").trim_start_matches("[sender] ");
    let reads_attributes = call.starts_with("get_acl: ") || call.starts_with("get_xattr_");
    line.ends_with("No data available (61)")
        || reads_attributes && line.ends_with("No such file or directory (2)")
}
