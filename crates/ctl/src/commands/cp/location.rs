//! Parses the source and destination of a copy, and derives the destination's name by the rules of `docker cp`.

use std::path::{Component, Path};
use std::str::FromStr;

use cluster_copy::PathKind;

/// The source or destination of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyLocation {
    Task {
        task: String,
        path: String,
    },
    Local(String),
    /// `-`: a tar archive on standard input or output.
    Stdio,
}

impl FromStr for CopyLocation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "-" {
            return Ok(Self::Stdio);
        }
        let is_path = text.starts_with(['/', '.']);
        match text.split_once(':').filter(|_| !is_path) {
            Some(("", _)) => Err("no task stands before the colon".to_owned()),
            Some((_, "")) => Err("no path stands after the colon".to_owned()),
            Some((task, path)) => Ok(Self::Task { task: task.to_owned(), path: path.to_owned() }),
            None if text.is_empty() => Err("a path is missing".to_owned()),
            None => Ok(Self::Local(text.to_owned())),
        }
    }
}

/// The directory in which an archive is unpacked, and the name of the copied file or directory in that archive.
#[derive(Debug, PartialEq, Eq)]
pub struct UnpackTarget {
    pub dir: String,
    pub name: String,
}

/// Determines where the archive is unpacked. If `to` is an existing directory, the source is copied into it under the
/// source's name. Otherwise the source is copied into the parent of `to`, under the name of `to`.
pub fn unpack_target(from: &str, to: &str, dest_kind: PathKind) -> UnpackTarget {
    if dest_kind == PathKind::Directory {
        return UnpackTarget { dir: to.to_owned(), name: base_name(from) };
    }
    let path = Path::new(to);
    let parent = path.parent().map(|parent| parent.to_string_lossy().into_owned());
    let dir = parent.filter(|parent| !parent.is_empty()).unwrap_or_else(|| ".".to_owned());
    UnpackTarget { dir, name: base_name(to) }
}

/// Returns the last component of `path`, or `.` if the path refers to a directory's content.
pub fn base_name(path: &str) -> String {
    let mut names = Vec::new();
    for component in Path::new(path).components().filter(|_| !is_dir_content(path)) {
        match component {
            Component::Normal(name) => names.push(name),
            Component::ParentDir => drop(names.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    names.last().map_or_else(|| ".".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// Returns whether `path` refers to a directory's content instead of the directory itself.
pub fn is_dir_content(path: &str) -> bool {
    path.ends_with("/.") || path == "."
}

/// Returns whether `path` can only refer to a directory.
pub fn requires_dir(path: &str) -> bool {
    path.ends_with('/') || is_dir_content(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colon_selects_a_task_except_in_explicit_paths() {
        let task =
            |task: &str, path: &str| CopyLocation::Task { task: task.into(), path: path.into() };
        for (text, location) in [
            ("web.1:/srv", task("web.1", "/srv")),
            ("web:a:b", task("web", "a:b")),
            ("./a:b", CopyLocation::Local("./a:b".into())),
            ("/a:b", CopyLocation::Local("/a:b".into())),
            ("file", CopyLocation::Local("file".into())),
            ("-", CopyLocation::Stdio),
        ] {
            assert_eq!(text.parse(), Ok(location), "{text}");
        }
        for bad in [":/srv", "web:", ""] {
            assert!(bad.parse::<CopyLocation>().is_err(), "{bad}");
        }
    }

    #[test]
    fn destination_names_match_docker_cp() {
        for (from, to, dest_kind, dir, name) in [
            ("/etc/hosts", "/tmp", PathKind::Directory, "/tmp", "hosts"),
            ("/etc/hosts", "/tmp/h", PathKind::Missing, "/tmp", "h"),
            ("/etc/hosts", "h", PathKind::File, ".", "h"),
            ("/etc/", "/tmp", PathKind::Directory, "/tmp", "etc"),
            ("/etc/.", "/tmp", PathKind::Directory, "/tmp", "."),
            ("/etc", "/tmp/new/", PathKind::Missing, "/tmp", "new"),
            ("/", "/tmp", PathKind::Directory, "/tmp", "."),
            ("/etc/nginx/..", "/tmp", PathKind::Directory, "/tmp", "etc"),
        ] {
            let expected = UnpackTarget { dir: dir.into(), name: name.into() };
            assert_eq!(unpack_target(from, to, dest_kind), expected, "{from} to {to}");
        }
    }
}
