//! The options and exit codes of rsync, and copies between local directories. A transfer consists of *rounds*, each of
//! which is one run of rsync.

use std::io;
use std::path::Path;
use std::process::{Output, Stdio};

use super::mtime::RsyncRound;
use super::sandbox::{DESTINATION_DIR, SOURCE_DIR, SandboxMounts, rsync_command};
use crate::dirs::VolumeDirs;
use crate::error::TransferError;
use crate::storage::image_files;
use crate::unwind::blocking;

/// Options that preserve all attributes of files, and delete extraneous files.
pub const ARCHIVE_ARGS: [&str; 6] =
    ["--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--delete"];
/// The first round keeps files sparse, so that they use no more space than at the source.
pub const FIRST_ROUND_ARG: &str = "--sparse";
/// Later rounds update files in place, because databases change a few pages of large files. Never combine this with
/// `--sparse`: rsync then leaves old bytes where zeros were written.
pub const LATER_ROUND_ARG: &str = "--inplace";
/// Exit code for files that vanished during the transfer.
const EXIT_VANISHED: i32 = 24;
/// Exit code for files that were not transferred. The sending rsync prints the reasons.
pub const EXIT_PARTIAL: i32 = 23;

/// Runs one round into another directory on this node.
pub async fn copy_locally(
    dirs: &VolumeDirs,
    from: &Path,
    round: RsyncRound,
    extra_args: &[&str],
) -> Result<(), TransferError> {
    begin_round(&round).await?;
    let mounts = SandboxMounts { from: Some(from), to: Some(&round.data_dir), socket: None };
    let mut rsync = rsync_command(dirs, &mounts).map_err(TransferError::from_spawn)?;
    // For local copies rsync writes whole files by default, which fills their holes.
    rsync.args(ARCHIVE_ARGS).args(extra_args).args([
        "--no-whole-file",
        SOURCE_DIR,
        DESTINATION_DIR,
    ]);
    let output = rsync.stdin(Stdio::null()).output().await;
    check_exit(&output.map_err(TransferError::from_spawn)?, round.unreliable_since.is_none())?;
    Ok(end_round(&round).await?)
}

/// Copies a complete directory that no task is writing.
pub async fn copy_files(dirs: &VolumeDirs, from: &Path, to: &Path) -> Result<(), TransferError> {
    let round =
        RsyncRound { copy_dir: to.to_owned(), data_dir: to.to_owned(), unreliable_since: None };
    copy_locally(dirs, from, round, &[FIRST_ROUND_ARG]).await
}

/// Creates the destination directory if it is missing, and starts the round.
pub async fn begin_round(round: &RsyncRound) -> io::Result<()> {
    let round = round.clone();
    blocking(move || image_files::ensure_data_dir(&round.data_dir).and_then(|()| round.begin()))
        .await
}

pub async fn end_round(round: &RsyncRound) -> io::Result<()> {
    let round = round.clone();
    blocking(move || round.end()).await
}

/// Checks rsync's exit status. Errors that a writing task caused are tolerated, except in the last round.
pub fn check_exit(output: &Output, is_last_round: bool) -> Result<(), TransferError> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let mut errors = stderr.lines().filter(|line| line.starts_with("rsync: "));
    let is_tolerable = match output.status.code() {
        Some(EXIT_VANISHED) => true,
        Some(EXIT_PARTIAL) => errors.all(is_caused_by_writer),
        _ => false,
    };
    if output.status.success() || is_tolerable && !is_last_round {
        return Ok(());
    }
    let first_line = stderr.lines().find(|line| !line.trim().is_empty());
    let message =
        first_line.map_or_else(|| format!("rsync ended with {}", output.status), str::to_owned);
    Err(TransferError::RsyncFailed(message))
}

/// Returns whether an error line is about a file that shrank, or that vanished before its ACL or extended attributes
/// were read. rsync has the same exit code for these as for a failing disk.
fn is_caused_by_writer(line: &str) -> bool {
    let call = line.trim_start_matches("rsync: ").trim_start_matches("[sender] ");
    let reads_attributes = call.starts_with("get_acl: ") || call.starts_with("get_xattr_");
    line.ends_with("No data available (61)")
        || reads_attributes && line.ends_with("No such file or directory (2)")
}
