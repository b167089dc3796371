//! Pagination of long lists.

/// Default and maximum number of objects on a page.
const PAGE_SIZE_MAX: usize = 1000;
/// Size limit of a page, which the last object may exceed. It is well below the clients' default message limit.
const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

pub fn page_limit(requested: u32) -> usize {
    match usize::try_from(requested) {
        Ok(requested @ 1..PAGE_SIZE_MAX) => requested,
        _ => PAGE_SIZE_MAX,
    }
}

/// Returns the objects that fit on the first page, and whether more follow.
pub fn take_page<T: prost::Message>(
    objects: impl Iterator<Item = T>,
    limit: usize,
) -> (Vec<T>, bool) {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for object in objects {
        if page.len() >= limit || bytes >= PAGE_BYTES_MAX {
            return (page, true);
        }
        bytes += object.encoded_len();
        page.push(object);
    }
    (page, false)
}
