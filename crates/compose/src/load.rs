//! Loads Compose files into one merged tree, and resolves `extends` and `include`.

use std::sync::Arc;

use crate::interpolation::{VariableLookup, escape_password_hashes, interpolate};
use crate::merge::{dedup_lists, merge, merge_service, merge_with_priority, remove_reset_nodes};
use crate::node::{ComposeError, SourceLocation, YamlMap, YamlNode, YamlValue};
use crate::{dotenv, long_syntax, paths, yaml};

/// Maximum nesting depth of `include` and `extends`. The limit stops cycles.
const MAX_DEPTH: usize = 16;

/// A Compose file as it was written.
#[derive(Clone, Debug)]
pub struct ComposeSource {
    /// The file name shown in errors.
    pub name: String,
    pub text: String,
}

/// The loader's access to environment variables and to other files.
pub struct LoadContext<'a> {
    pub lookup_variable: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file by its path relative to the project directory, or returns an error message.
    pub read_file: &'a dyn Fn(&str) -> Result<String, String>,
}

/// A variable that is not set and has no default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsetVariable {
    pub name: String,
    /// The location of the first use.
    pub location: SourceLocation,
    /// Advice on how to write a literal `$` in the file at `location`.
    pub escape_hint: &'static str,
}

impl UnsetVariable {
    /// The escape hint for env files.
    pub const ENV_FILE_HINT: &'static str = "put the value in single quotes";
    /// The escape hint for Compose files.
    pub const COMPOSE_FILE_HINT: &'static str = "write `$$`";

    pub fn message(&self) -> String {
        let Self { name, escape_hint: dollar, .. } = self;
        format!("variable {name} is not set, so it is empty; to keep the `$`, {dollar}")
    }
}

#[derive(Debug)]
pub struct LoadedProject {
    pub root: YamlNode,
    pub unset_variables: Vec<UnsetVariable>,
    /// The files that `include` and `extends` name, by their paths relative to the project directory.
    pub included_files: Vec<ComposeSource>,
}

/// Loads and merges the files. Later files override earlier ones.
pub fn load(
    sources: &[ComposeSource],
    context: &LoadContext<'_>,
) -> Result<LoadedProject, ComposeError> {
    let mut loader = ProjectLoader {
        read_file: context.read_file,
        unset_variables: Vec::new(),
        included_files: Vec::new(),
    };
    let mut root: Option<YamlNode> = None;
    for source in sources {
        let file = FileInfo { name: source.name.as_str().into(), dir: String::new(), depth: 0 };
        let overlay = loader.load_file(&source.text, &file, context.lookup_variable)?;
        match &mut root {
            Some(root) => merge(root, overlay),
            None => root = Some(overlay),
        }
    }
    let location = SourceLocation { file: "".into(), line: 0 };
    let mut root =
        root.unwrap_or_else(|| YamlNode::new(YamlValue::YamlMap(YamlMap::default()), location));
    remove_reset_nodes(&mut root);
    if let Some(root) = root.map_mut() {
        dedup_lists(root);
    }
    let ProjectLoader { unset_variables, included_files, .. } = loader;
    Ok(LoadedProject { root, unset_variables, included_files })
}

struct ProjectLoader<'a> {
    read_file: &'a dyn Fn(&str) -> Result<String, String>,
    unset_variables: Vec<UnsetVariable>,
    included_files: Vec<ComposeSource>,
}

/// The name, base directory and nesting depth of a file that is being loaded.
struct FileInfo {
    name: Arc<str>,
    /// The base directory for the file's relative paths, itself relative to the project directory.
    dir: String,
    depth: usize,
}

impl FileInfo {
    /// Returns the description of the file that `path`, written in this file, refers to.
    fn resolve(&self, path: &str) -> Self {
        let path = paths::join(&self.dir, path);
        Self { dir: paths::parent_dir(&path), name: path.into(), depth: self.depth + 1 }
    }
}

impl ProjectLoader<'_> {
    fn load_file(
        &mut self,
        text: &str,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
    ) -> Result<YamlNode, ComposeError> {
        let mut tree = self.parse_file(text, file, lookup)?;
        // Includes are resolved first, because a service may extend an included service.
        if let Some(include) = tree.map_mut().and_then(|root| root.remove("include")) {
            tree = self.resolve_includes(&include, tree, file, lookup)?;
        }
        if let Some(root) = tree.map_mut() {
            self.resolve_extends(root, file, lookup)?;
        }
        Ok(tree)
    }

    /// Parses, interpolates and normalizes one file, without resolving `extends` or `include`.
    fn parse_file(
        &mut self,
        text: &str,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
    ) -> Result<YamlNode, ComposeError> {
        let mut tree: Option<YamlNode> = None;
        for mut document in yaml::parse(text, &file.name)? {
            self.interpolate_node(&mut document, "", lookup)?;
            let YamlValue::YamlMap(root) = &mut document.value else {
                if document.is_null() {
                    continue;
                }
                return Err(
                    document.error("is no Compose file: it has no keys, such as `services:`")
                );
            };
            long_syntax::expand_file(root)?;
            paths::rebase(root, &file.dir);
            match &mut tree {
                Some(tree) => merge(tree, document),
                None => tree = Some(document),
            }
        }
        let location = SourceLocation { file: file.name.clone(), line: 1 };
        tree.ok_or_else(|| ComposeError::new(location, "is empty"))
    }

    /// Interpolates all values under `node`. `key` is the nearest enclosing key.
    fn interpolate_node(
        &mut self,
        node: &mut YamlNode,
        key: &str,
        lookup: VariableLookup<'_>,
    ) -> Result<(), ComposeError> {
        let location = node.location.clone();
        match &mut node.value {
            YamlValue::Plain(text) | YamlValue::Quoted(text) if text.contains('$') => {
                let mut unset = Vec::new();
                let result = interpolate(&escape_password_hashes(key, text), lookup, &mut unset);
                let interpolated =
                    result.map_err(|reason| ComposeError::new(location.clone(), reason))?;
                // An interpolated value is always a string.
                node.value = YamlValue::Quoted(interpolated);
                for name in unset {
                    if self.unset_variables.iter().all(|seen| seen.name != name) {
                        let (location, escape_hint) =
                            (location.clone(), UnsetVariable::COMPOSE_FILE_HINT);
                        self.unset_variables.push(UnsetVariable { name, location, escape_hint });
                    }
                }
                Ok(())
            }
            YamlValue::List(items) => {
                items.iter_mut().try_for_each(|item| self.interpolate_node(item, key, lookup))
            }
            YamlValue::YamlMap(map) => {
                map.iter_mut().try_for_each(|(key, node)| self.interpolate_node(node, key, lookup))
            }
            _ => Ok(()),
        }
    }

    fn read_referenced_file(
        &mut self,
        node: &YamlNode,
        file: &FileInfo,
    ) -> Result<String, ComposeError> {
        if file.depth > MAX_DEPTH {
            return Err(node.error("files include or extend each other in a circle"));
        }
        let name = file.name.to_string();
        let text =
            (self.read_file)(&name).map_err(|error| node.error(format!("{name}: {error}")))?;
        if self.included_files.iter().all(|known| known.name != name) {
            self.included_files.push(ComposeSource { name, text: text.clone() });
        }
        Ok(text)
    }

    /// Resolves `extends`, which merges a service onto a base service, for all services.
    fn resolve_extends(
        &mut self,
        root: &mut YamlMap,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
    ) -> Result<(), ComposeError> {
        let Some(YamlValue::YamlMap(services)) =
            root.get("services").map(|node| node.value.clone())
        else {
            return Ok(());
        };
        let mut resolved = YamlMap::default();
        for (name, node) in services.iter() {
            let extended = self.extend_service(name, node, &services, file, lookup, 0)?;
            resolved.insert(name, extended);
        }
        if let Some(node) = root.get_mut("services") {
            node.value = YamlValue::YamlMap(resolved);
        }
        Ok(())
    }

    fn extend_service(
        &mut self,
        name: &str,
        node: &YamlNode,
        services: &YamlMap,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
        depth: usize,
    ) -> Result<YamlNode, ComposeError> {
        let mut node = node.clone();
        let Some(extends) = node.map_mut().and_then(|map| map.remove("extends")) else {
            return Ok(node);
        };
        if depth > MAX_DEPTH {
            return Err(extends.error(format!("services.{name}.extends: leads back to itself")));
        }
        let map = extends.map();
        let base_name = extends.text().or(map.and_then(|map| map.text("service")));
        let base_name = base_name.ok_or_else(|| {
            extends
                .error(format!("services.{name}.extends: names no service; write `service: NAME`"))
        })?;
        let missing_base_error = || {
            extends
                .error(format!("services.{name}.extends: there is no service `{base_name}` there"))
        };
        let mut base = match map.and_then(|map| map.text("file")) {
            None => {
                let base = services.get(base_name).ok_or_else(missing_base_error)?;
                self.extend_service(base_name, base, services, file, lookup, depth + 1)?
            }
            Some(path) => {
                // Resolve only the base service, not the whole file. Two files may extend each other's services, and
                // loading each in full would recurse endlessly.
                let file = file.resolve(path);
                let text = self.read_referenced_file(&extends, &file)?;
                let base_tree = self.parse_file(&text, &file, lookup)?;
                let services = base_tree.map().and_then(|root| root.get("services")?.map());
                match services.and_then(|services| Some((services, services.get(base_name)?))) {
                    Some((services, base)) => {
                        self.extend_service(base_name, base, services, &file, lookup, depth + 1)?
                    }
                    // The base service may come from an `include` of that file.
                    None => {
                        let base_tree = self.load_file(&text, &file, lookup)?;
                        let services = base_tree.map().and_then(|root| root.get("services")?.map());
                        services
                            .and_then(|services| services.get(base_name))
                            .cloned()
                            .ok_or_else(missing_base_error)?
                    }
                }
            }
        };
        let location = node.location.clone();
        merge_service(&mut base, node, name);
        Ok(YamlNode { location, ..base })
    }

    /// Resolves `include`. The including file takes precedence, followed by the included files in their listed order.
    fn resolve_includes(
        &mut self,
        include: &YamlNode,
        tree: YamlNode,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
    ) -> Result<YamlNode, ComposeError> {
        let YamlValue::List(items) = &include.value else {
            return Err(include.error("include: write a list of files"));
        };
        let mut merged: Option<YamlNode> = None;
        for item in items {
            let mut included: Option<YamlNode> = None;
            let path_nodes = item.map().and_then(|map| map.get("path")).unwrap_or(item);
            let path_nodes: Vec<&YamlNode> = match &path_nodes.value {
                YamlValue::List(paths) => paths.iter().collect(),
                _ => vec![path_nodes],
            };
            // As on the command line, relative paths are resolved against the directory of the first file in `path`.
            let project_dir = item.map().and_then(|map| map.text("project_directory"));
            let first_path = path_nodes.first().and_then(|node| node.text()).unwrap_or_default();
            let dir = match project_dir {
                Some(project_dir) => paths::join(&file.dir, project_dir),
                None => file.resolve(first_path).dir,
            };
            for node in path_nodes {
                let path =
                    node.text().ok_or_else(|| node.error("include: write the path of a file"))?;
                if path.contains("://") || path.starts_with("git@") {
                    let message = format!(
                        "include: `{path}` is not on this machine; download it, and name the file"
                    );
                    return Err(node.error(message));
                }
                let included_file = FileInfo { dir: dir.clone(), ..file.resolve(path) };
                let file_vars = self.include_variables(&included_file, item, file, lookup)?;
                let combined_lookup = |name: &str| {
                    let from_file =
                        || file_vars.iter().rev().find(|(key, _)| key == name)?.1.clone();
                    lookup(name).or_else(from_file)
                };
                let text = self.read_referenced_file(node, &included_file)?;
                let overlay = self.load_file(&text, &included_file, &combined_lookup)?;
                match &mut included {
                    Some(included) => merge(included, overlay),
                    None => included = Some(overlay),
                }
            }
            if let Some(mut included) = included {
                // The `name` of an included file identifies its own project, not this stack.
                if let Some(root) = included.map_mut() {
                    root.retain(|key, _| !["name", "version"].contains(&key));
                }
                merged = Some(match merged {
                    Some(merged) => merge_with_priority(merged, included),
                    None => included,
                });
            }
        }
        let Some(mut merged) = merged else { return Ok(tree) };
        merge(&mut merged, tree);
        Ok(merged)
    }

    /// Returns the variables for an included file, from the files in `env_file` or else from the `.env` in its
    /// directory. Later definitions win.
    fn include_variables(
        &self,
        included_file: &FileInfo,
        item: &YamlNode,
        file: &FileInfo,
        lookup: VariableLookup<'_>,
    ) -> Result<Vec<dotenv::EnvPair>, ComposeError> {
        let env_file = item.map().and_then(|map| map.get("env_file"));
        let env_files = match env_file.map(|node| &node.value) {
            Some(YamlValue::List(items)) => items.iter().filter_map(YamlNode::text).collect(),
            _ => env_file.and_then(YamlNode::text).into_iter().collect::<Vec<_>>(),
        };
        if env_files.is_empty() {
            let path = paths::join(&included_file.dir, ".env");
            let Ok(text) = (self.read_file)(&path) else { return Ok(Vec::new()) };
            return parse_env_pairs(&path, &text, lookup);
        }
        let mut pairs = Vec::new();
        for path in env_files {
            let path = paths::join(&file.dir, path);
            let text = (self.read_file)(&path);
            let text = text.map_err(|error| item.error(format!("include: {path}: {error}")))?;
            pairs.extend(parse_env_pairs(&path, &text, lookup)?);
        }
        Ok(pairs)
    }
}

fn parse_env_pairs(
    path: &str,
    text: &str,
    lookup: VariableLookup<'_>,
) -> Result<Vec<dotenv::EnvPair>, ComposeError> {
    let location = |line| SourceLocation { file: path.into(), line };
    let parsed = dotenv::parse(text, lookup);
    parsed
        .map(|parsed| parsed.pairs)
        .map_err(|(line, reason)| ComposeError::new(location(line), reason))
}

#[cfg(test)]
mod tests;
