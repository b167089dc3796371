//! Long lists are returned in pages.

/// Objects on a page unless fewer are asked for.
const PAGE_MAX: usize = 1000;
/// Bytes of a page, give or take one object: well under what clients read by default.
const PAGE_BYTES: usize = 2 * 1024 * 1024;

pub fn page_limit(asked: u32) -> usize {
    match usize::try_from(asked) {
        Ok(asked @ 1..PAGE_MAX) => asked,
        _ => PAGE_MAX,
    }
}

/// The first objects, as many as a page may hold, and whether others follow.
pub fn page<T: prost::Message>(objects: impl Iterator<Item = T>, limit: usize) -> (Vec<T>, bool) {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for object in objects {
        if page.len() >= limit || bytes >= PAGE_BYTES {
            return (page, true);
        }
        bytes += object.encoded_len();
        page.push(object);
    }
    (page, false)
}
