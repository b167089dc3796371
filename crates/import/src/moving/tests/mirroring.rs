//! A folder that is mirrored equals its source, whatever it was before.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use crate::moving::mirror::{Written, mirror};
use crate::moving::protection::Protection;

/// All that counts of each file.
fn picture(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut all, mut open) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = open.pop() {
        let it = fs::symlink_metadata(&path).unwrap();
        let content = if it.is_dir() {
            open.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            String::new()
        } else if it.is_symlink() {
            fs::read_link(&path).unwrap().display().to_string()
        } else {
            let mut note = [0; 8];
            let _ = rustix::fs::getxattr(&path, "user.note", &mut note[..]);
            format!("{} names, {note:?}, {:?}", it.nlink(), fs::read(&path).unwrap())
        };
        let about = (it.mode(), it.uid(), it.gid(), it.mtime(), it.mtime_nsec(), content);
        all.insert(path.strip_prefix(root).unwrap().to_owned(), format!("{about:?}"));
    }
    all
}

#[test]
fn changes_of_every_kind_are_copied_and_nothing_else_is_touched() {
    let all = tempfile::tempdir().unwrap();
    let [from, to, outside] = ["from", "to", "outside"].map(|name| all.path().join(name));
    for folder in [&from, &to, &outside, &from.join("gone/deep"), &from.join("becomes-file")] {
        fs::create_dir_all(folder).unwrap();
    }
    fs::write(from.join("table"), vec![7; 300_000]).unwrap();
    for name in ["gone/deep/file", "becomes-folder", "shrinks", "twin"] {
        fs::write(from.join(name), "as before").unwrap();
    }
    fs::hard_link(from.join("twin"), from.join("parts")).unwrap();
    symlink(&outside, from.join("link-becomes-folder")).unwrap();
    symlink("one", from.join("link")).unwrap();
    mirror(&from, &to, Protection::default()).unwrap();
    assert_eq!(picture(&to), picture(&from));
    assert_eq!(mirror(&from, &to, Protection::default()).unwrap(), Written::default());

    let table = File::options().write(true).open(from.join("table")).unwrap();
    table.write_all_at(&[0; 10], 70_000).unwrap();
    table.set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::remove_dir_all(from.join("gone")).unwrap();
    fs::remove_dir(from.join("becomes-file")).unwrap();
    for name in ["becomes-folder", "link-becomes-folder", "link", "parts"] {
        fs::remove_file(from.join(name)).unwrap();
    }
    for folder in ["becomes-folder", "link-becomes-folder"] {
        fs::create_dir(from.join(folder)).unwrap();
    }
    for name in ["becomes-file", "link-becomes-folder/file", "parts", "shrinks"] {
        fs::write(from.join(name), "new").unwrap();
    }
    symlink("two", from.join("link")).unwrap();
    fs::hard_link(from.join("shrinks"), from.join("becomes-folder/same")).unwrap();
    // Only root can, and not every file system.
    let _ = lchown(from.join("twin"), Some(999), Some(998));
    let _ =
        rustix::fs::setxattr(from.join("twin"), "user.note", b"x", rustix::fs::XattrFlags::empty());
    fs::set_permissions(from.join("twin"), Permissions::from_mode(0o4750)).unwrap();
    fs::set_permissions(&from, Permissions::from_mode(0o700)).unwrap();

    let written = mirror(&from, &to, Protection::default()).unwrap();
    assert_eq!(picture(&to), picture(&from));
    // One block of the table, and four small files.
    assert_eq!((written.bytes, written.removed), ((64 << 10) + 4 * 3, 1));
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);

    // As a run leaves it that is killed in the middle of a file.
    File::options().write(true).open(to.join("table")).unwrap().write_all_at(&[1], 0).unwrap();
    mirror(&from, &to, Protection::default()).unwrap();
    assert_eq!(picture(&to), picture(&from));
}
