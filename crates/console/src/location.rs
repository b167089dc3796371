//! The addresses of pages. Every view has its own address, which includes its filter, period and page number.

use std::fmt;

use maud::ToHtml;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// A path and a query on the console's own host. It is stored decoded, so a name cannot change its structure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    segments: Vec<String>,
    query: Vec<(String, String)>,
}

impl Url {
    pub fn root() -> Self {
        Self::default()
    }

    pub fn parse(path: &str, query: &[u8]) -> Self {
        let segments = path.split('/').filter(|segment| !segment.is_empty());
        Self {
            segments: segments
                .map(|segment| percent_decode_str(segment).decode_utf8_lossy().into_owned())
                .collect(),
            query: form_urlencoded::parse(query).into_owned().collect(),
        }
    }

    #[must_use]
    pub fn join(mut self, segment: &str) -> Self {
        self.segments.extend((!segment.is_empty()).then(|| segment.to_owned()));
        self
    }

    /// Sets a query parameter. An empty value removes it.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        let value = value.to_string();
        self.query.retain(|(other, _)| other != name);
        self.query.extend((!value.is_empty()).then(|| (name.to_owned(), value)));
        self
    }

    /// Returns this path with the query of `other`.
    #[must_use]
    pub fn with_query_of(self, other: Self) -> Self {
        Self { query: other.query, ..self }
    }

    pub fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    /// Returns the value of a query parameter, or an empty string.
    pub fn get(&self, name: &str) -> &str {
        self.query.iter().find(|(other, _)| other == name).map_or("", |(_, value)| value)
    }

    pub fn query(&self) -> &[(String, String)] {
        &self.query
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.segments.is_empty() {
            f.write_str("/")?;
        }
        for segment in &self.segments {
            write!(f, "/{}", utf8_percent_encode(segment, ESCAPED_IN_PATH))?;
        }
        if self.query.is_empty() {
            return Ok(());
        }
        write!(
            f,
            "?{}",
            form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.query).finish()
        )
    }
}

impl ToHtml for Url {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(maud::display(self));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_change_the_structure_of_an_address() {
        let url = Url::root().join("").join("/other.example").join("a?b#c").with("q", "x&y=1 ");
        assert_eq!(url.to_string(), "/%2Fother.example/a%3Fb%23c?q=x%26y%3D1+");
        assert_eq!(Url::parse("/%2Fother.example/a%3Fb%23c", b"q=x%26y%3D1+"), url);
    }
}
