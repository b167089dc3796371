//! With the real rsync.

use std::process::Output;

use super::*;
use crate::transfer::rsync::PARTIAL;

/// What is in a folder, not the folder itself.
fn contents(folder: &Path) -> std::ffi::OsString {
    folder.join("").into_os_string()
}

#[test]
fn data_that_is_missing_is_not_sent_as_an_empty_folder() {
    let folder = tempfile::tempdir().expect("a folder");
    let copy = folder.path().join("1-1");
    // The folder of a copy with a size is there from its first mount on; the data is in the file beside it.
    fs::create_dir(&copy).expect("made");
    check(&copy, 0).expect("accepted");
    let refused = check(&copy, 1 << 20).expect_err("its file is missing").to_string();
    assert!(refused.contains("1-1.img"), "{refused}");
    fs::write(folder.path().join("1-1.img"), "").expect("written");
    check(&copy, 1 << 20).expect("accepted");
    check(&folder.path().join("1-2"), 0).expect_err("missing");
}

/// A database writes zeros over pages that were copied, and new ones into holes.
#[tokio::test]
async fn what_changed_between_the_copies_arrives_byte_by_byte() {
    let folder = tempfile::tempdir().expect("a folder");
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    fs::create_dir(&from).expect("made");
    let file = from.join("table");
    let mut bytes = vec![b'x'; 300_000];
    bytes[100_000..250_000].fill(0);
    fs::write(&file, &bytes).expect("written");
    let copy = async |way: &str| {
        let mut rsync = tokio::process::Command::new("rsync");
        rsync.args(ARGS).args([way, "--no-whole-file"]).arg(contents(&from)).arg(contents(&to));
        let output = rsync.output().await.expect("rsync starts");
        assert!(output.status.success(), "{output:?}");
    };
    copy(FIRST).await;
    for (at, byte) in
        [(0..1, 0), (8_000..70_000, 0), (200_000..200_009, b'y'), (299_000..300_000, 0)]
    {
        bytes[at].fill(byte);
    }
    fs::write(&file, &bytes).expect("written");
    // Of the same second and size, which rsync would take for the same.
    let later = SystemTime::now() + Duration::from_secs(5);
    fs::File::options()
        .write(true)
        .open(&file)
        .and_then(|file| file.set_modified(later))
        .expect("aged");
    copy(LAST).await;
    assert!(fs::read(to.join("table")).expect("there") == bytes);
}

/// A round into the folder `to`, which may break off when rsync has done its work.
fn copy_round(folder: &Path, way: &str, last: bool, ends: bool) {
    let (from, to) = (folder.join("from"), folder.join("to"));
    let doubtful_since = (!last).then(|| mtime::doubtful_since(SystemTime::now()));
    let round = Round { copy: to.clone(), folder: to.clone(), doubtful_since };
    image_files::make_empty(&to).and_then(|()| round.begin()).expect("begun");
    let mut rsync = std::process::Command::new("rsync");
    rsync.args(ARGS).args([way, "--no-whole-file"]).arg(contents(&from)).arg(contents(&to));
    judge(&rsync.output().expect("rsync starts"), last).expect("copied");
    if ends {
        round.end().expect("ended");
    }
}

#[test]
fn a_change_that_keeps_size_and_time_arrives_also_after_a_round_that_broke_off() {
    for ends in [true, false] {
        let folder = tempfile::tempdir().expect("a folder");
        let (file, copy) = (folder.path().join("from/table"), folder.path().join("to/table"));
        fs::create_dir(folder.path().join("from")).expect("made");
        fs::write(&file, "old").expect("written");
        let time = file.metadata().and_then(|file| file.modified()).expect("known");
        copy_round(folder.path(), FIRST, false, ends);
        fs::write(&file, "new").expect("written");
        fs::File::open(&file).and_then(|file| file.set_modified(time)).expect("aged");
        copy_round(folder.path(), LAST, true, true);
        assert_eq!(fs::read_to_string(&copy).expect("there"), "new");
        assert_eq!(copy.metadata().and_then(|file| file.modified()).ok(), Some(time));
        assert!(!mtime::mark(&folder.path().join("to")).exists());
    }
}

/// A program links a file to keep it, and then replaces the first name.
#[test]
fn names_of_one_file_that_part_between_rounds_keep_their_own_bytes() {
    use std::os::unix::fs::MetadataExt as _;
    let folder = tempfile::tempdir().expect("a folder");
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    fs::create_dir(&from).expect("made");
    fs::write(from.join("a"), "kept").expect("written");
    fs::File::open(from.join("a"))
        .and_then(|a| a.set_modified(SystemTime::UNIX_EPOCH))
        .expect("aged");
    for name in ["b", "c", "d"] {
        fs::hard_link(from.join("a"), from.join(name)).expect("linked");
    }
    copy_round(folder.path(), FIRST, false, true);
    fs::remove_file(from.join("d")).and_then(|()| fs::write(from.join("d"), "next")).expect("new");
    copy_round(folder.path(), LAST, true, true);
    let read = |name| fs::read_to_string(to.join(name)).expect("there");
    assert_eq!(["a", "b", "c", "d"].map(read), ["kept", "kept", "kept", "next"]);
    assert_eq!(to.join("a").metadata().expect("there").nlink(), 3);
}

#[test]
fn rounds_go_on_while_they_are_long_and_get_shorter() {
    let is_enough = |seconds: &[u64]| {
        is_enough(&seconds.iter().copied().map(Duration::from_secs).collect::<Vec<_>>())
    };
    assert!(is_enough(&[4]) && is_enough(&[60, 4]) && is_enough(&[60, 20, 20]));
    assert!(!is_enough(&[5]) && !is_enough(&[60, 30, 20, 10]));
    assert!(is_enough(&[60, 30, 20, 10, 9]));
}

#[test]
fn only_what_writers_cause_is_forgiven_and_never_in_the_last_round() {
    use std::os::unix::process::ExitStatusExt as _;
    let ended = |said: &str| Output {
        status: std::process::ExitStatus::from_raw(PARTIAL << 8),
        stdout: Vec::new(),
        stderr: format!("{said}\nrsync error: some files/attrs were not transferred").into(),
    };
    let shrunk = ended("rsync: [sender] read errors mapping \"/from/wal\": No data available (61)");
    judge(&shrunk, false).expect("accepted");
    judge(&shrunk, true).expect_err("nobody writes");
    for (call, is_forgiven) in [
        ("[sender] get_acl: sys_acl_get_file(./db-journal, ACL_TYPE_ACCESS)", true),
        ("[sender] get_xattr_names: llistxattr(\"/from/db-journal\",1024) failed", true),
        ("[sender] change_dir \"/from\" failed", false),
    ] {
        let vanished = ended(&format!("rsync: {call}: No such file or directory (2)"));
        assert_eq!(judge(&vanished, false).is_ok(), is_forgiven, "{call}");
        judge(&vanished, true).expect_err("nobody writes");
    }
    let broken = ended("rsync: [sender] read errors mapping \"/from/wal\": Input/output error (5)");
    judge(&broken, false).expect_err("the disk fails");
}
