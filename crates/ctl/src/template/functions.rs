//! The built-in functions of templates.

use serde_json::Value;

use super::render::{format_value, is_falsy};

#[derive(Clone, Copy, Debug)]
pub struct TemplateFunction {
    name: &'static str,
    arity: usize,
    call: fn(&[Value]) -> Result<Value, String>,
}

const FUNCTIONS: &[TemplateFunction] = &[
    builtin("eq", 2, |args| Ok(Value::from(format_value(&args[0]) == format_value(&args[1])))),
    builtin("index", 2, |args| Ok(index(&args[0], &args[1]))),
    builtin("join", 2, join),
    builtin("json", 1, |args| Ok(Value::from(args[0].to_string()))),
    builtin("len", 1, len),
    builtin("lower", 1, |args| Ok(Value::from(format_value(&args[0]).to_lowercase()))),
    builtin("ne", 2, |args| Ok(Value::from(format_value(&args[0]) != format_value(&args[1])))),
    builtin("not", 1, |args| Ok(Value::from(is_falsy(&args[0])))),
    builtin("println", 1, |args| Ok(Value::from(format_value(&args[0]) + "\n"))),
    builtin("title", 1, |args| Ok(Value::from(title(&format_value(&args[0]))))),
    builtin("upper", 1, |args| Ok(Value::from(format_value(&args[0]).to_uppercase()))),
];

const fn builtin(
    name: &'static str,
    arity: usize,
    call: fn(&[Value]) -> Result<Value, String>,
) -> TemplateFunction {
    TemplateFunction { name, arity, call }
}

impl TemplateFunction {
    pub fn from_name(name: &str) -> Result<Self, String> {
        let found = FUNCTIONS.iter().find(|function| function.name == name);
        found.copied().ok_or_else(|| {
            let known: Vec<&str> = FUNCTIONS.iter().map(|function| function.name).collect();
            format!(
                "`{name}` is not known; write a field, such as `.Name`, or {}",
                known.join(", ")
            )
        })
    }

    pub fn call(&self, operands: &[Value]) -> Result<Value, String> {
        let Self { name, arity, call } = self;
        if operands.len() != *arity {
            return Err(format!("`{name}` takes {arity} values, not {}", operands.len()));
        }
        call(operands)
    }
}

fn index(container: &Value, key: &Value) -> Value {
    let found = match key {
        Value::Number(_) => key
            .as_u64()
            .and_then(|position| usize::try_from(position).ok())
            .and_then(|position| container.get(position)),
        key => container.get(key.as_str().unwrap_or_default()),
    };
    found.cloned().unwrap_or(Value::Null)
}

/// Go's argument order is list, separator, but a pipe passes the list last, so both orders are accepted.
fn join(args: &[Value]) -> Result<Value, String> {
    let (list, separator) = match args {
        [Value::Array(list), separator] | [separator, Value::Array(list)] => (list, separator),
        _ => return Err("`join` takes a list and a text".to_owned()),
    };
    let parts: Vec<String> = list.iter().map(format_value).collect();
    Ok(Value::from(parts.join(&format_value(separator))))
}

fn len(args: &[Value]) -> Result<Value, String> {
    match &args[0] {
        Value::Array(list) => Ok(Value::from(list.len())),
        Value::Object(map) => Ok(Value::from(map.len())),
        Value::String(text) => Ok(Value::from(text.len())),
        Value::Null => Ok(Value::from(0)),
        _ => Err("`len` takes a list, a map or a text".to_owned()),
    }
}

fn title(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map(|first| first.to_uppercase().chain(chars).collect()).unwrap_or_default()
}
