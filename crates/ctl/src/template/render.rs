//! Evaluates a parsed template against JSON data.

use serde_json::Value;

use super::{Operand, PipelineCall, Template, TemplateNode};

impl Template {
    pub fn render(&self, data: &Value) -> Result<String, String> {
        let mut output = String::new();
        render_nodes(&self.0, data, &mut output)?;
        Ok(output)
    }
}

fn render_nodes(nodes: &[TemplateNode], data: &Value, output: &mut String) -> Result<(), String> {
    for node in nodes {
        match node {
            TemplateNode::Text(literal) => output.push_str(literal),
            TemplateNode::Print(pipeline) => {
                output.push_str(&format_value(&evaluate(pipeline, data)?))
            }
            TemplateNode::If { condition, then, otherwise } => {
                let branch = if is_falsy(&evaluate(condition, data)?) { otherwise } else { then };
                render_nodes(branch, data, output)?;
            }
            TemplateNode::Range { collection, body, otherwise } => {
                match evaluate(collection, data)? {
                    empty if is_falsy(&empty) => render_nodes(otherwise, data, output)?,
                    Value::Array(items) => {
                        items.iter().try_for_each(|item| render_nodes(body, item, output))?;
                    }
                    Value::Object(items) => {
                        items.values().try_for_each(|item| render_nodes(body, item, output))?;
                    }
                    other => {
                        return Err(format!(
                            "`range` takes a list or a map, not {}",
                            format_value(&other)
                        ));
                    }
                }
            }
        }
    }
    Ok(())
}

fn evaluate(pipeline: &[PipelineCall], data: &Value) -> Result<Value, String> {
    let mut piped: Option<Value> = None;
    for PipelineCall { function, operands } in pipeline {
        let mut args = operands
            .iter()
            .map(|operand| match operand {
                Operand::Field(path) => resolve_field(path, data),
                Operand::Literal(value) => Ok(value.clone()),
            })
            .collect::<Result<Vec<Value>, String>>()?;
        args.extend(piped.take());
        piped = match function {
            Some(function) => Some(function.call(&args)?),
            None => args.into_iter().next(),
        };
    }
    Ok(piped.unwrap_or_default())
}

/// Resolves a field path. Capitalized names are fields and must exist; other names are user-defined keys, such as
/// labels, and may be missing.
fn resolve_field(path: &[String], data: &Value) -> Result<Value, String> {
    let mut value = data;
    for name in path {
        value = match value.get(name) {
            Some(value) => value,
            None if value.is_null() || !name.starts_with(|c: char| c.is_uppercase()) => {
                &Value::Null
            }
            None => return Err(unknown_field_error(name, value)),
        };
    }
    Ok(value.clone())
}

fn unknown_field_error(name: &str, parent: &Value) -> String {
    let known = parent.as_object().into_iter().flat_map(|map| map.keys());
    let known: Vec<String> = known.map(|name| format!(".{name}")).collect();
    match known.as_slice() {
        [] => format!("there is no field .{name}"),
        known => format!("there is no field .{name}; there are {}", known.join(", ")),
    }
}

/// Returns whether Go templates treat the value as empty, and therefore false.
pub fn is_falsy(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(items) => items.is_empty(),
    }
}

/// Formats a value as Go templates print it.
pub fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(format_value).collect::<Vec<_>>().join(" "))
        }
        Value::Object(items) => {
            let items: Vec<String> =
                items.iter().map(|(key, value)| format!("{key}:{}", format_value(value))).collect();
            format!("map[{}]", items.join(" "))
        }
        other => other.to_string(),
    }
}
