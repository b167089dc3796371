//! Finds mount points in the kernel's mount table.

use std::fs;
use std::path::{Path, PathBuf};

use crate::options::resolve_links;

/// The characters that the kernel escapes in a path. The backslash comes last, so that it cannot begin another escape.
const ESCAPES: [(&str, &str); 4] =
    [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];

/// Returns the mount points at or below `dir`, outermost first.
pub(crate) fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    // The table has only canonical paths.
    let dir = resolve_links(dir);
    let text = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mount_points = text.lines().filter_map(|line| line.split(' ').nth(4)).map(unescape);
    mount_points.filter(|mount_point| mount_point.starts_with(&dir)).collect()
}

pub(crate) fn is_mount_point(path: &Path) -> bool {
    mounts_below(path).contains(&resolve_links(path))
}

fn unescape(field: &str) -> PathBuf {
    ESCAPES
        .iter()
        .fold(field.to_owned(), |path, (escape, character)| path.replace(escape, character))
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_escape_is_decoded_once() {
        assert_eq!(unescape(r"/a\040b\011c\012d\134040"), Path::new("/a b\tc\nd\\040"));
    }
}
