//! The subset of Go templates that is commonly used with `--format`: fields, functions such as `json`, `join` and
//! `upper`, pipes, `if`, `range` and literal text. The data is JSON.
//!
//! Unsupported syntax is rejected when the command line is parsed: variables, parentheses, `with`, `define` and
//! `printf`.

pub mod docker;
mod functions;
mod render;

use serde_json::Value;

use self::functions::TemplateFunction;

#[derive(Clone, Debug)]
pub struct Template(Vec<TemplateNode>);

#[derive(Clone, Debug)]
enum TemplateNode {
    Text(String),
    Print(Pipeline),
    If { condition: Pipeline, then: Vec<TemplateNode>, otherwise: Vec<TemplateNode> },
    Range { collection: Pipeline, body: Vec<TemplateNode>, otherwise: Vec<TemplateNode> },
}

/// A sequence of calls. Each call receives the previous result as its last operand.
type Pipeline = Vec<PipelineCall>;

#[derive(Clone, Debug)]
struct PipelineCall {
    /// `None` if the call consists of a single operand, which is then its result.
    function: Option<TemplateFunction>,
    operands: Vec<Operand>,
}

#[derive(Clone, Debug)]
enum Operand {
    /// A field path such as `.Spec.Name`. The empty path is `.`.
    Field(Vec<String>),
    Literal(Value),
}

/// A lexical token: literal text, or the content of a `{{…}}` action.
enum TemplateToken<'a> {
    Text(&'a str),
    Action(&'a str),
}

type TokenIter<'a> = std::vec::IntoIter<TemplateToken<'a>>;

/// Maximum nesting depth of `if` and `range`.
const DEPTH_MAX: usize = 20;

/// The token that ended a list of nodes.
#[derive(PartialEq, Eq)]
enum BlockTerminator {
    Eof,
    Else,
    End,
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut tokens = tokenize(text)?.into_iter();
        match parse_nodes(&mut tokens, 0)? {
            (nodes, BlockTerminator::Eof) => Ok(Self(nodes)),
            _ => Err("`end` or `else` without `if` or `range`".to_owned()),
        }
    }
}

impl Template {
    /// Returns the first name of every field path in the template, including nested blocks.
    pub fn fields(&self) -> Vec<&str> {
        let mut names = Vec::new();
        collect_fields(&self.0, &mut names);
        names
    }
}

fn collect_fields<'a>(nodes: &'a [TemplateNode], names: &mut Vec<&'a str>) {
    for node in nodes {
        let (pipeline, blocks): (&Pipeline, [&[TemplateNode]; 2]) = match node {
            TemplateNode::Text(_) => continue,
            TemplateNode::Print(pipeline) => (pipeline, [&[], &[]]),
            TemplateNode::If { condition, then, otherwise } => (condition, [then, otherwise]),
            TemplateNode::Range { collection, body, otherwise } => (collection, [body, otherwise]),
        };
        for operand in pipeline.iter().flat_map(|call| &call.operands) {
            if let Operand::Field(path) = operand {
                names.extend(path.first().map(String::as_str));
            }
        }
        blocks.into_iter().for_each(|nodes| collect_fields(nodes, names));
    }
}

fn tokenize(text: &str) -> Result<Vec<TemplateToken<'_>>, String> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let mut trim_next = false;
    loop {
        let begin = rest.find("{{");
        let mut before = &rest[..begin.unwrap_or(rest.len())];
        if trim_next {
            before = before.trim_start();
        }
        let Some(begin) = begin else {
            tokens.push(TemplateToken::Text(before));
            return Ok(tokens);
        };
        let after = &rest[begin + 2..];
        let end = after.find("}}").ok_or("`{{` without `}}`")?;
        let mut action = &after[..end];
        if let Some(stripped) = action.strip_prefix("- ") {
            (before, action) = (before.trim_end(), stripped);
        }
        trim_next = action.ends_with(" -");
        tokens.push(TemplateToken::Text(before));
        tokens.push(TemplateToken::Action(action.strip_suffix(" -").unwrap_or(action).trim()));
        rest = &after[end + 2..];
    }
}

fn parse_nodes(
    tokens: &mut TokenIter<'_>,
    depth: usize,
) -> Result<(Vec<TemplateNode>, BlockTerminator), String> {
    if depth > DEPTH_MAX {
        return Err(format!("`if` and `range` are more than {DEPTH_MAX} deep"));
    }
    let mut nodes = Vec::new();
    while let Some(token) = tokens.next() {
        let action = match token {
            TemplateToken::Text("") => continue,
            TemplateToken::Text(text) => {
                nodes.push(TemplateNode::Text(text.to_owned()));
                continue;
            }
            TemplateToken::Action(action) => action,
        };
        let (keyword, rest) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        nodes.push(match keyword {
            "end" => return Ok((nodes, BlockTerminator::End)),
            "else" if rest.is_empty() => return Ok((nodes, BlockTerminator::Else)),
            "if" | "range" => parse_block(keyword, parse_pipeline(rest)?, tokens, depth + 1)?,
            _ => TemplateNode::Print(parse_pipeline(action)?),
        });
    }
    Ok((nodes, BlockTerminator::Eof))
}

fn parse_block(
    keyword: &str,
    argument: Pipeline,
    tokens: &mut TokenIter<'_>,
    depth: usize,
) -> Result<TemplateNode, String> {
    let (then, mut terminator) = parse_nodes(tokens, depth)?;
    let mut otherwise = Vec::new();
    if terminator == BlockTerminator::Else {
        (otherwise, terminator) = parse_nodes(tokens, depth)?;
    }
    if terminator != BlockTerminator::End {
        return Err(format!("`{keyword}` without `end`"));
    }
    Ok(match keyword {
        "if" => TemplateNode::If { condition: argument, then, otherwise },
        _ => TemplateNode::Range { collection: argument, body: then, otherwise },
    })
}

fn parse_pipeline(text: &str) -> Result<Pipeline, String> {
    let mut call_words = vec![Vec::new()];
    for word in split_words(text)? {
        match (word, call_words.last_mut()) {
            ("|", _) => call_words.push(Vec::new()),
            (word, Some(call)) => call.push(word),
            (_, None) => {}
        }
    }
    call_words.into_iter().map(|words| parse_call(&words)).collect()
}

fn parse_call(words: &[&str]) -> Result<PipelineCall, String> {
    let (first, rest) = words.split_first().ok_or("`{{}}` is empty")?;
    match parse_operand(first) {
        Ok(operand) if rest.is_empty() => {
            Ok(PipelineCall { function: None, operands: vec![operand] })
        }
        Ok(_) => Err(format!("`{first}` is no function")),
        Err(_) => {
            let operands = rest.iter().map(|word| parse_operand(word)).collect::<Result<_, _>>()?;
            Ok(PipelineCall { function: Some(TemplateFunction::from_name(first)?), operands })
        }
    }
}

/// Splits an action at whitespace and `|`. A quoted string is one word.
fn split_words(text: &str) -> Result<Vec<&str>, String> {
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

fn parse_operand(word: &str) -> Result<Operand, String> {
    if let Some(path) = word.strip_prefix('.') {
        let names = path.split('.').map(str::to_owned);
        return match path {
            "" => Ok(Operand::Field(Vec::new())),
            _ if names.clone().all(|name| is_identifier(&name)) => {
                Ok(Operand::Field(names.collect()))
            }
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

fn is_identifier(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests;
