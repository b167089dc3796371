//! Removes disabled services from a tree, and the objects that no remaining service uses.

use std::collections::BTreeSet;

use crate::node::{YamlMap, YamlNode};

const OBJECT_SECTIONS: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

/// Keeps only the enabled services and the objects that they use, as `docker compose config` does with profiles.
pub fn retain_enabled_services(root: &mut YamlNode, is_enabled: impl Fn(&str) -> bool) {
    let Some(root) = root.map_mut() else { return };
    let Some(services) = root.get_mut("services").and_then(YamlNode::map_mut) else { return };
    services.retain(|key, _| is_enabled(key));
    let used_by_kind = OBJECT_SECTIONS.map(|kind| {
        let definitions = services.iter().filter_map(|(_, service)| service.map());
        (
            kind,
            definitions
                .flat_map(|service| referenced_objects(kind, service))
                .collect::<BTreeSet<_>>(),
        )
    });
    for (kind, used) in used_by_kind {
        let Some(objects) = root.get_mut(kind).and_then(YamlNode::map_mut) else { continue };
        objects.retain(|key, _| used.contains(key));
        if objects.is_empty() {
            root.remove(kind);
        }
    }
}

fn referenced_objects(kind: &str, service: &YamlMap) -> Vec<String> {
    if kind == "networks" {
        let networks =
            service.get("networks").and_then(YamlNode::map).filter(|map| !map.is_empty());
        return match networks {
            Some(networks) => networks.iter().map(|(name, _)| name.to_owned()).collect(),
            None if service.get("network_mode").is_some() => Vec::new(),
            None => vec!["default".to_owned()],
        };
    }
    let in_build = service.get("build").and_then(YamlNode::map).and_then(|build| build.get(kind));
    let items = service.get(kind).into_iter().chain(in_build).filter_map(YamlNode::list).flatten();
    items.filter_map(source_name).map(str::to_owned).collect()
}

/// Returns the name of the object that an item refers to. Build secrets may be plain names.
fn source_name(item: &YamlNode) -> Option<&str> {
    item.map().and_then(|map| map.text("source")).or(item.text())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ComposeSource, LoadContext, emit, load};

    #[test]
    fn objects_of_disabled_services_are_removed() {
        let text = "services:
  web:
    image: a
    volumes: ['data:/d', './files:/f']
    secrets: [key]
    build: {context: ., secrets: [token]}
  cache: {image: b, networks: [back]}
  debug: {image: c, networks: [front], volumes: ['dumps:/d'], configs: [rules]}
networks: {default: {internal: true}, back: , front: }
volumes: {data: , dumps: }
secrets: {key: {file: k}, token: {file: t}, other: {file: o}}
configs: {rules: {file: r}}
x-own: 1
";
        let sources = [ComposeSource { name: "compose.yaml".into(), text: text.into() }];
        let context =
            LoadContext { lookup_variable: &|_| None, read_file: &|_| Err("none".into()) };
        let mut root = load(&sources, &context).unwrap().root;
        retain_enabled_services(&mut root, |key| key != "debug");
        let output = emit(&root);
        for removed in ["debug", "front", "dumps", "other", "configs", "rules"] {
            assert!(!output.contains(removed), "{removed}: {output}");
        }
        let names = |kind: &str| -> Vec<String> {
            let section = root.map().unwrap().get(kind).and_then(YamlNode::map);
            section.unwrap().iter().map(|(key, _)| key.to_owned()).collect()
        };
        assert_eq!(names("networks"), ["default", "back"]);
        assert_eq!(
            (names("volumes"), names("secrets")),
            (vec!["data".into()], vec!["key".into(), "token".into()])
        );
        assert!(output.contains("x-own"), "{output}");
    }
}
