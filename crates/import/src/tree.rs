//! Building a Compose tree, and finding places in one.

use std::fmt::Display;

use cluster_compose::{Map, Node, SourcePlace, Value};

/// A block of keys in the making. Empty values are left out.
#[derive(Clone, Debug, Default)]
pub struct Block(Map);

impl Block {
    pub fn put(&mut self, key: &str, node: Node) -> &mut Self {
        self.0.put(key, node);
        self
    }

    pub fn text(&mut self, key: &str, text: impl AsRef<str>) -> &mut Self {
        if text.as_ref().is_empty() { self } else { self.put(key, quoted(text)) }
    }

    pub fn flag(&mut self, key: &str, is_on: bool) -> &mut Self {
        self.number(key, is_on.then_some(true))
    }

    pub fn number(&mut self, key: &str, number: Option<impl Display>) -> &mut Self {
        match number {
            Some(number) => self.put(key, node(Value::Plain(number.to_string()))),
            None => self,
        }
    }

    pub fn duration(&mut self, key: &str, nanos: Option<i64>) -> &mut Self {
        let units = [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000), ("ns", 1)];
        self.text(key, nanos.map(|nanos| in_units(nanos, &units)).unwrap_or_default())
    }

    pub fn bytes(&mut self, key: &str, bytes: Option<i64>) -> &mut Self {
        let units = [("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10), ("", 1)];
        self.text(key, bytes.map(|bytes| in_units(bytes, &units)).unwrap_or_default())
    }

    pub fn cores(&mut self, key: &str, nanos: Option<i64>) -> &mut Self {
        self.text(key, nanos.map(|nanos| decimal(nanos, 9)).unwrap_or_default())
    }

    pub fn texts(&mut self, key: &str, texts: impl IntoIterator<Item: AsRef<str>>) -> &mut Self {
        self.list(key, texts.into_iter().map(quoted).collect())
    }

    /// As [`Self::texts`], for the lists in which Docker's schemas allow nothing twice.
    pub fn set(&mut self, key: &str, texts: Vec<String>) -> &mut Self {
        let firsts =
            texts.iter().enumerate().filter(|(place, text)| !texts[..*place].contains(text));
        self.texts(key, firsts.map(|(_, text)| text))
    }

    pub fn list(&mut self, key: &str, items: Vec<Node>) -> &mut Self {
        if items.is_empty() { self } else { self.put(key, node(Value::List(items))) }
    }

    /// Empty texts stay here: a variable may be set to one.
    pub fn pairs(&mut self, key: &str, pairs: Vec<(String, String)>) -> &mut Self {
        let mut block = Self::default();
        for (key, text) in pairs {
            block.put(&key, quoted(text));
        }
        self.block(key, &mut block)
    }

    pub fn block(&mut self, key: &str, block: &mut Self) -> &mut Self {
        if block.0.is_empty() { self } else { self.put(key, block.done()) }
    }

    pub fn has(&self, key: &str) -> bool {
        self.0.get(key).is_some()
    }

    pub fn done(&mut self) -> Node {
        node(Value::Map(std::mem::take(&mut self.0)))
    }
}

pub fn block() -> Block {
    Block::default()
}

pub fn node(value: Value) -> Node {
    Node::new(value, SourcePlace { file: "".into(), line: 0 })
}

pub fn quoted(text: impl AsRef<str>) -> Node {
    node(Value::Quoted(text.as_ref().to_owned()))
}

/// With the largest unit that loses nothing.
fn in_units(number: i64, units: &[(&str, i64)]) -> String {
    let fitting = units.iter().find(|(_, size)| number % size == 0);
    fitting.map(|(unit, size)| format!("{}{unit}", number / size)).unwrap_or_default()
}

/// A number of thousandths, millionths and so on, without zeros at its end.
pub fn decimal(number: i64, places: u32) -> String {
    let one = 10_i64.pow(places);
    let text = format!("{}.{:02$}", number / one, number % one, places as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// One step down: to a key, or to the item of a list that has this text or this `target`.
fn below<'a>(node: &'a Node, step: &str) -> Option<&'a Node> {
    let is_it = |item: &&Node| item.text().or_else(|| item.map()?.text("target")) == Some(step);
    match &node.value {
        Value::Map(map) => map.get(step),
        Value::List(items) => items.iter().find(is_it),
        _ => None,
    }
}

pub fn find<'a>(root: &'a Node, path: &[impl AsRef<str>]) -> Option<&'a Node> {
    path.iter().try_fold(root, |node, step| below(node, step.as_ref()))
}

/// As much of a path as the tree has: how many steps, and where they lead.
pub fn nearest<'a>(root: &'a Node, path: &[String]) -> (usize, &'a Node) {
    let found = (1..=path.len()).rev().find_map(|steps| Some((steps, find(root, &path[..steps])?)));
    found.unwrap_or((0, root))
}

pub fn entries(node: Option<&Node>) -> impl Iterator<Item = (&str, &Node)> {
    node.and_then(Node::map).into_iter().flat_map(Map::iter)
}
