//! Tests that a mirrored directory equals its source, regardless of its previous contents.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use crate::migration::mirror::{MirrorStats, mirror};
use crate::migration::protection::ChangeProtection;

/// Returns the content and the mirrored metadata of each entry under `root`.
fn snapshot_tree(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut entries, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        let content = if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            String::new()
        } else if metadata.is_symlink() {
            fs::read_link(&path).unwrap().display().to_string()
        } else {
            let mut xattr = [0; 8];
            let _ = rustix::fs::getxattr(&path, "user.note", &mut xattr[..]);
            format!("{} names, {xattr:?}, {:?}", metadata.nlink(), fs::read(&path).unwrap())
        };
        let summary = (
            metadata.mode(),
            metadata.uid(),
            metadata.gid(),
            metadata.mtime(),
            metadata.mtime_nsec(),
            content,
        );
        entries.insert(path.strip_prefix(root).unwrap().to_owned(), format!("{summary:?}"));
    }
    entries
}

#[test]
fn mirror_copies_all_changes_and_touches_nothing_else() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [from, to, outside] = ["from", "to", "outside"].map(|name| temp_dir.path().join(name));
    for dir in [&from, &to, &outside, &from.join("gone/deep"), &from.join("becomes-file")] {
        fs::create_dir_all(dir).unwrap();
    }
    fs::write(from.join("table"), vec![7; 300_000]).unwrap();
    for name in ["gone/deep/file", "becomes-folder", "shrinks", "twin"] {
        fs::write(from.join(name), "as before").unwrap();
    }
    fs::hard_link(from.join("twin"), from.join("parts")).unwrap();
    symlink(&outside, from.join("link-becomes-folder")).unwrap();
    symlink("one", from.join("link")).unwrap();
    mirror(&from, &to, ChangeProtection::default()).unwrap();
    assert_eq!(snapshot_tree(&to), snapshot_tree(&from));
    assert_eq!(mirror(&from, &to, ChangeProtection::default()).unwrap(), MirrorStats::default());

    let table = File::options().write(true).open(from.join("table")).unwrap();
    table.write_all_at(&[0; 10], 70_000).unwrap();
    table.set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::remove_dir_all(from.join("gone")).unwrap();
    fs::remove_dir(from.join("becomes-file")).unwrap();
    for name in ["becomes-folder", "link-becomes-folder", "link", "parts"] {
        fs::remove_file(from.join(name)).unwrap();
    }
    for dir in ["becomes-folder", "link-becomes-folder"] {
        fs::create_dir(from.join(dir)).unwrap();
    }
    for name in ["becomes-file", "link-becomes-folder/file", "parts", "shrinks"] {
        fs::write(from.join(name), "new").unwrap();
    }
    symlink("two", from.join("link")).unwrap();
    fs::hard_link(from.join("shrinks"), from.join("becomes-folder/same")).unwrap();
    // Ignore failures: `lchown` requires root, and not every file system supports extended attributes.
    let _ = lchown(from.join("twin"), Some(999), Some(998));
    let _ =
        rustix::fs::setxattr(from.join("twin"), "user.note", b"x", rustix::fs::XattrFlags::empty());
    fs::set_permissions(from.join("twin"), Permissions::from_mode(0o4750)).unwrap();
    fs::set_permissions(&from, Permissions::from_mode(0o700)).unwrap();

    let stats = mirror(&from, &to, ChangeProtection::default()).unwrap();
    assert_eq!(snapshot_tree(&to), snapshot_tree(&from));
    // One block of `table` and four small files were written.
    assert_eq!((stats.bytes, stats.removed), ((64 << 10) + 4 * 3, 1));
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);

    // Simulate a run that was killed in the middle of a file.
    File::options().write(true).open(to.join("table")).unwrap().write_all_at(&[1], 0).unwrap();
    mirror(&from, &to, ChangeProtection::default()).unwrap();
    assert_eq!(snapshot_tree(&to), snapshot_tree(&from));
}
