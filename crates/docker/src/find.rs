//! Finds an object as Swarm does: by ID, then by name, then by ID prefix.

use crate::error::DockerError;

/// Returns the only candidate that matches `query`. Each candidate is a tuple of ID, name and object.
pub fn find<T>(
    kind: &str,
    query: &str,
    candidates: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>, T)>,
) -> Result<T, DockerError> {
    let (mut by_name, mut by_prefix) = (Vec::new(), Vec::new());
    for (id, name, object) in candidates {
        if id.as_ref() == query {
            return Ok(object);
        } else if name.as_ref() == query {
            by_name.push(object);
        } else if id.as_ref().starts_with(query) {
            by_prefix.push(object);
        }
    }
    let mut found = if by_name.is_empty() { by_prefix } else { by_name };
    match (found.len(), found.pop()) {
        (1, Some(object)) => Ok(object),
        (0, _) => Err(DockerError::not_found(kind, query)),
        (count, _) => Err(DockerError::invalid(format!(
            "{kind} {query} is ambiguous ({count} matches found); give its whole id"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_prefers_id_then_name_then_prefix() {
        let all = [("abc", "abd", 1), ("abd", "ab", 2)];
        let lookup =
            |query| find("node", query, all.into_iter()).map_err(|error| error.status.as_u16());
        assert_eq!(["abd", "ab", "a", "x"].map(lookup), [Ok(2), Ok(2), Err(400), Err(404)]);
    }
}
