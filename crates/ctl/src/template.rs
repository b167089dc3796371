//! Templates of Go, as far as people use them with `--format`: fields, `json`, `join`, `upper` and the
//! like, pipes, `if`, `range`, literal text. Data is JSON.
//!
//! What is missing is refused when the line is parsed: variables, brackets, `with`, `define`, `printf`.

pub mod docker;
mod functions;
mod render;

use serde_json::Value;

use self::functions::Function;

#[derive(Clone, Debug)]
pub struct Template(Vec<Node>);

#[derive(Clone, Debug)]
enum Node {
    Text(String),
    Print(Pipeline),
    If { on: Pipeline, then: Vec<Node>, otherwise: Vec<Node> },
    Range { over: Pipeline, each: Vec<Node>, otherwise: Vec<Node> },
}

/// Each call gets the result of the one before as its last operand.
type Pipeline = Vec<Call>;

#[derive(Clone, Debug)]
struct Call {
    /// None: the operand itself.
    function: Option<Function>,
    operands: Vec<Operand>,
}

#[derive(Clone, Debug)]
enum Operand {
    /// `.Spec.Name`; empty: `.`
    Field(Vec<String>),
    Literal(Value),
}

/// Text between actions, and actions.
enum Piece<'a> {
    Text(&'a str),
    Action(&'a str),
}

type Pieces<'a> = std::vec::IntoIter<Piece<'a>>;

/// `if` within `if`.
const DEPTH_MAX: usize = 20;

/// What ended a list of nodes.
#[derive(PartialEq, Eq)]
enum Last {
    Text,
    Else,
    End,
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut pieces = pieces(text)?.into_iter();
        match nodes(&mut pieces, 0)? {
            (nodes, Last::Text) => Ok(Self(nodes)),
            _ => Err("`end` or `else` without `if` or `range`".to_owned()),
        }
    }
}

impl Template {
    /// The names after a single dot, wherever they stand.
    pub fn fields(&self) -> Vec<&str> {
        let mut names = Vec::new();
        fields(&self.0, &mut names);
        names
    }
}

fn fields<'a>(nodes: &'a [Node], names: &mut Vec<&'a str>) {
    for node in nodes {
        let (pipeline, inner): (&Pipeline, [&[Node]; 2]) = match node {
            Node::Text(_) => continue,
            Node::Print(pipeline) => (pipeline, [&[], &[]]),
            Node::If { on, then, otherwise } => (on, [then, otherwise]),
            Node::Range { over, each, otherwise } => (over, [each, otherwise]),
        };
        for operand in pipeline.iter().flat_map(|call| &call.operands) {
            if let Operand::Field(path) = operand {
                names.extend(path.first().map(String::as_str));
            }
        }
        inner.into_iter().for_each(|nodes| fields(nodes, names));
    }
}

fn pieces(text: &str) -> Result<Vec<Piece<'_>>, String> {
    let mut pieces = Vec::new();
    let mut rest = text;
    let mut trims = false;
    loop {
        let begin = rest.find("{{");
        let mut before = &rest[..begin.unwrap_or(rest.len())];
        if trims {
            before = before.trim_start();
        }
        let Some(begin) = begin else {
            pieces.push(Piece::Text(before));
            return Ok(pieces);
        };
        let after = &rest[begin + 2..];
        let end = after.find("}}").ok_or("`{{` without `}}`")?;
        let mut action = &after[..end];
        if let Some(trimming) = action.strip_prefix("- ") {
            (before, action) = (before.trim_end(), trimming);
        }
        trims = action.ends_with(" -");
        pieces.push(Piece::Text(before));
        pieces.push(Piece::Action(action.strip_suffix(" -").unwrap_or(action).trim()));
        rest = &after[end + 2..];
    }
}

fn nodes(pieces: &mut Pieces<'_>, depth: usize) -> Result<(Vec<Node>, Last), String> {
    if depth > DEPTH_MAX {
        return Err(format!("`if` and `range` are more than {DEPTH_MAX} deep"));
    }
    let mut nodes = Vec::new();
    while let Some(piece) = pieces.next() {
        let action = match piece {
            Piece::Text("") => continue,
            Piece::Text(text) => {
                nodes.push(Node::Text(text.to_owned()));
                continue;
            }
            Piece::Action(action) => action,
        };
        let (word, rest) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        nodes.push(match word {
            "end" => return Ok((nodes, Last::End)),
            "else" if rest.is_empty() => return Ok((nodes, Last::Else)),
            "if" | "range" => block(word, pipeline(rest)?, pieces, depth + 1)?,
            _ => Node::Print(pipeline(action)?),
        });
    }
    Ok((nodes, Last::Text))
}

fn block(word: &str, on: Pipeline, pieces: &mut Pieces<'_>, depth: usize) -> Result<Node, String> {
    let (then, mut end) = nodes(pieces, depth)?;
    let mut otherwise = Vec::new();
    if end == Last::Else {
        (otherwise, end) = nodes(pieces, depth)?;
    }
    if end != Last::End {
        return Err(format!("`{word}` without `end`"));
    }
    Ok(match word {
        "if" => Node::If { on, then, otherwise },
        _ => Node::Range { over: on, each: then, otherwise },
    })
}

fn pipeline(text: &str) -> Result<Pipeline, String> {
    let mut calls = vec![Vec::new()];
    for word in words(text)? {
        match (word, calls.last_mut()) {
            ("|", _) => calls.push(Vec::new()),
            (word, Some(call)) => call.push(word),
            (_, None) => {}
        }
    }
    calls.into_iter().map(|words| call(&words)).collect()
}

fn call(words: &[&str]) -> Result<Call, String> {
    let (first, rest) = words.split_first().ok_or("`{{}}` is empty")?;
    match operand(first) {
        Ok(operand) if rest.is_empty() => Ok(Call { function: None, operands: vec![operand] }),
        Ok(_) => Err(format!("`{first}` is no function")),
        Err(_) => {
            let operands = rest.iter().map(|word| operand(word)).collect::<Result<_, _>>()?;
            Ok(Call { function: Some(Function::named(first)?), operands })
        }
    }
}

/// Words at blanks; a text in quotes is one.
fn words(text: &str) -> Result<Vec<&str>, String> {
    let mut words = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '|' => 1,
            '"' | '`' => {
                let end = rest[1..].find(first).ok_or_else(|| format!("{rest} has no end"))?;
                end + 2
            }
            _ => rest.find(|c: char| c.is_whitespace() || c == '|').unwrap_or(rest.len()),
        };
        words.push(&rest[..end]);
        rest = rest[end..].trim_start();
    }
    Ok(words)
}

fn operand(word: &str) -> Result<Operand, String> {
    if let Some(path) = word.strip_prefix('.') {
        let names = path.split('.').map(str::to_owned);
        return match path {
            "" => Ok(Operand::Field(Vec::new())),
            _ if names.clone().all(|name| is_name(&name)) => Ok(Operand::Field(names.collect())),
            _ => Err(format!("`{word}` is no field")),
        };
    }
    let quoted = |quote: char| word.strip_prefix(quote).and_then(|text| text.strip_suffix(quote));
    if let Some(text) = quoted('"').or_else(|| quoted('`')) {
        return Ok(Operand::Literal(Value::from(text)));
    }
    let number: i64 = word.parse().map_err(|_| format!("`{word}` is no field, text or number"))?;
    Ok(Operand::Literal(Value::from(number)))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests;
