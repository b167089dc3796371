//! From texts to one tree.

use std::sync::Arc;

use crate::merge::{merge, merge_below, merge_service, settle, unite};
use crate::node::{Map, Node, Problem, SourcePlace, Value};
use crate::variables::{Known, fill, with_hashes_kept};
use crate::{dotenv, long, paths, yaml};

/// Files that include or extend each other in a circle end here.
const DEPTH_MAX: usize = 16;

/// A file that was named on the command line.
pub struct Source {
    /// As errors call it.
    pub name: String,
    pub text: String,
}

/// What lies outside of the files.
pub struct Outside<'a> {
    pub variables: &'a dyn Fn(&str) -> Option<String>,
    /// Reads a file by its path from the project's folder; else says why not.
    pub read: &'a dyn Fn(&str) -> Result<String, String>,
}

/// A variable that is not set and has no default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unset {
    pub name: String,
    /// Where it is first used.
    pub place: SourcePlace,
    /// How a `$` that begins no variable is written there.
    pub dollar: &'static str,
}

impl Unset {
    /// In files of variables.
    pub const IN_QUOTES: &'static str = "put the value in single quotes";
    /// In Compose files.
    pub const DOUBLED: &'static str = "write `$$`";

    pub fn effect(&self) -> String {
        let Self { name, dollar, .. } = self;
        format!("variable {name} is not set, so it is empty; to keep the `$`, {dollar}")
    }
}

#[derive(Debug)]
pub struct Loaded {
    pub root: Node,
    pub unset: Vec<Unset>,
}

/// Puts the files together, later ones on top.
pub fn load(sources: &[Source], outside: &Outside<'_>) -> Result<Loaded, Problem> {
    let mut loader = Loader { read: outside.read, unset: Vec::new() };
    let mut root: Option<Node> = None;
    for source in sources {
        let file = File { name: source.name.as_str().into(), folder: String::new(), depth: 0 };
        let more = loader.file(&source.text, &file, outside.variables)?;
        match &mut root {
            Some(root) => merge(root, more),
            None => root = Some(more),
        }
    }
    let place = SourcePlace { file: "".into(), line: 0 };
    let mut root = root.unwrap_or_else(|| Node::new(Value::Map(Map::default()), place));
    settle(&mut root);
    if let Some(root) = root.map_mut() {
        unite(root);
    }
    Ok(Loaded { root, unset: loader.unset })
}

struct Loader<'a> {
    read: &'a dyn Fn(&str) -> Result<String, String>,
    unset: Vec<Unset>,
}

/// Where a text comes from.
struct File {
    name: Arc<str>,
    /// From the project's.
    folder: String,
    depth: usize,
}

impl File {
    /// Another file that this one names.
    fn beside(&self, path: &str) -> Self {
        let path = paths::join(&self.folder, path);
        Self { folder: paths::folder_of(&path), name: path.into(), depth: self.depth + 1 }
    }
}

impl Loader<'_> {
    fn file(&mut self, text: &str, file: &File, known: Known<'_>) -> Result<Node, Problem> {
        let mut whole = self.document(text, file, known)?;
        // Services may extend those that are included.
        if let Some(include) = whole.map_mut().and_then(|root| root.remove("include")) {
            whole = self.include(&include, whole, file, known)?;
        }
        if let Some(root) = whole.map_mut() {
            self.extend(root, file, known)?;
        }
        Ok(whole)
    }

    /// As it is written, with variables and without other files.
    fn document(&mut self, text: &str, file: &File, known: Known<'_>) -> Result<Node, Problem> {
        let mut whole: Option<Node> = None;
        for mut document in yaml::parse(text, &file.name)? {
            self.fill(&mut document, "", known)?;
            let Value::Map(root) = &mut document.value else {
                if document.is_null() {
                    continue;
                }
                return Err(
                    document.problem("is no Compose file: it has no keys, such as `services:`")
                );
            };
            long::file(root)?;
            paths::rebase(root, &file.folder);
            match &mut whole {
                Some(whole) => merge(whole, document),
                None => whole = Some(document),
            }
        }
        let place = SourcePlace { file: file.name.clone(), line: 1 };
        whole.ok_or_else(|| Problem::new(place, "is empty"))
    }

    /// `key`: the nearest one above the node.
    fn fill(&mut self, node: &mut Node, key: &str, known: Known<'_>) -> Result<(), Problem> {
        let place = node.place.clone();
        match &mut node.value {
            Value::Plain(text) | Value::Quoted(text) if text.contains('$') => {
                let mut unset = Vec::new();
                let filled = fill(&with_hashes_kept(key, text), known, &mut unset);
                let filled = filled.map_err(|problem| Problem::new(place.clone(), problem))?;
                // Whatever a variable holds is text.
                node.value = Value::Quoted(filled);
                for name in unset {
                    if self.unset.iter().all(|known| known.name != name) {
                        let (place, dollar) = (place.clone(), Unset::DOUBLED);
                        self.unset.push(Unset { name, place, dollar });
                    }
                }
                Ok(())
            }
            Value::List(items) => items.iter_mut().try_for_each(|item| self.fill(item, key, known)),
            Value::Map(map) => {
                map.iter_mut().try_for_each(|(key, node)| self.fill(node, key, known))
            }
            _ => Ok(()),
        }
    }

    fn open(&self, node: &Node, file: &File) -> Result<String, Problem> {
        if file.depth > DEPTH_MAX {
            return Err(node.problem("files include or extend each other in a circle"));
        }
        (self.read)(&file.name).map_err(|why| node.problem(format!("{}: {why}", file.name)))
    }

    /// `extends`: a service on top of another one.
    fn extend(&mut self, root: &mut Map, file: &File, known: Known<'_>) -> Result<(), Problem> {
        let Some(Value::Map(services)) = root.get("services").map(|node| node.value.clone()) else {
            return Ok(());
        };
        let mut done = Map::default();
        for (name, node) in services.iter() {
            let whole = self.extended(name, node, &services, file, known, 0)?;
            done.put(name, whole);
        }
        if let Some(node) = root.get_mut("services") {
            node.value = Value::Map(done);
        }
        Ok(())
    }

    fn extended(
        &mut self,
        name: &str,
        node: &Node,
        services: &Map,
        file: &File,
        known: Known<'_>,
        depth: usize,
    ) -> Result<Node, Problem> {
        let mut node = node.clone();
        let Some(extends) = node.map_mut().and_then(|map| map.remove("extends")) else {
            return Ok(node);
        };
        if depth > DEPTH_MAX {
            return Err(extends.problem(format!("services.{name}.extends: leads back to itself")));
        }
        let map = extends.map();
        let wanted = extends.text().or(map.and_then(|map| map.text("service")));
        let wanted = wanted.ok_or_else(|| {
            extends.problem(format!(
                "services.{name}.extends: names no service; write `service: NAME`"
            ))
        })?;
        let missing = || {
            extends
                .problem(format!("services.{name}.extends: there is no service `{wanted}` there"))
        };
        let mut base = match map.and_then(|map| map.text("file")) {
            None => {
                let base = services.get(wanted).ok_or_else(missing)?;
                self.extended(wanted, base, services, file, known, depth + 1)?
            }
            Some(path) => {
                // Only what this service needs of it: files may well extend each other's services.
                let file = file.beside(path);
                let text = self.open(&extends, &file)?;
                let other = self.document(&text, &file, known)?;
                let services = other.map().and_then(|root| root.get("services")?.map());
                match services.and_then(|services| Some((services, services.get(wanted)?))) {
                    Some((services, base)) => {
                        self.extended(wanted, base, services, &file, known, depth + 1)?
                    }
                    // It may include the service.
                    None => {
                        let other = self.file(&text, &file, known)?;
                        let services = other.map().and_then(|root| root.get("services")?.map());
                        services
                            .and_then(|services| services.get(wanted))
                            .cloned()
                            .ok_or_else(missing)?
                    }
                }
            }
        };
        let place = node.place.clone();
        merge_service(&mut base, node, name);
        Ok(Node { place, ..base })
    }

    /// The file itself has the last word, before what it includes first.
    fn include(
        &mut self,
        include: &Node,
        whole: Node,
        file: &File,
        known: Known<'_>,
    ) -> Result<Node, Problem> {
        let Value::List(items) = &include.value else {
            return Err(include.problem("include: write a list of files"));
        };
        let mut all: Option<Node> = None;
        for item in items {
            let mut included: Option<Node> = None;
            let listed = item.map().and_then(|map| map.get("path")).unwrap_or(item);
            let listed: Vec<&Node> = match &listed.value {
                Value::List(paths) => paths.iter().collect(),
                _ => vec![listed],
            };
            // Paths count from the first file's folder, as they do on the command line.
            let project = item.map().and_then(|map| map.text("project_directory"));
            let first = listed.first().and_then(|node| node.text()).unwrap_or_default();
            let folder = match project {
                Some(project) => paths::join(&file.folder, project),
                None => file.beside(first).folder,
            };
            for node in listed {
                let path =
                    node.text().ok_or_else(|| node.problem("include: write the path of a file"))?;
                if path.contains("://") || path.starts_with("git@") {
                    let problem = format!(
                        "include: `{path}` is not on this machine; download it, and name the file"
                    );
                    return Err(node.problem(problem));
                }
                let other = File { folder: folder.clone(), ..file.beside(path) };
                let own = self.variables_of(&other, item, file, known)?;
                let both = |name: &str| {
                    let of_file = || own.iter().rev().find(|(key, _)| key == name)?.1.clone();
                    known(name).or_else(of_file)
                };
                let text = self.open(node, &other)?;
                let more = self.file(&text, &other, &both)?;
                match &mut included {
                    Some(included) => merge(included, more),
                    None => included = Some(more),
                }
            }
            if let Some(mut included) = included {
                // Its own name is that of the application that it is elsewhere.
                if let Some(root) = included.map_mut() {
                    root.retain(|key, _| !["name", "version"].contains(&key));
                }
                all = Some(match all {
                    Some(all) => merge_below(all, included),
                    None => included,
                });
            }
        }
        let Some(mut all) = all else { return Ok(whole) };
        merge(&mut all, whole);
        Ok(all)
    }

    /// Those of the `.env` beside an included file, or of those that `env_file` names: later ones count.
    fn variables_of(
        &self,
        other: &File,
        item: &Node,
        file: &File,
        known: Known<'_>,
    ) -> Result<Vec<dotenv::Pair>, Problem> {
        let named = item.map().and_then(|map| map.get("env_file"));
        let listed = match named.map(|node| &node.value) {
            Some(Value::List(items)) => items.iter().filter_map(Node::text).collect(),
            _ => named.and_then(Node::text).into_iter().collect::<Vec<_>>(),
        };
        if listed.is_empty() {
            let path = paths::join(&other.folder, ".env");
            let Ok(text) = (self.read)(&path) else { return Ok(Vec::new()) };
            return variables(&path, &text, known);
        }
        let mut all = Vec::new();
        for path in listed {
            let path = paths::join(&file.folder, path);
            let text = (self.read)(&path);
            let text = text.map_err(|why| item.problem(format!("include: {path}: {why}")))?;
            all.extend(variables(&path, &text, known)?);
        }
        Ok(all)
    }
}

fn variables(path: &str, text: &str, known: Known<'_>) -> Result<Vec<dotenv::Pair>, Problem> {
    let place = |line| SourcePlace { file: path.into(), line };
    let read = dotenv::read(text, known);
    read.map(|read| read.pairs).map_err(|(line, problem)| Problem::new(place(line), problem))
}

#[cfg(test)]
mod tests;
