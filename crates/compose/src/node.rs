//! The tree.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::scalar::{Meaning, meaning};

/// Where something is written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePlace {
    pub file: Arc<str>,
    /// The first is 1.
    pub line: usize,
}

impl fmt::Display for SourcePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// What is wrong, and where. Says what to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Problem {
    pub place: SourcePlace,
    pub problem: String,
    /// The key of a service that the file refers to but does not deploy, if that is the problem.
    pub absent_service: Option<String>,
}

impl Problem {
    pub fn new(place: SourcePlace, problem: impl Into<String>) -> Self {
        Self { place, problem: problem.into(), absent_service: None }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub value: Value,
    pub place: SourcePlace,
    pub onto: Onto,
}

/// What becomes of the same part of an earlier file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Onto {
    #[default]
    Join,
    /// `!override`
    Replace,
    /// `!reset`
    Remove,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Null,
    /// Without quotes: it may stand for a number or a switch.
    Plain(String),
    Quoted(String),
    List(Vec<Node>),
    Map(Map),
}

impl Node {
    pub fn new(value: Value, place: SourcePlace) -> Self {
        Self { value, place, onto: Onto::Join }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Plain(text) | Value::Quoted(text) => Some(text),
            _ => None,
        }
    }

    /// What a program gets where the file has to say a text: without quotes, `True` is `true`, and `1.10` is 1.1.
    pub fn printed(&self) -> Option<String> {
        match &self.value {
            Value::Quoted(text) => Some(text.clone()),
            Value::Plain(text) => Some(match meaning(text) {
                Meaning::Text => text.clone(),
                Meaning::Switch(is_on) => is_on.to_string(),
                Meaning::Number(number) => number,
            }),
            _ => None,
        }
    }

    /// Whether both say the same, wherever they are written.
    pub fn says_as(&self, other: &Node) -> bool {
        match (&self.value, &other.value) {
            (Value::List(ours), Value::List(theirs)) => {
                ours.len() == theirs.len()
                    && ours.iter().zip(theirs).all(|(ours, theirs)| ours.says_as(theirs))
            }
            (Value::Map(ours), Value::Map(theirs)) => {
                let is_there = |(key, node): (&str, &Node)| {
                    theirs.get(key).is_some_and(|one| node.says_as(one))
                };
                ours.entries.len() == theirs.entries.len() && ours.iter().all(is_there)
            }
            (Value::Null, Value::Null) => true,
            _ => self.text().is_some() && self.text() == other.text(),
        }
    }

    pub fn map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn list(&self) -> Option<&[Node]> {
        match &self.value {
            Value::List(items) => Some(items),
            _ => None,
        }
    }

    pub fn map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn is_null(&self) -> bool {
        self.value == Value::Null
    }

    pub fn problem(&self, problem: impl Into<String>) -> Problem {
        Problem::new(self.place.clone(), problem)
    }

    /// A part that this one says in a shorter form.
    pub fn made(&self, value: Value) -> Self {
        Self::new(value, self.place.clone())
    }

    pub fn made_text(&self, text: impl Into<String>) -> Self {
        self.made(Value::Quoted(text.into()))
    }
}

/// Keys in the order of the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Map {
    entries: Vec<(String, Node)>,
    /// The position of each key in `entries`.
    positions: BTreeMap<String, usize>,
}

impl Map {
    pub fn get(&self, key: &str) -> Option<&Node> {
        Some(&self.entries[*self.positions.get(key)?].1)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        Some(&mut self.entries[*self.positions.get(key)?].1)
    }

    /// The text of a key, if it has one.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key).and_then(Node::text)
    }

    /// Replaces what the key had, at its place.
    pub fn put(&mut self, key: impl Into<String>, node: Node) {
        let key = key.into();
        match self.get_mut(&key) {
            Some(old) => *old = node,
            None => {
                self.positions.insert(key.clone(), self.entries.len());
                self.entries.push((key, node));
            }
        }
    }

    /// Before all others.
    pub fn put_first(&mut self, key: &str, node: Node) {
        self.remove(key);
        self.entries.insert(0, (key.to_owned(), node));
        self.reindex();
    }

    pub fn remove(&mut self, key: &str) -> Option<Node> {
        let (_, node) = self.entries.remove(*self.positions.get(key)?);
        self.reindex();
        Some(node)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &Node)> {
        self.entries.iter().map(|(key, node)| (key.as_str(), node))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&str, &mut Node)> {
        self.entries.iter_mut().map(|(key, node)| (key.as_str(), node))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&str, &Node) -> bool) {
        self.entries.retain(|(key, node)| keep(key, node));
        self.reindex();
    }

    /// In the order that another map has; keys that it has not come last.
    pub fn sort_as(&mut self, order: &Map) {
        let place = |key: &str| order.positions.get(key).copied();
        self.entries.sort_by_cached_key(|(key, _)| place(key).unwrap_or(usize::MAX));
        self.reindex();
    }

    fn reindex(&mut self) {
        self.positions.clear();
        for (position, (key, _)) in self.entries.iter().enumerate() {
            self.positions.entry(key.clone()).or_insert(position);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl<K: Into<String>> FromIterator<(K, Node)> for Map {
    fn from_iter<T: IntoIterator<Item = (K, Node)>>(entries: T) -> Self {
        let entries = entries.into_iter().map(|(key, node)| (key.into(), node)).collect();
        let mut map = Self { entries, positions: BTreeMap::new() };
        map.reindex();
        map
    }
}
