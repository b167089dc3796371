//! Parses YAML into a tree. Resolves anchors and `<<` merge keys, and rejects duplicate keys.

mod diagnostics;

use std::collections::HashMap;
use std::io::BufRead;
use std::sync::Arc;

use libyaml_safer::{Encoding, EventData as Event, Mark, Parser, ScalarStyle};

use self::diagnostics::ParseFailure;
use crate::node::{ComposeError, MergeMode, SourceLocation, YamlMap, YamlNode, YamlValue};

/// Maximum number of nodes, because aliases can expand a small file enormously. Real Compose files stay far below it.
const MAX_NODES: usize = 200_000;
const MAX_DEPTH: usize = 60;

/// Parses all YAML documents in `text`.
pub fn parse(text: &str, file: &Arc<str>) -> Result<Vec<YamlNode>, ComposeError> {
    let mut parser = Parser::new();
    parser.set_encoding(Encoding::Utf8);
    // The scanner requires a newline after the last line.
    let terminated = format!("{text}\n");
    let mut bytes = terminated.as_bytes();
    parser.set_input_string(&mut bytes);
    let mut builder = TreeBuilder { parser, text, file, anchors: HashMap::new(), node_count: 0 };
    let mut documents = Vec::new();
    loop {
        match builder.next_event()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (
                Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. },
                _,
            ) => {}
            (event, line) => documents.push(builder.read_node(event, line, 0)?),
        }
    }
}

struct TreeBuilder<'a, R> {
    parser: Parser<R>,
    text: &'a str,
    file: &'a Arc<str>,
    /// The anchored nodes by name, each with the number of nodes in its subtree.
    anchors: HashMap<String, (YamlNode, usize)>,
    node_count: usize,
}

impl<R: BufRead> TreeBuilder<'_, R> {
    fn next_event(&mut self) -> Result<(Event, usize), ComposeError> {
        let event = self.parser.parse().map_err(|error| self.explain_error(&error))?;
        Ok((event.data, line_number(event.start_mark)))
    }

    fn location(&self, line: usize) -> SourceLocation {
        SourceLocation { file: self.file.clone(), line }
    }

    fn error(&self, line: usize, message: impl Into<String>) -> ComposeError {
        ComposeError::new(self.location(line), message)
    }

    fn count_nodes(&mut self, count: usize, line: usize) -> Result<(), ComposeError> {
        self.node_count += count;
        if self.node_count > MAX_NODES {
            Err(self.error(line, format!("anchors make this more than {MAX_NODES} parts")))
        } else {
            Ok(())
        }
    }

    fn read_node(
        &mut self,
        event: Event,
        line: usize,
        depth: usize,
    ) -> Result<YamlNode, ComposeError> {
        if depth > MAX_DEPTH {
            return Err(self.error(line, format!("is nested deeper than {MAX_DEPTH} levels")));
        }
        self.count_nodes(1, line)?;
        let count_before = self.node_count;
        let (anchor, tag, value) = match event {
            Event::Alias { anchor } => {
                let anchored = self.anchors.get(&anchor).cloned();
                let (node, size) = anchored.ok_or_else(|| {
                    let is_defined = self.text.contains(&format!("&{anchor}"));
                    self.error(line, if is_defined {
"an anchor cannot be used within itself, nor before it".to_owned()
} else {
format!(
                            "there is no `&{anchor}` that `*{anchor}` stands for; a text that begins with `*` needs quotes"
                        )
})
                })?;
                self.count_nodes(size, line)?;
                return Ok(YamlNode { location: self.location(line), ..node });
            }
            Event::Scalar { value, style, anchor, tag, .. } => {
                let value = scalar_value(value, style, tag.as_deref());
                (anchor, tag, value)
            }
            Event::SequenceStart { anchor, tag, .. } => {
                (anchor, tag, YamlValue::List(self.read_list(depth)?))
            }
            Event::MappingStart { anchor, tag, .. } => {
                (anchor, tag, YamlValue::YamlMap(self.read_map(depth)?))
            }
            _ => return Err(self.error(line, "a value is missing here")),
        };
        let merge_mode = match tag.as_deref() {
            Some("!reset") => MergeMode::Reset,
            Some("!override") => MergeMode::Override,
            Some("!merge") => {
                let message = "`!merge` is not known here; write the whole list, with `!override`";
                return Err(self.error(line, message));
            }
            _ => MergeMode::Merge,
        };
        let node = YamlNode { value, location: self.location(line), merge_mode };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (node.clone(), self.node_count - count_before + 1));
        }
        Ok(node)
    }

    fn read_list(&mut self, depth: usize) -> Result<Vec<YamlNode>, ComposeError> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd, _) => return Ok(items),
                (event, line) => items.push(self.read_node(event, line, depth + 1)?),
            }
        }
    }

    fn read_map(&mut self, depth: usize) -> Result<YamlMap, ComposeError> {
        let mut map = YamlMap::default();
        let mut merge_sources: Vec<YamlNode> = Vec::new();
        loop {
            let (key, line) = match self.next_event()? {
                (Event::MappingEnd, _) => break,
                (Event::Scalar { value, style: ScalarStyle::Plain, .. }, line)
                    if diagnostics::has_misplaced_nbsp(&value) =>
                {
                    return Err(self.error(line, diagnostics::NBSP_MESSAGE));
                }
                (Event::Scalar { value, .. }, line) => (value, line),
                (_, line) => return Err(self.error(line, "a key has to be text")),
            };
            let (event, value_line) = self.next_event()?;
            let mut node = self.read_node(event, value_line, depth + 1)?;
            // YAML parses `image:` followed by a no-break space as a string, not as a key.
            if matches!(&node.value, YamlValue::Plain(text) if is_pair_with_nbsp(text)) {
                return Err(self.error(value_line, diagnostics::NBSP_MESSAGE));
            }
            // Errors about a value point to the line of its key.
            node.location.line = line;
            if key == "<<" {
                merge_sources.push(node);
                continue;
            }
            if let Some(first) = map.get(&key) {
                let message =
                    format!("`{key}` is given twice, first in line {}", first.location.line);
                return Err(self.error(line, message));
            }
            map.insert(key, node);
        }
        for node in merge_sources {
            apply_merge_key(&mut map, node)?;
        }
        Ok(map)
    }

    fn explain_error(&self, error: &libyaml_safer::Error) -> ComposeError {
        let mark = error.problem_mark();
        let failure = ParseFailure {
            line: mark.map_or(1, line_number),
            column: mark.and_then(|mark| usize::try_from(mark.column).ok()).unwrap_or_default(),
            problem: error.problem(),
            context: error.context().unwrap_or_default(),
            context_line: error.context_mark().map_or(1, line_number),
        };
        match diagnostics::explain(self.text, &failure) {
            Some((line, message)) => self.error(line, message),
            None => self.error(failure.line, format!("is no YAML: {}", failure.problem)),
        }
    }
}

/// Applies a `<<` merge key: adds the entries whose keys the map does not have yet.
fn apply_merge_key(map: &mut YamlMap, node: YamlNode) -> Result<(), ComposeError> {
    match node.value {
        YamlValue::YamlMap(source) => {
            for (key, value) in source.iter() {
                if map.get(key).is_none() {
                    map.insert(key, value.clone());
                }
            }
            Ok(())
        }
        YamlValue::List(nodes) => nodes.into_iter().try_for_each(|node| apply_merge_key(map, node)),
        YamlValue::Null => Ok(()),
        _ => Err(node.error("`<<` needs a block, such as `<<: *common`")),
    }
}

/// Returns whether a string was meant as a key and a value, but has a no-break space after the colon.
fn is_pair_with_nbsp(text: &str) -> bool {
    let key = text.split_once(":\u{a0}").map(|(key, _)| key);
    key.is_some_and(|key| key.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)))
}

/// Converts the parser's zero-based line to a line number that starts at 1.
fn line_number(mark: Mark) -> usize {
    usize::try_from(mark.line).unwrap_or(usize::MAX).saturating_add(1)
}

fn scalar_value(text: String, style: ScalarStyle, tag: Option<&str>) -> YamlValue {
    let is_string = tag == Some("tag:yaml.org,2002:str");
    if style != ScalarStyle::Plain || is_string {
        return YamlValue::Quoted(text);
    }
    match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => YamlValue::Null,
        _ => YamlValue::Plain(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_one(text: &str) -> Result<YamlNode, ComposeError> {
        parse(text, &"c.yaml".into()).map(|mut documents| documents.remove(0))
    }

    fn error_of(text: &str) -> String {
        parse_one(text).unwrap_err().to_string()
    }

    #[test]
    fn anchors_and_merge_keys_are_resolved() {
        let text = "x: &x\n  a: 1\n  b: 2\ny:\n  b: 3\n  <<: [*x, {c: 4, a: 9}]\nz: *x\n";
        let root = parse_one(text).unwrap();
        let y = root.map().unwrap().get("y").unwrap().map().unwrap();
        assert_eq!((y.text("a"), y.text("b"), y.text("c")), (Some("1"), Some("3"), Some("4")));
        assert_eq!(root.map().unwrap().get("z").unwrap().location.line, 7);
        assert_eq!(y.get("a").unwrap().location.line, 2);
    }

    #[test]
    fn scalars_stay_strings_except_null() {
        let root = parse_one("a: 0440\nb: 22:22\nc: yes\nd: ~\ne: \"\"\nf: 1.10\ng: !!str null\n")
            .unwrap();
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
    fn syntax_errors_include_the_line_number() {
        assert!(
            error_of("a: 1\nb: 2\na: 3\n")
                .starts_with("c.yaml:3: `a` is given twice, first in line 1")
        );
        assert!(
            error_of("a:\n\tb: 1\n").contains("c.yaml:2: is indented with a tab"),
            "{}",
            error_of("a:\n\tb: 1\n")
        );
        let windows_path = "a: 1\nb: \"C:\\Users\\me\"\n";
        assert!(
            error_of(windows_path).contains("c.yaml:2")
                && error_of(windows_path).contains("single quotes"),
            "{}",
            error_of(windows_path)
        );
        let unclosed = "a:\n  b: \"nginx\n  c: \"1\"\n";
        assert!(
            error_of(unclosed).starts_with("c.yaml:2: has a `\"` without"),
            "{}",
            error_of(unclosed)
        );
        assert!(error_of("a: [1, 2\nb: 3\n").starts_with("c.yaml:1: has a `[` without"));
        assert!(error_of("? [a]\n: 1\n").contains("has to be text"));
        assert!(error_of("a: &a\n  b: *a\n").contains("within itself"));
    }

    /// Each of the most common mistakes is reported with the line that must be changed.
    #[test]
    fn common_mistakes_get_specific_messages() {
        let web = "services:\n  web:\n    image: nginx\n";
        for (text, expected) in [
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
            let error = error_of(&text);
            assert!(error.starts_with(expected), "{text}{error}");
        }
        let harmless_nbsp = "a: \"Prix\u{a0}: 5\"\nb: Prix\u{a0}net\n";
        assert_eq!(
            parse_one(harmless_nbsp).unwrap().map().unwrap().text("b"),
            Some("Prix\u{a0}net")
        );
    }

    #[test]
    fn tag_without_a_value_is_accepted() {
        let root = parse_one("{a: !reset, b: 1}").unwrap();
        assert_eq!(root.map().unwrap().get("a").unwrap().merge_mode, MergeMode::Reset);
        assert!(error_of("a: \"x\\").contains("c.yaml:1"));
    }

    #[test]
    fn closing_bracket_may_align_with_its_key() {
        let root = parse_one("a:\n  b: [\n    1,\n  ]\n  c: 2\n").unwrap();
        let a = root.map().unwrap().get("a").unwrap().map().unwrap();
        assert_eq!(a.text("c"), Some("2"));
    }

    #[test]
    fn alias_expansion_and_nesting_are_bounded() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            let aliases = vec![format!("*a{}", level - 1); 10].join(", ");
            text += &format!("a{level}: &a{level} [{aliases}]\n");
        }
        assert!(error_of(&text).contains("anchors make this more"));
        let deep = format!("a: {}{}", "[".repeat(500), "]".repeat(500));
        assert!(parse_one(&deep).is_err());
    }
}
