//! Interpolates variables in values: `$X`, `${X}`, `${X:-default}` and similar forms.

use std::borrow::Cow;

/// Looks up a variable's value, and returns `None` if the variable is not set.
pub type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Interpolates the variables in `text`. An unset variable without a default expands to an empty string and is added to
/// `unset`.
pub fn interpolate(
    text: &str,
    lookup: VariableLookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, String> {
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        output.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            output.push('$');
            rest = after;
        } else if let Some(inside) = after.strip_prefix('{') {
            let end = find_closing_brace(inside)
                .ok_or("a `${` has no `}`; for a dollar sign write `$$`")?;
            output += &evaluate(&inside[..end], lookup, unset)?;
            rest = &inside[end + 1..];
        } else {
            let (name, after) = split_name(after);
            match name {
                // A `$` without a name, as in `$(date)`, is left for the shell.
                "" => output.push('$'),
                name => output += &lookup_or_empty(name, lookup, unset),
            }
            rest = after;
        }
    }
    output.push_str(rest);
    Ok(output)
}

/// Escapes the dollar signs of password hashes in route credentials (`x-routes` and Traefik's authentication labels).
/// Otherwise parts of a hash such as `$apr1$salt$digest` would be interpolated as variables, even inside
/// `${X:-default}`, and every login would fail. All other values are interpolated as in Compose.
pub fn escape_password_hashes<'a>(key: &str, text: &'a str) -> Cow<'a, str> {
    let label = if key == "labels" { text.split('=').next().unwrap_or_default() } else { key };
    let label = label.to_ascii_lowercase();
    if key != "x-routes" && !(label.starts_with("traefik.") && label.contains("auth")) {
        return Cow::Borrowed(text);
    }
    let (mut escaped, mut rest) = (String::new(), text);
    while let Some(start) = rest.find('$') {
        let (before, tail) = rest.split_at(start);
        let end = tail.find(|c: char| !c.is_ascii_alphanumeric() && !"$./".contains(c));
        let (word, after) = tail.split_at(end.unwrap_or(tail.len()));
        let is_hash = match word.split('$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2y", _, digest] => digest.len() == 53,
            ["", "apr1", _, digest] => digest.len() == 22,
            _ => false,
        };
        escaped.extend([before, &word.replace('$', if is_hash { "$$" } else { "$" })]);
        rest = after;
    }
    Cow::Owned(escaped + rest)
}

/// Splits `text` into the leading variable name and the rest.
fn split_name(text: &str) -> (&str, &str) {
    let is_name_char = |(index, c): (usize, char)| {
        c == '_' || c.is_ascii_alphabetic() || (index > 0 && c.is_ascii_digit())
    };
    let end = text
        .char_indices()
        .find(|entry| !is_name_char(*entry))
        .map_or(text.len(), |(index, _)| index);
    text.split_at(end)
}

/// Returns the position of the `}` that closes an already opened `${`. A default value may contain braces, as in
/// `${X:-{}}`. If its braces are unbalanced, a `{` opens a nesting level only after a `$`.
fn find_closing_brace(text: &str) -> Option<usize> {
    let find_end = |opens_level: fn(char) -> bool| {
        let mut depth = 0;
        let mut previous = ' ';
        for (index, c) in text.char_indices() {
            match c {
                '{' if opens_level(previous) => depth += 1,
                '}' if depth == 0 => return Some(index),
                '}' => depth -= 1,
                _ => {}
            }
            previous = c;
        }
        None
    };
    find_end(|_| true).or_else(|| find_end(|previous| previous == '$'))
}

fn lookup_or_empty(name: &str, lookup: VariableLookup<'_>, unset: &mut Vec<String>) -> String {
    lookup(name).unwrap_or_else(|| {
        unset.push(name.to_owned());
        String::new()
    })
}

/// Evaluates the expression inside `${…}`.
fn evaluate(
    inside: &str,
    lookup: VariableLookup<'_>,
    unset: &mut Vec<String>,
) -> Result<String, String> {
    let syntax_error = || {
        let forms = "write ${NAME}, ${NAME:-default} or ${NAME:?message}; for a dollar sign `$$`";
        format!("`${{{inside}}}` is no variable; {forms}")
    };
    let (name, rest) = split_name(inside);
    if name.is_empty() {
        return Err(syntax_error());
    }
    if rest.is_empty() {
        return Ok(lookup_or_empty(name, lookup, unset));
    }
    // With a colon, an empty value counts as unset.
    let (rest, variable_value) = match rest.strip_prefix(':') {
        Some(rest) => (rest, lookup(name).filter(|value| !value.is_empty())),
        None => (rest, lookup(name)),
    };
    match (rest.chars().next(), variable_value) {
        (Some('-' | '?'), Some(value)) => Ok(value),
        (Some('-'), None) | (Some('+'), Some(_)) => interpolate(&rest[1..], lookup, unset),
        (Some('+'), None) => Ok(String::new()),
        (Some('?'), None) => {
            let message = interpolate(&rest[1..], lookup, unset)?;
            let message = if message.is_empty() { "the file needs it" } else { &message };
            Err(format!("variable {name} is not set: {message}"))
        }
        _ => Err(syntax_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        let lookup = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        interpolate(text, &lookup, &mut Vec::new())
    }

    #[test]
    fn expressions_are_interpolated_like_compose() {
        for (text, expected) in [
            ("$A-x ${A}b $$A", "a-x ab $A"),
            ("${B:-d} ${B-d} ${EMPTY:-d} ${EMPTY-d}", "d d d "),
            ("${B:-${A}/${C:-x}}", "a/x"),
            ("${A:+other}${B:+other}${EMPTY+e}", "othere"),
            ("${A:?needed}", "a"),
            ("${B:-}", ""),
            ("$$(date) 100%", "$(date) 100%"),
            ("$(date) ^x$ $1", "$(date) ^x$ $1"),
            ("${B:-{}}", "{}"),
            ("${A:-{\"a\": {}}}", "a"),
            ("${B:-{\"a\": ${A}}}", "{\"a\": a}"),
            ("${B:-{}", "{"),
        ] {
            assert_eq!(expand(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_suggest_a_fix() {
        assert_eq!(expand("${B:?set it}"), Err("variable B is not set: set it".to_owned()));
        assert!(expand("${B?}").unwrap_err().contains("B is not set"));
        for text in ["${A", "${}", "${A b}", "${1}"] {
            assert!(expand(text).unwrap_err().contains("$$"), "{text}");
        }
        let mut unset = Vec::new();
        assert_eq!(interpolate("x${NO}$NO2", &|_| None, &mut unset).as_deref(), Ok("x"));
        assert_eq!(unset, ["NO", "NO2"]);
    }
}
