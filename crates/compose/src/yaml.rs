//! YAML as a tree: anchors and `<<` resolved, keys given twice refused.

mod mistakes;

use std::collections::HashMap;
use std::io::BufRead;
use std::sync::Arc;

use libyaml_safer::{Encoding, EventData as Event, Mark, Parser, ScalarStyle};

use self::mistakes::Stop;
use crate::node::{Map, Node, Onto, Problem, SourcePlace, Value};

/// Anchors can make a small file huge; no Compose file comes near.
const NODES_MAX: usize = 200_000;
const DEPTH_MAX: usize = 60;

/// The documents of a text.
pub fn parse(text: &str, file: &Arc<str>) -> Result<Vec<Node>, Problem> {
    let mut parser = Parser::new();
    parser.set_encoding(Encoding::Utf8);
    // The scanner wants a line to end, also the last.
    let ended = format!("{text}\n");
    let mut bytes = ended.as_bytes();
    parser.set_input_string(&mut bytes);
    let mut reader = Reader { parser, text, file, anchors: HashMap::new(), nodes: 0 };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. },
                _,
            ) => {}
            (event, line) => documents.push(reader.node(event, line, 0)?),
        }
    }
}

struct Reader<'a, R> {
    parser: Parser<R>,
    text: &'a str,
    file: &'a Arc<str>,
    /// With how many nodes each has.
    anchors: HashMap<String, (Node, usize)>,
    nodes: usize,
}

impl<R: BufRead> Reader<'_, R> {
    fn next(&mut self) -> Result<(Event, usize), Problem> {
        let event = self.parser.parse().map_err(|error| self.explain(&error))?;
        Ok((event.data, line(event.start_mark)))
    }

    fn at(&self, line: usize) -> SourcePlace {
        SourcePlace { file: self.file.clone(), line }
    }

    fn refuse(&self, line: usize, problem: impl Into<String>) -> Problem {
        Problem::new(self.at(line), problem)
    }

    fn count(&mut self, more: usize, line: usize) -> Result<(), Problem> {
        self.nodes += more;
        match self.nodes > NODES_MAX {
            true => {
                Err(self.refuse(line, format!("anchors make this more than {NODES_MAX} parts")))
            }
            false => Ok(()),
        }
    }

    fn node(&mut self, event: Event, line: usize, depth: usize) -> Result<Node, Problem> {
        if depth > DEPTH_MAX {
            return Err(self.refuse(line, format!("is nested deeper than {DEPTH_MAX} levels")));
        }
        self.count(1, line)?;
        let before = self.nodes;
        let (anchor, tag, value) = match event {
            Event::Alias { anchor } => {
                let known = self.anchors.get(&anchor).cloned();
                let (node, size) = known.ok_or_else(|| {
                    let is_there = self.text.contains(&format!("&{anchor}"));
                    self.refuse(line, match is_there {
                        true => "an anchor cannot be used within itself, nor before it".to_owned(),
                        false => format!(
                            "there is no `&{anchor}` that `*{anchor}` stands for; a text that begins with `*` needs quotes"
                        ),
                    })
                })?;
                self.count(size, line)?;
                return Ok(Node { place: self.at(line), ..node });
            }
            Event::Scalar { value, style, anchor, tag, .. } => {
                let value = scalar(value, style, tag.as_deref());
                (anchor, tag, value)
            }
            Event::SequenceStart { anchor, tag, .. } => {
                (anchor, tag, Value::List(self.list(depth)?))
            }
            Event::MappingStart { anchor, tag, .. } => (anchor, tag, Value::Map(self.map(depth)?)),
            _ => return Err(self.refuse(line, "a value is missing here")),
        };
        let onto = match tag.as_deref() {
            Some("!reset") => Onto::Remove,
            Some("!override") => Onto::Replace,
            Some("!merge") => {
                let problem = "`!merge` is not known here; write the whole list, with `!override`";
                return Err(self.refuse(line, problem));
            }
            _ => Onto::Join,
        };
        let node = Node { value, place: self.at(line), onto };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (node.clone(), self.nodes - before + 1));
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, Problem> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(items),
                (event, line) => items.push(self.node(event, line, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Map, Problem> {
        let mut map = Map::default();
        let mut merged: Vec<Node> = Vec::new();
        loop {
            let (key, line) = match self.next()? {
                (Event::MappingEnd, _) => break,
                (Event::Scalar { value, style: ScalarStyle::Plain, .. }, line)
                    if mistakes::has_hard_blank(&value) =>
                {
                    return Err(self.refuse(line, mistakes::HARD_BLANK));
                }
                (Event::Scalar { value, .. }, line) => (value, line),
                (_, line) => return Err(self.refuse(line, "a key has to be text")),
            };
            let (event, at) = self.next()?;
            let mut node = self.node(event, at, depth + 1)?;
            // `image:` and such a blank are no key to YAML, but a text.
            if matches!(&node.value, Value::Plain(text) if is_joined(text)) {
                return Err(self.refuse(at, mistakes::HARD_BLANK));
            }
            // Errors about a block lead to its key.
            node.place.line = line;
            if key == "<<" {
                merged.push(node);
                continue;
            }
            if let Some(first) = map.get(&key) {
                let problem = format!("`{key}` is given twice, first in line {}", first.place.line);
                return Err(self.refuse(line, problem));
            }
            map.put(key, node);
        }
        for node in merged {
            add(&mut map, node)?;
        }
        Ok(map)
    }

    fn explain(&self, error: &libyaml_safer::Error) -> Problem {
        let mark = error.problem_mark();
        let stop = Stop {
            line: mark.map_or(1, line),
            column: mark.and_then(|mark| usize::try_from(mark.column).ok()).unwrap_or_default(),
            problem: error.problem(),
            context: error.context().unwrap_or_default(),
            began: error.context_mark().map_or(1, line),
        };
        match mistakes::explain(self.text, &stop) {
            Some((line, problem)) => self.refuse(line, problem),
            None => self.refuse(stop.line, format!("is no YAML: {}", stop.problem)),
        }
    }
}

/// What `<<` brings in: keys that the map does not have itself.
fn add(map: &mut Map, node: Node) -> Result<(), Problem> {
    match node.value {
        Value::Map(more) => {
            for (key, value) in more.iter() {
                if map.get(key).is_none() {
                    map.put(key, value.clone());
                }
            }
            Ok(())
        }
        Value::List(nodes) => nodes.into_iter().try_for_each(|node| add(map, node)),
        Value::Null => Ok(()),
        _ => Err(node.problem("`<<` needs a block, such as `<<: *common`")),
    }
}

/// Whether a text was meant as a key and its value.
fn is_joined(text: &str) -> bool {
    let key = text.split_once(":\u{a0}").map(|(key, _)| key);
    key.is_some_and(|key| key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)))
}

/// People count from 1.
fn line(mark: Mark) -> usize {
    usize::try_from(mark.line).unwrap_or(usize::MAX).saturating_add(1)
}

fn scalar(text: String, style: ScalarStyle, tag: Option<&str>) -> Value {
    let is_text = tag == Some("tag:yaml.org,2002:str");
    if style != ScalarStyle::Plain || is_text {
        return Value::Quoted(text);
    }
    match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        _ => Value::Plain(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(text: &str) -> Result<Node, Problem> {
        parse(text, &"c.yaml".into()).map(|mut documents| documents.remove(0))
    }

    fn said(text: &str) -> String {
        one(text).unwrap_err().to_string()
    }

    #[test]
    fn blocks_are_put_together_where_they_are_used() {
        let text = "x: &x\n  a: 1\n  b: 2\ny:\n  b: 3\n  <<: [*x, {c: 4, a: 9}]\nz: *x\n";
        let root = one(text).unwrap();
        let y = root.map().unwrap().get("y").unwrap().map().unwrap();
        assert_eq!((y.text("a"), y.text("b"), y.text("c")), (Some("1"), Some("3"), Some("4")));
        assert_eq!(root.map().unwrap().get("z").unwrap().place.line, 7);
        assert_eq!(y.get("a").unwrap().place.line, 2);
    }

    #[test]
    fn scalars_are_text_but_for_null() {
        let root =
            one("a: 0440\nb: 22:22\nc: yes\nd: ~\ne: \"\"\nf: 1.10\ng: !!str null\n").unwrap();
        let map = root.map().unwrap();
        for (key, text) in
            [("a", "0440"), ("b", "22:22"), ("c", "yes"), ("f", "1.10"), ("g", "null")]
        {
            assert_eq!(map.text(key), Some(text));
        }
        assert!(map.get("d").unwrap().is_null());
        assert_eq!(map.text("e"), Some(""));
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        assert!(
            said("a: 1\nb: 2\na: 3\n").starts_with("c.yaml:3: `a` is given twice, first in line 1")
        );
        assert!(
            said("a:\n\tb: 1\n").contains("c.yaml:2: is indented with a tab"),
            "{}",
            said("a:\n\tb: 1\n")
        );
        let path = "a: 1\nb: \"C:\\Users\\me\"\n";
        assert!(
            said(path).contains("c.yaml:2") && said(path).contains("single quotes"),
            "{}",
            said(path)
        );
        let open = "a:\n  b: \"nginx\n  c: \"1\"\n";
        assert!(said(open).starts_with("c.yaml:2: has a `\"` without"), "{}", said(open));
        assert!(said("a: [1, 2\nb: 3\n").starts_with("c.yaml:1: has a `[` without"));
        assert!(said("? [a]\n: 1\n").contains("has to be text"));
        assert!(said("a: &a\n  b: *a\n").contains("within itself"));
    }

    /// The most frequent ones, each with the line that has to be changed.
    #[test]
    fn what_people_write_by_mistake_is_said_in_their_words() {
        let web = "services:\n  web:\n    image: nginx\n";
        for (text, wanted) in [
            (
                format!("{web}   ports: [a]\n"),
                "c.yaml:4: is indented by 3 blanks, `image` above it by 4",
            ),
            (
                format!("{web}     ports: [a]\n"),
                "c.yaml:4: is indented by 5 blanks, `image` above it by 4",
            ),
            (
                format!("{web}    ports:\n      - a: 1\n     - b\n"),
                "c.yaml:6: is indented by 5 blanks, `a` above it by 6",
            ),
            ("services:\n  web\n    image: nginx\n".to_owned(), "c.yaml:2: `web` needs a `:`"),
            (
                "services:\n  web:\n    image:nginx\n    ports: [a]\n".to_owned(),
                "c.yaml:3: `image:` needs a blank",
            ),
            (format!("{web}    command: echo a: b\n"), "c.yaml:4: has a `:` in the text"),
            (
                "services:\n  web:\n    image: nginx:\n".to_owned(),
                "c.yaml:3: has a `:` in the text",
            ),
            (format!("{web}    command: 'it's'\n"), "c.yaml:4: has text after the closing quote"),
            (format!("{web}    command: @x\n"), "c.yaml:4: has a text that begins with `@`"),
            (format!("{web}    command: *x\n"), "c.yaml:4: there is no `&x`"),
            (format!("{web}    command: [a b: c, \"d\" e]\n"), "c.yaml:4: needs a `,`"),
            (
                format!("{web}    environment:\n      - A=b\n      B: c\n"),
                "c.yaml:6: `B` stands in a list",
            ),
            (
                format!("{web}    ports:\n      - 'a'\n      -'b'\n"),
                "c.yaml:6: needs a blank behind",
            ),
            (
                "services:\n  web:\n    image:\u{a0}nginx\n    ports: [a]\n".to_owned(),
                "c.yaml:3: has a no-break space",
            ),
            (
                "services:\n  web:\n    image:\u{a0}nginx\n".to_owned(),
                "c.yaml:3: has a no-break space",
            ),
            (
                "services:\n  web:\n  \u{a0} image: nginx\n".to_owned(),
                "c.yaml:3: has a no-break space",
            ),
            (
                format!("```yaml\n{web}```\n"),
                "c.yaml:1: is no part of the file: take the lines with ```",
            ),
            (format!("{web}```\n"), "c.yaml:4: is no part of the file"),
        ] {
            let said = said(&text);
            assert!(said.starts_with(wanted), "{text}{said}");
        }
        let title = "a: \"Prix\u{a0}: 5\"\nb: Prix\u{a0}net\n";
        assert_eq!(one(title).unwrap().map().unwrap().text("b"), Some("Prix\u{a0}net"));
    }

    #[test]
    fn tags_may_stand_alone() {
        let root = one("{a: !reset, b: 1}").unwrap();
        assert_eq!(root.map().unwrap().get("a").unwrap().onto, Onto::Remove);
        assert!(said("a: \"x\\").contains("c.yaml:1"));
    }

    #[test]
    fn brackets_may_end_where_their_key_begins() {
        let root = one("a:\n  b: [\n    1,\n  ]\n  c: 2\n").unwrap();
        let a = root.map().unwrap().get("a").unwrap().map().unwrap();
        assert_eq!(a.text("c"), Some("2"));
    }

    #[test]
    fn anchors_cannot_grow_without_end() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            let uses = vec![format!("*a{}", level - 1); 10].join(", ");
            text += &format!("a{level}: &a{level} [{uses}]\n");
        }
        assert!(said(&text).contains("anchors make this more"));
        let deep = format!("a: {}{}", "[".repeat(500), "]".repeat(500));
        assert!(one(&deep).is_err());
    }
}
