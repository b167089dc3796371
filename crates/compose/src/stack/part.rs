//! A part of a Compose file with its path, so that errors can name line and key.

use cluster_input::quote::shown;

use super::Notice;
use crate::{Node, Problem, Value};

#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// Such as `services.web.ports[0]`; empty for the whole file.
    pub path: String,
    pub node: &'a Node,
}

impl<'a> Part<'a> {
    pub fn whole(node: &'a Node) -> Self {
        Self { path: String::new(), node }
    }

    fn below(&self, key: &str, node: &'a Node) -> Self {
        let path = match self.path.as_str() {
            "" => key.to_owned(),
            path => format!("{path}.{key}"),
        };
        Self { path, node }
    }

    pub fn refuse(&self, problem: impl AsRef<str>) -> Problem {
        self.node.problem(format!("{}: {}", self.path, problem.as_ref()))
    }

    pub fn notice(&self, effect: impl Into<String>) -> Notice {
        Notice { at: format!("{}: {}", self.node.place, self.path), effect: effect.into() }
    }

    pub fn get(&self, key: &str) -> Option<Part<'a>> {
        let node = self.node.map()?.get(key).filter(|node| !node.is_null())?;
        Some(self.below(key, node))
    }

    /// Keys with what they hold; without those that begin with `x-`, which are the user's own.
    pub fn entries(&self) -> Result<Vec<(&'a str, Part<'a>)>, Problem> {
        match &self.node.value {
            Value::Null => Ok(Vec::new()),
            Value::Map(map) => {
                let ours = map.iter().filter(|(key, _)| !key.starts_with("x-"));
                Ok(ours.map(|(key, node)| (key, self.below(key, node))).collect())
            }
            _ if self.text().is_ok_and(|text| text.starts_with('-')) => {
                Err(self.refuse("is a text as it stands; a list has a blank behind each `-`"))
            }
            _ => Err(self.refuse("needs a block of keys")),
        }
    }

    /// Refuses other keys than these.
    pub fn only(&self, known: &[&str]) -> Result<(), Problem> {
        let others = self.entries()?;
        match others.iter().find(|(key, _)| !known.contains(key)) {
            Some((_, other)) => Err(unknown(other, known)),
            None => Ok(()),
        }
    }

    /// The parts of a list; a single text stands for a list of one.
    pub fn items(&self) -> Result<Vec<Part<'a>>, Problem> {
        match &self.node.value {
            Value::Null => Ok(Vec::new()),
            Value::List(items) => {
                let numbered = items.iter().enumerate();
                let item = |(place, node)| Part { path: format!("{}[{place}]", self.path), node };
                Ok(numbered.map(item).collect())
            }
            Value::Plain(_) | Value::Quoted(_) => Ok(vec![self.clone()]),
            Value::Map(_) => Err(self.refuse("needs a list")),
        }
    }

    pub fn text(&self) -> Result<&'a str, Problem> {
        match &self.node.value {
            Value::Null => Ok(""),
            Value::Plain(text) | Value::Quoted(text) => Ok(text),
            Value::List(_) | Value::Map(_) => Err(self.refuse("needs a single value")),
        }
    }

    pub fn texts(&self) -> Result<Vec<String>, Problem> {
        self.items()?.iter().map(|item| item.text().map(str::to_owned)).collect()
    }

    /// A value, as the parser of the flag of the same meaning reads it.
    pub fn parse<T>(&self, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, Problem> {
        parse(self.text()?).map_err(|problem| self.refuse(problem))
    }

    pub fn parse_each<T>(
        &self,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Vec<T>, Problem> {
        self.items()?.iter().map(|item| item.parse(&parse)).collect()
    }

    pub fn switch(&self) -> Result<bool, Problem> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" | "" => Ok(false),
            other => Err(self.refuse(format!("`{}` is neither true nor false", shown(other)))),
        }
    }

    /// As [`Self::entries`], for maps whose keys users choose: includes those that begin with `x-`.
    pub fn named(&self) -> Result<Vec<(&'a str, Part<'a>)>, Problem> {
        match &self.node.value {
            Value::Map(map) => {
                Ok(map.iter().map(|(key, node)| (key, self.below(key, node))).collect())
            }
            _ => self.entries(),
        }
    }

    /// The services of a file. One may be called `x-web`, unless there is nothing in it that runs: then it is a block
    /// for others to use.
    pub fn services(&self) -> Result<Vec<(&'a str, Part<'a>)>, Problem> {
        let runs = |part: &Part<'_>| part.get("image").or(part.get("build")).is_some();
        let mut services = self.named()?;
        services.retain(|(key, part)| !key.starts_with("x-") || runs(part));
        Ok(services)
    }

    /// What a program gets: numbers and switches as Compose prints them. `None` for a key without a value.
    pub fn printed(&self) -> Result<Option<String>, Problem> {
        match self.node.is_null() {
            true => Ok(None),
            false => self.text().map(|_| self.node.printed()),
        }
    }

    /// Texts by key; `None` for a key without a value.
    pub fn pairs(&self) -> Result<Vec<(String, Option<String>)>, Problem> {
        let named = self.named()?.into_iter();
        named.map(|(key, part)| Ok((key.to_owned(), part.printed()?))).collect()
    }
}

/// The error for an unknown key.
pub fn unknown(part: &Part<'_>, known: &[&str]) -> Problem {
    let key = part.path.rsplit('.').next().unwrap_or_default();
    let near = known.iter().map(|known| (strsim::osa_distance(key, known), *known)).min();
    let near = near.filter(|(distance, _)| *distance <= 1 + key.len() / 4);
    let advice = match near {
        Some((_, near)) => format!("did you mean `{near}`?"),
        None => "remove it, or begin it with `x-` if it is for another program".to_owned(),
    };
    part.refuse(format!("Compose has no such key; {advice}"))
}
