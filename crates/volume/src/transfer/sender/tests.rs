//! Tests that run the real rsync.

use std::process::Output;

use super::*;
use crate::transfer::rsync::EXIT_PARTIAL;

/// Appends a trailing slash, so that rsync copies the directory's contents and not the directory itself.
fn with_trailing_slash(dir: &Path) -> std::ffi::OsString {
    dir.join("").into_os_string()
}

#[test]
fn missing_data_is_not_sent_as_empty_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let copy = dir.path().join("1-1");
    // The mount point of an image exists from its first mount on, but the data is in the image file next to it.
    fs::create_dir(&copy).expect("created");
    check_data_exists(&copy, 0).expect("accepted");
    let error = check_data_exists(&copy, 1 << 20).expect_err("its file is missing").to_string();
    assert!(error.contains("1-1.img"), "{error}");
    fs::write(dir.path().join("1-1.img"), "").expect("written");
    check_data_exists(&copy, 1 << 20).expect("accepted");
    check_data_exists(&dir.path().join("1-2"), 0).expect_err("missing");
}

/// Simulates a database that overwrites copied pages with zeros, and writes new pages into holes.
#[tokio::test]
async fn changes_between_rounds_arrive_byte_for_byte() {
    let dir = tempfile::tempdir().expect("a directory");
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    fs::create_dir(&from).expect("created");
    let file = from.join("table");
    let mut bytes = vec![b'x'; 300_000];
    bytes[100_000..250_000].fill(0);
    fs::write(&file, &bytes).expect("written");
    let copy = async |mode_arg: &str| {
        let mut rsync = tokio::process::Command::new("rsync");
        rsync
            .args(ARCHIVE_ARGS)
            .args([mode_arg, "--no-whole-file"])
            .arg(with_trailing_slash(&from))
            .arg(with_trailing_slash(&to));
        let output = rsync.output().await.expect("rsync starts");
        assert!(output.status.success(), "{output:?}");
    };
    copy(FIRST_ROUND_ARG).await;
    for (range, byte) in
        [(0..1, 0), (8_000..70_000, 0), (200_000..200_009, b'y'), (299_000..300_000, 0)]
    {
        bytes[range].fill(byte);
    }
    fs::write(&file, &bytes).expect("written");
    // With the same size and the same mtime in seconds, rsync would skip the file.
    let later = SystemTime::now() + Duration::from_secs(5);
    fs::File::options()
        .write(true)
        .open(&file)
        .and_then(|file| file.set_modified(later))
        .expect("mtime is set");
    copy(LATER_ROUND_ARG).await;
    assert!(fs::read(to.join("table")).expect("exists") == bytes);
}

/// Runs a round into the directory `to`. Unless `completes` is set, the round is interrupted after rsync has exited.
fn copy_round(dir: &Path, mode_arg: &str, is_last: bool, completes: bool) {
    let (from, to) = (dir.join("from"), dir.join("to"));
    let unreliable_since = (!is_last).then(|| mtime::unreliable_since(SystemTime::now()));
    let round = RsyncRound { copy_dir: to.clone(), data_dir: to.clone(), unreliable_since };
    image_files::ensure_data_dir(&to).and_then(|()| round.begin()).expect("started");
    let mut rsync = std::process::Command::new("rsync");
    rsync
        .args(ARCHIVE_ARGS)
        .args([mode_arg, "--no-whole-file"])
        .arg(with_trailing_slash(&from))
        .arg(with_trailing_slash(&to));
    check_exit(&rsync.output().expect("rsync starts"), is_last).expect("copied");
    if completes {
        round.end().expect("ended");
    }
}

#[test]
fn change_with_same_size_and_mtime_survives_interrupted_round() {
    for completes in [true, false] {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, copy) = (dir.path().join("from/table"), dir.path().join("to/table"));
        fs::create_dir(dir.path().join("from")).expect("created");
        fs::write(&file, "old").expect("written");
        let mtime_before = file.metadata().and_then(|file| file.modified()).expect("succeeds");
        copy_round(dir.path(), FIRST_ROUND_ARG, false, completes);
        fs::write(&file, "new").expect("written");
        fs::File::open(&file)
            .and_then(|file| file.set_modified(mtime_before))
            .expect("mtime is set");
        copy_round(dir.path(), LATER_ROUND_ARG, true, true);
        assert_eq!(fs::read_to_string(&copy).expect("exists"), "new");
        assert_eq!(copy.metadata().and_then(|file| file.modified()).ok(), Some(mtime_before));
        assert!(!mtime::marker_path(&dir.path().join("to")).exists());
    }
}

/// Simulates an application that hard-links a file to keep it, and then replaces one of the links.
#[test]
fn hard_links_split_between_rounds_keep_their_own_content() {
    use std::os::unix::fs::MetadataExt as _;
    let dir = tempfile::tempdir().expect("a directory");
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    fs::create_dir(&from).expect("created");
    fs::write(from.join("a"), "kept").expect("written");
    fs::File::open(from.join("a"))
        .and_then(|a| a.set_modified(SystemTime::UNIX_EPOCH))
        .expect("mtime is set");
    for name in ["b", "c", "d"] {
        fs::hard_link(from.join("a"), from.join(name)).expect("linked");
    }
    copy_round(dir.path(), FIRST_ROUND_ARG, false, true);
    fs::remove_file(from.join("d")).and_then(|()| fs::write(from.join("d"), "next")).expect("new");
    copy_round(dir.path(), LATER_ROUND_ARG, true, true);
    let read = |name| fs::read_to_string(to.join(name)).expect("exists");
    assert_eq!(["a", "b", "c", "d"].map(read), ["kept", "kept", "kept", "next"]);
    assert_eq!(to.join("a").metadata().expect("exists").nlink(), 3);
}

#[test]
fn rounds_continue_while_long_and_shrinking() {
    let has_converged = |seconds: &[u64]| {
        has_converged(&seconds.iter().copied().map(Duration::from_secs).collect::<Vec<_>>())
    };
    assert!(has_converged(&[4]) && has_converged(&[60, 4]) && has_converged(&[60, 20, 20]));
    assert!(!has_converged(&[5]) && !has_converged(&[60, 30, 20, 10]));
    assert!(has_converged(&[60, 30, 20, 10, 9]));
}

#[test]
fn writer_errors_are_tolerated_except_in_last_round() {
    use std::os::unix::process::ExitStatusExt as _;
    let partial_exit = |stderr: &str| Output {
        status: std::process::ExitStatus::from_raw(EXIT_PARTIAL << 8),
        stdout: Vec::new(),
        stderr: format!("{stderr}\nrsync error: some files/attrs were not transferred").into(),
    };
    let shrunk =
        partial_exit("rsync: [sender] read errors mapping \"/from/wal\": No data available (61)");
    check_exit(&shrunk, false).expect("accepted");
    check_exit(&shrunk, true).expect_err("no task writes during the last round");
    for (call, is_tolerated) in [
        ("[sender] get_acl: sys_acl_get_file(./db-journal, ACL_TYPE_ACCESS)", true),
        ("[sender] get_xattr_names: llistxattr(\"/from/db-journal\",1024) failed", true),
        ("[sender] change_dir \"/from\" failed", false),
    ] {
        let vanished = partial_exit(&format!("rsync: {call}: No such file or directory (2)"));
        assert_eq!(check_exit(&vanished, false).is_ok(), is_tolerated, "{call}");
        check_exit(&vanished, true).expect_err("no task writes during the last round");
    }
    let broken =
        partial_exit("rsync: [sender] read errors mapping \"/from/wal\": Input/output error (5)");
    check_exit(&broken, false).expect_err("the disk fails");
}
