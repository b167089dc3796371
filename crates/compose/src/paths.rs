//! Resolves relative paths. They are relative to the project directory, which is the directory of the first Compose
//! file. In an included or extended file, they are relative to that file's own directory.

use crate::node::{YamlMap, YamlNode, YamlValue};

/// Rewrites the paths of a file in `dir` to be relative to the project directory. The rewritten relative paths begin
/// with `./` or `../`.
pub fn rebase(root: &mut YamlMap, dir: &str) {
    if dir.is_empty() {
        return;
    }
    if let Some(services) = root.get_mut("services").and_then(YamlNode::map_mut) {
        for (_, node) in services.iter_mut() {
            let Some(service) = node.map_mut() else { continue };
            rebase_service(service, dir);
        }
    }
    for kind in ["secrets", "configs"] {
        let Some(objects) = root.get_mut(kind).and_then(YamlNode::map_mut) else { continue };
        for (_, node) in objects.iter_mut() {
            rebase_key(node, "file", dir);
        }
    }
}

fn rebase_service(service: &mut YamlMap, dir: &str) {
    if let Some(build) = service.get_mut("build") {
        let current_dir = build.with_text(".");
        if let Some(build) = build.map_mut() {
            if build.get("context").is_none() {
                build.insert("context", current_dir);
            }
            let contexts = build.get_mut("additional_contexts").and_then(YamlNode::map_mut);
            for (_, node) in contexts.into_iter().flat_map(|contexts| contexts.iter_mut()) {
                rebase_path(node, dir);
            }
        }
        rebase_key(build, "context", dir);
    }
    let files = service.get_mut("label_file").map(|node| &mut node.value);
    if let Some(YamlValue::List(files)) = files {
        files.iter_mut().for_each(|node| rebase_path(node, dir));
    }
    for (key, path_key) in [("env_file", "path"), ("volumes", "source")] {
        let Some(YamlValue::List(items)) = service.get_mut(key).map(|node| &mut node.value) else {
            continue;
        };
        for item in items {
            let is_named_volume =
                key == "volumes" && item.map().and_then(|map| map.text("type")) != Some("bind");
            if !is_named_volume {
                rebase_key(item, path_key, dir);
            }
        }
    }
}

fn rebase_key(node: &mut YamlNode, key: &str, dir: &str) {
    let Some(node) = node.map_mut().and_then(|map| map.get_mut(key)) else { return };
    rebase_path(node, dir);
}

fn rebase_path(node: &mut YamlNode, dir: &str) {
    if let Some(text) = node.text().filter(|text| !is_remote(text)) {
        node.value = YamlValue::Quoted(join(dir, text));
    }
}

/// Returns whether a build context is a URL, a Git repository or a service, rather than a local directory.
fn is_remote(text: &str) -> bool {
    text.contains("://")
        || ["git@", "github.com/", "service:"].iter().any(|prefix| text.starts_with(prefix))
}

/// Resolves `path`, which appears in a file in `dir`. An empty `dir` is the project directory.
pub fn join(dir: &str, path: &str) -> String {
    if path.starts_with(['/', '~']) || dir.is_empty() {
        return path.to_owned();
    }
    let mut components: Vec<&str> = Vec::new();
    for component in dir.split('/').chain(path.split('/')) {
        match component {
            "" | "." => {}
            ".." if components.last().is_some_and(|last| *last != "..") => {
                components.pop();
            }
            component => components.push(component),
        }
    }
    let joined = components.join("/");
    match dir.starts_with('/') {
        true => format!("/{joined}"),
        false if joined.starts_with("..") => joined,
        false => format!("./{joined}"),
    }
}

/// Returns the directory of a file, or an empty string for a file in the project directory.
pub fn parent_dir(path: &str) -> String {
    let dir = path.rsplit_once('/').map_or("", |(dir, _)| if dir.is_empty() { "/" } else { dir });
    if dir == "." { String::new() } else { dir.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_normalizes_relative_paths() {
        for (dir, path, expected) in [
            ("", "./a", "./a"),
            ("sub", "./a", "./sub/a"),
            ("./sub", "../a", "./a"),
            ("../other", "a/b", "../other/a/b"),
            ("sub", "../../a", "../a"),
            ("/srv", "a", "/srv/a"),
            ("sub", "/etc/hosts", "/etc/hosts"),
        ] {
            assert_eq!(join(dir, path), expected, "{dir} {path}");
        }
        assert_eq!(
            (parent_dir("./a.yaml"), parent_dir("x/y/a.yaml")),
            (String::new(), "x/y".to_owned())
        );
    }
}
