//! Parses `WWW-Authenticate` headers as leniently as other clients do. The parser tolerates stray whitespace, non-ASCII
//! characters and syntax errors after the relevant challenge.

use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AuthChallenge {
    /// Authentication scheme, in lower case.
    pub(super) scheme: String,
    /// Parameters, with their names in lower case.
    params: Vec<(String, String)>,
}

impl AuthChallenge {
    pub(super) fn from_headers(headers: &HeaderMap) -> Vec<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter();
        values.flat_map(|text| parse(&String::from_utf8_lossy(text.as_bytes()))).collect()
    }

    /// Returns the value of a parameter. An empty value counts as absent.
    pub(super) fn param(&self, name: &str) -> Option<&str> {
        let found = self.params.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    pub(super) fn remove_param(&mut self, name: &str) {
        self.params.retain(|(key, _)| key != name);
    }
}

/// Parses one header value. A token followed by `=` is a parameter of the preceding scheme; any other token starts a
/// new challenge.
pub(crate) fn parse(text: &str) -> Vec<AuthChallenge> {
    const WHITESPACE: [char; 2] = [' ', '\t'];
    let mut challenges: Vec<AuthChallenge> = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',', '"']);
        if rest.is_empty() {
            return challenges;
        }
        let end = rest.find([' ', '\t', ',', '=', '"']).unwrap_or(rest.len());
        let (token, after) = rest.split_at(end);
        let token = token.to_ascii_lowercase();
        let Some(value) = after.trim_start_matches(WHITESPACE).strip_prefix('=') else {
            challenges.push(AuthChallenge { scheme: token, params: Vec::new() });
            rest = after;
            continue;
        };
        let (value, after) = read_value(value.trim_start_matches(WHITESPACE));
        if let Some(challenge) = challenges.last_mut() {
            challenge.params.push((token, value));
        }
        rest = after;
    }
}

/// Reads a quoted or unquoted value and returns it with the remaining input.
fn read_value(text: &str) -> (String, &str) {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_at(text.find([' ', '\t', ',']).unwrap_or(text.len()));
        return (value.to_owned(), rest);
    };
    let mut value = String::new();
    let mut chars = quoted.char_indices();
    while let Some((index, ch)) = chars.next() {
        match ch {
            '"' => return (value, &quoted[index + 1..]),
            '\\' => value.extend(chars.next().map(|(_, ch)| ch)),
            ch => value.push(ch),
        }
    }
    (value, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers RFC 9110, 11.6.1, and the ways in which real registries deviate from it.
    #[test]
    fn challenges_are_parsed_leniently() {
        let bearer = r#"Bearer realm="https://a/token",service="s",scope="repository:a:pull""#;
        for text in [
            bearer,
            &bearer.replace("Bearer ", "BEARER   ").replace(',', " , "),
            &format!("Negotiate, Basic realm=\"x, y=\\\"z\\\"\", {bearer}"),
            &format!("Negotiate oYG2MIG==, {bearer},error=\"insufficient_scope\""),
            &format!("{bearer}, Basic"),
            &format!("{bearer}, Basic realm=\"never closed"),
        ] {
            let challenges = parse(text);
            let parsed = challenges.iter().find(|challenge| challenge.scheme == "bearer").unwrap();
            assert_eq!(parsed.param("realm"), Some("https://a/token"), "{text}");
            assert_eq!(parsed.param("service"), Some("s"), "{text}");
            assert_eq!(parsed.param("scope"), Some("repository:a:pull"), "{text}");
        }
        for text in
            ["Basic", "basic realm=Authorization Required", "BASIC realm=\"Geschützter Bereich\""]
        {
            assert_eq!(parse(text)[0].scheme, "basic", "{text}");
        }
        assert_eq!(parse(r#"Bearer realm="r",scope="""#)[0].param("scope"), None);
        assert_eq!(parse(" ,, "), []);
    }
}
