//! Where files come from and go to, and what they are called there: the rules of `docker cp`.

use std::path::{Component, Path};
use std::str::FromStr;

use cluster_copy::Kind;

/// One end of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyPlace {
    Task {
        task: String,
        path: String,
    },
    Here(String),
    /// `-`: an archive in a pipe.
    Pipe,
}

impl FromStr for CopyPlace {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "-" {
            return Ok(Self::Pipe);
        }
        let is_path = text.starts_with(['/', '.']);
        match text.split_once(':').filter(|_| !is_path) {
            Some(("", _)) => Err("no task stands before the colon".to_owned()),
            Some((_, "")) => Err("no path stands after the colon".to_owned()),
            Some((task, path)) => Ok(Self::Task { task: task.to_owned(), path: path.to_owned() }),
            None if text.is_empty() => Err("a path is missing".to_owned()),
            None => Ok(Self::Here(text.to_owned())),
        }
    }
}

/// Where an archive is unpacked, and under which name it has what was copied.
#[derive(Debug, PartialEq, Eq)]
pub struct Target {
    pub folder: String,
    pub name: String,
}

/// Into a folder that is there, under the old name; else beside where `to` will be.
pub fn target(from: &str, to: &str, found: Kind) -> Target {
    if found == Kind::Folder {
        return Target { folder: to.to_owned(), name: named(from) };
    }
    let path = Path::new(to);
    let parent = path.parent().map(|parent| parent.to_string_lossy().into_owned());
    let folder = parent.filter(|parent| !parent.is_empty()).unwrap_or_else(|| ".".to_owned());
    Target { folder, name: named(to) }
}

/// The last part of a path; `.` for the content of a folder.
pub fn named(path: &str) -> String {
    let mut names = Vec::new();
    for part in Path::new(path).components().filter(|_| !names_content(path)) {
        match part {
            Component::Normal(name) => names.push(name),
            Component::ParentDir => drop(names.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    names.last().map_or_else(|| ".".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// Whether a path means what is in a folder, and not the folder.
pub fn names_content(path: &str) -> bool {
    path.ends_with("/.") || path == "."
}

/// Whether a path can only be that of a folder.
pub fn names_folder(path: &str) -> bool {
    path.ends_with('/') || names_content(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_tells_a_task_unless_it_is_a_path() {
        let task =
            |task: &str, path: &str| CopyPlace::Task { task: task.into(), path: path.into() };
        for (text, place) in [
            ("web.1:/srv", task("web.1", "/srv")),
            ("web:a:b", task("web", "a:b")),
            ("./a:b", CopyPlace::Here("./a:b".into())),
            ("/a:b", CopyPlace::Here("/a:b".into())),
            ("file", CopyPlace::Here("file".into())),
            ("-", CopyPlace::Pipe),
        ] {
            assert_eq!(text.parse(), Ok(place), "{text}");
        }
        for bad in [":/srv", "web:", ""] {
            assert!(bad.parse::<CopyPlace>().is_err(), "{bad}");
        }
    }

    #[test]
    fn names_are_those_of_docker_cp() {
        for (from, to, found, folder, name) in [
            ("/etc/hosts", "/tmp", Kind::Folder, "/tmp", "hosts"),
            ("/etc/hosts", "/tmp/h", Kind::Nothing, "/tmp", "h"),
            ("/etc/hosts", "h", Kind::File, ".", "h"),
            ("/etc/", "/tmp", Kind::Folder, "/tmp", "etc"),
            ("/etc/.", "/tmp", Kind::Folder, "/tmp", "."),
            ("/etc", "/tmp/new/", Kind::Nothing, "/tmp", "new"),
            ("/", "/tmp", Kind::Folder, "/tmp", "."),
            ("/etc/nginx/..", "/tmp", Kind::Folder, "/tmp", "etc"),
        ] {
            let expected = Target { folder: folder.into(), name: name.into() };
            assert_eq!(target(from, to, found), expected, "{from} to {to}");
        }
    }
}
