//! Helpers to build a Compose YAML tree and to look up nodes in it.

use std::fmt::Display;

use cluster_compose::{SourceLocation, YamlMap, YamlNode, YamlValue};

/// A builder for a YAML mapping. Methods such as `string` and `number` add one key with a value of that type, and omit
/// the key if the value is empty.
#[derive(Clone, Debug, Default)]
pub struct YamlMapBuilder(YamlMap);

impl YamlMapBuilder {
    pub fn put(&mut self, key: &str, node: YamlNode) -> &mut Self {
        self.0.insert(key, node);
        self
    }

    pub fn string(&mut self, key: &str, string: impl AsRef<str>) -> &mut Self {
        if string.as_ref().is_empty() { self } else { self.put(key, quoted(string)) }
    }

    pub fn flag(&mut self, key: &str, is_on: bool) -> &mut Self {
        self.number(key, is_on.then_some(true))
    }

    /// Adds an unquoted scalar, such as a number or a boolean.
    pub fn number(&mut self, key: &str, number: Option<impl Display>) -> &mut Self {
        match number {
            Some(number) => self.put(key, new_node(YamlValue::Plain(number.to_string()))),
            None => self,
        }
    }

    pub fn duration(&mut self, key: &str, nanos: Option<i64>) -> &mut Self {
        let units = [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000), ("ns", 1)];
        self.string(key, nanos.map(|nanos| format_with_unit(nanos, &units)).unwrap_or_default())
    }

    pub fn bytes(&mut self, key: &str, bytes: Option<i64>) -> &mut Self {
        let units = [("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10), ("", 1)];
        self.string(key, bytes.map(|bytes| format_with_unit(bytes, &units)).unwrap_or_default())
    }

    /// Adds a CPU quantity, converted from billionths of a core to cores.
    pub fn cpu_cores(&mut self, key: &str, nanos: Option<i64>) -> &mut Self {
        self.string(key, nanos.map(|nanos| format_decimal(nanos, 9)).unwrap_or_default())
    }

    pub fn strings(
        &mut self,
        key: &str,
        strings: impl IntoIterator<Item: AsRef<str>>,
    ) -> &mut Self {
        self.list(key, strings.into_iter().map(quoted).collect())
    }

    /// Adds a list of strings without duplicates, for keys whose items must be unique in Docker's schemas.
    pub fn unique_strings(&mut self, key: &str, strings: Vec<String>) -> &mut Self {
        let unique =
            strings.iter().enumerate().filter(|(index, text)| !strings[..*index].contains(text));
        self.strings(key, unique.map(|(_, text)| text))
    }

    pub fn list(&mut self, key: &str, items: Vec<YamlNode>) -> &mut Self {
        if items.is_empty() { self } else { self.put(key, new_node(YamlValue::List(items))) }
    }

    /// Adds a mapping of strings. Empty values are kept, because a variable may be set to an empty string.
    pub fn pairs(&mut self, key: &str, pairs: Vec<(String, String)>) -> &mut Self {
        let mut nested = Self::default();
        for (key, text) in pairs {
            nested.put(&key, quoted(text));
        }
        self.nested(key, &mut nested)
    }

    pub fn nested(&mut self, key: &str, nested: &mut Self) -> &mut Self {
        if nested.0.is_empty() { self } else { self.put(key, nested.build()) }
    }

    pub fn contains_key(&self, key: &str) -> bool {
        self.0.get(key).is_some()
    }

    pub fn build(&mut self) -> YamlNode {
        new_node(YamlValue::YamlMap(std::mem::take(&mut self.0)))
    }
}

pub fn yaml_map() -> YamlMapBuilder {
    YamlMapBuilder::default()
}

pub fn new_node(value: YamlValue) -> YamlNode {
    YamlNode::new(value, SourceLocation { file: "".into(), line: 0 })
}

pub fn quoted(text: impl AsRef<str>) -> YamlNode {
    new_node(YamlValue::Quoted(text.as_ref().to_owned()))
}

/// Formats a number with the largest unit that divides it exactly.
fn format_with_unit(number: i64, units: &[(&str, i64)]) -> String {
    let exact_unit = units.iter().find(|(_, size)| number % size == 0);
    exact_unit.map(|(unit, size)| format!("{}{unit}", number / size)).unwrap_or_default()
}

/// Formats a fixed-point number that has `scale` decimal digits, without trailing zeros.
pub fn format_decimal(number: i64, scale: u32) -> String {
    let divisor = 10_i64.pow(scale);
    let text = format!("{}.{:02$}", number / divisor, number % divisor, scale as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns the value of the map key `step`, or the list item whose text or `target` equals `step`.
fn child_node<'a>(node: &'a YamlNode, step: &str) -> Option<&'a YamlNode> {
    let is_match =
        |item: &&YamlNode| item.text().or_else(|| item.map()?.text("target")) == Some(step);
    match &node.value {
        YamlValue::YamlMap(map) => map.get(step),
        YamlValue::List(items) => items.iter().find(is_match),
        _ => None,
    }
}

pub fn find_node<'a>(root: &'a YamlNode, path: &[impl AsRef<str>]) -> Option<&'a YamlNode> {
    path.iter().try_fold(root, |node, step| child_node(node, step.as_ref()))
}

/// Follows as much of `path` as exists, and returns the number of steps taken and the node that they lead to.
pub fn deepest_match<'a>(root: &'a YamlNode, path: &[String]) -> (usize, &'a YamlNode) {
    let found =
        (1..=path.len()).rev().find_map(|steps| Some((steps, find_node(root, &path[..steps])?)));
    found.unwrap_or((0, root))
}

pub fn map_entries(node: Option<&YamlNode>) -> impl Iterator<Item = (&str, &YamlNode)> {
    node.and_then(YamlNode::map).into_iter().flat_map(YamlMap::iter)
}
