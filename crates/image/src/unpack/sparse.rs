//! Parses the PAX records with which GNU tar and bsdtar describe sparse files.
//!
//! The sparse map lists the extents of a file that hold data. Format 0.0 has two records for each extent, format 0.1
//! has the whole map in one record, and format 1.0 stores the map inline, before the file's data.

use crate::unpack::metadata::{DataExtent, ExtendedHeaders};
use crate::unpack::tar_reader::BLOCK_BYTES;

const MALFORMED: &str = "the map of its holes is malformed";

pub(crate) struct SparseInfo {
    pub(crate) size: u64,
    /// The data extents, or `None` if the sparse map precedes the file's data (format 1.0).
    pub(crate) extents: Option<Vec<DataExtent>>,
}

/// Parses an entry's sparse records. Returns `None` if the entry is not sparse.
pub(crate) fn parse_sparse_info(
    extended: &ExtendedHeaders,
) -> Option<Result<SparseInfo, &'static str>> {
    let size =
        extended.numeric_value("GNU.sparse.realsize").or(extended.numeric_value("GNU.sparse.size"));
    let is_inline = extended.numeric_value("GNU.sparse.major") == Some(1);
    if size.is_none() && !is_inline {
        return None;
    }
    let extents = match (is_inline, extended.value("GNU.sparse.map")) {
        (true, _) => Ok(None),
        (false, Some(list)) => parse_extents(list.split(|b| *b == b',')).map(Some),
        (false, None) => {
            let records = extended.records.iter();
            let numbers = records.filter_map(|(key, value)| {
                let keys = [&b"GNU.sparse.offset"[..], b"GNU.sparse.numbytes"];
                keys.contains(&key.as_slice()).then_some(value.as_slice())
            });
            parse_extents(numbers).map(Some)
        }
    };
    Some(extents.and_then(|extents| Ok(SparseInfo { size: size.ok_or(MALFORMED)?, extents })))
}

fn parse_extents<'a>(
    numbers: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<DataExtent>, &'static str> {
    let numbers: Option<Vec<u64>> = numbers.map(parse_decimal).collect();
    let numbers = numbers.ok_or(MALFORMED)?;
    if numbers.len() % 2 == 1 {
        return Err(MALFORMED);
    }
    Ok(numbers.as_chunks().0.iter().map(|&[offset, bytes]| DataExtent { offset, bytes }).collect())
}

fn parse_decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// An incremental parser for the sparse map of format 1.0. The map has one number per line: the count of extents, then
/// the offset and length of each.
#[derive(Default)]
pub(crate) struct InlineMapParser {
    text: Vec<u8>,
    line_count: usize,
}

impl InlineMapParser {
    /// Adds one block of the map. Returns the extents once the map is complete.
    pub(crate) fn push_block(
        &mut self,
        block: &[u8; BLOCK_BYTES],
    ) -> Result<Option<Vec<DataExtent>>, &'static str> {
        self.text.extend_from_slice(block);
        self.line_count += block.iter().filter(|byte| **byte == b'\n').count();
        let mut lines = self.text.split(|byte| *byte == b'\n');
        if self.line_count == 0 {
            return Err(MALFORMED);
        }
        let extent_count = lines.next().and_then(parse_decimal).ok_or(MALFORMED)?;
        let number_count =
            usize::try_from(extent_count).ok().and_then(|n| n.checked_mul(2)).ok_or(MALFORMED)?;
        if self.line_count <= number_count {
            return Ok(None);
        }
        parse_extents(lines.take(number_count)).map(Some)
    }
}
