//! Finds an object as a swarm does: by id, then by name, then by the beginning of an id.

use crate::error::Error;

/// The candidates are (id, name, object).
pub fn find<T>(
    kind: &str,
    wanted: &str,
    candidates: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>, T)>,
) -> Result<T, Error> {
    let (mut by_name, mut by_prefix) = (Vec::new(), Vec::new());
    for (id, name, object) in candidates {
        if id.as_ref() == wanted {
            return Ok(object);
        } else if name.as_ref() == wanted {
            by_name.push(object);
        } else if id.as_ref().starts_with(wanted) {
            by_prefix.push(object);
        }
    }
    let mut found = if by_name.is_empty() { by_prefix } else { by_name };
    match (found.len(), found.pop()) {
        (1, Some(object)) => Ok(object),
        (0, _) => Err(Error::not_found(kind, wanted)),
        (count, _) => Err(Error::invalid(format!(
            "{kind} {wanted} is ambiguous ({count} matches found); give its whole id"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_comes_before_a_name_and_that_before_a_prefix() {
        let all = [("abc", "abd", 1), ("abd", "ab", 2)];
        let found = |wanted| find("node", wanted, all.into_iter()).map_err(|it| it.status.as_u16());
        assert_eq!(["abd", "ab", "a", "x"].map(found), [Ok(2), Ok(2), Err(400), Err(404)]);
    }
}
