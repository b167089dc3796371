//! Parses the metadata of one tar entry from its headers.

use tar::{EntryType, Header};

use crate::error::{ImageError, Result};

const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
const MAX_PATH_BYTES: usize = 4096;
const MAX_NAME_BYTES: usize = 255;
/// Timestamps are clamped to this value (the year 36812). Later ones are implausible, and some file systems reject
/// them.
const MAX_TIMESTAMP: i64 = 1 << 40;

/// Seconds and nanoseconds since the epoch.
pub(crate) type Timestamp = (i64, i64);

/// The components of a path. None of them is `.`, `..` or empty.
pub(crate) type PathComponents = Vec<Vec<u8>>;

/// A range of a sparse file that holds data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DataExtent {
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

#[derive(Debug)]
pub(crate) struct EntryMetadata {
    pub(crate) kind: EntryType,
    /// The entry's path, which is empty for the root directory.
    pub(crate) path: PathComponents,
    pub(crate) link_target: Option<Vec<u8>>,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mtime: Timestamp,
    pub(crate) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Size of the unpacked file.
    pub(crate) size: u64,
    /// The data extents, if the file is sparse.
    pub(crate) extents: Option<Vec<DataExtent>>,
    /// The path as text, for error messages.
    pub(crate) name: String,
}

/// The PAX records and GNU long names that precede an entry and apply to it.
#[derive(Debug, Default)]
pub(crate) struct ExtendedHeaders {
    pub(crate) records: Vec<(Vec<u8>, Vec<u8>)>,
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
}

impl ExtendedHeaders {
    pub(crate) fn add(&mut self, kind: EntryType, mut data: Vec<u8>) -> Result<(), &'static str> {
        if kind == EntryType::XHeader {
            return parse_records(&data, &mut self.records);
        }
        data.truncate(data.iter().position(|byte| *byte == 0).unwrap_or(data.len()));
        match kind {
            EntryType::GNULongLink => self.link = Some(data),
            _ => self.path = Some(data),
        }
        Ok(())
    }

    /// Returns the value of the last PAX record with this key. An empty value unsets the key.
    pub(crate) fn value(&self, key: &str) -> Option<&[u8]> {
        let found = self.records.iter().rev().find(|(k, _)| k == key.as_bytes());
        found.map(|(_, value)| value.as_slice()).filter(|value| !value.is_empty())
    }

    pub(crate) fn numeric_value(&self, key: &str) -> Option<u64> {
        std::str::from_utf8(self.value(key)?).ok()?.parse().ok()
    }
}

impl EntryMetadata {
    pub(crate) fn parse(header: &Header, extended: &ExtendedHeaders) -> Result<Self> {
        let path = extended.value("GNU.sparse.name").or(extended.value("path"));
        let path = path.or(extended.path.as_deref()).map(<[u8]>::to_vec);
        let raw_path = path.unwrap_or_else(|| header.path_bytes().into_owned());
        let name = String::from_utf8_lossy(&raw_path).into_owned();
        let path = split(&raw_path, &name)?;
        let link_target =
            extended.value("linkpath").or(extended.link.as_deref()).map(<[u8]>::to_vec);
        let link_target = link_target
            .or_else(|| header.link_name_bytes().map(|link_target| link_target.into_owned()));
        let base_header = header.as_old();
        let parse_id = |key: &str, field: &[u8], label: &str| {
            let id = extended.numeric_value(key).or_else(|| parse_unsigned(field));
            let id = id.and_then(|id| u32::try_from(id).ok());
            id.ok_or_else(|| {
                ImageError::malformed(&name, format!("its {label} is no number of 32 bits"))
            })
        };
        let mode = parse_unsigned(&base_header.mode);
        let mode = mode.ok_or_else(|| ImageError::malformed(&name, "its mode is no number"))?;
        let mtime = match extended.value("mtime").and_then(parse_timestamp) {
            Some(mtime) => mtime,
            None => (parse_signed(&base_header.mtime).unwrap_or_default(), 0),
        };
        let kind = match header.entry_type() {
            // Old archives have no directory type and mark directories with a trailing slash.
            EntryType::Regular if raw_path.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };
        Ok(Self {
            kind,
            path,
            link_target,
            mode: (mode & 0o7777) as u32,
            uid: parse_id("uid", &base_header.uid, "owner")?,
            gid: parse_id("gid", &base_header.gid, "group")?,
            mtime: (mtime.0.clamp(-MAX_TIMESTAMP, MAX_TIMESTAMP), mtime.1),
            xattrs: allowed_xattrs(&extended.records),
            size: 0,
            extents: None,
            name,
        })
    }

    /// Marks the entry as a sparse file. The extents must be in order and within `size`.
    pub(crate) fn set_sparse(
        &mut self,
        size: Option<u64>,
        extents: Vec<DataExtent>,
    ) -> Result<(), &'static str> {
        const MALFORMED: &str = "the map of its holes is malformed";
        let size = size.ok_or(MALFORMED)?;
        let mut end = 0;
        for extent in &extents {
            if extent.offset < end {
                return Err(MALFORMED);
            }
            end = extent.offset.checked_add(extent.bytes).ok_or(MALFORMED)?;
        }
        if end > size {
            return Err(MALFORMED);
        }
        (self.size, self.extents) = (size, Some(extents));
        self.kind = EntryType::Regular;
        Ok(())
    }

    /// Returns the number of data bytes that the archive stores for this entry.
    pub(crate) fn stored_bytes(&self) -> u64 {
        match &self.extents {
            Some(extents) => extents.iter().map(|extent| extent.bytes).sum(),
            None => self.size,
        }
    }
}

/// Splits a path into components relative to the root. Rejects `..`. `name` identifies the entry in errors.
pub(crate) fn split(path: &[u8], name: &str) -> Result<PathComponents> {
    if path.len() > MAX_PATH_BYTES || path.contains(&0) {
        let reason = "its path is longer than 4096 bytes or holds a zero byte";
        return Err(ImageError::malformed(name.chars().take(200).collect::<String>(), reason));
    }
    let mut components = Vec::new();
    for component in path.split(|b| *b == b'/') {
        match component {
            b"" | b"." => {}
            b".." => {
                return Err(ImageError::UnsafePath {
                    entry: name.to_owned(),
                    reason: "`..` could lead out of the image",
                });
            }
            component if component.len() > MAX_NAME_BYTES => {
                return Err(ImageError::malformed(name, "a part of its path exceeds 255 bytes"));
            }
            component => components.push(component.to_vec()),
        }
    }
    Ok(components)
}

/// Extracts only the xattrs that containers need. `trusted.*` is excluded because overlayfs itself would interpret it.
fn allowed_xattrs(records: &[(Vec<u8>, Vec<u8>)]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let is_allowed = |name: &[u8]| {
        name == b"security.capability"
            || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
    };
    records
        .iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(XATTR_PREFIX)?, value)))
        .filter(|(name, _)| is_allowed(name))
        .map(|(name, value)| (name.to_vec(), value.clone()))
        .collect()
}

/// Parses PAX records of the form `LENGTH KEY=VALUE\n`, where LENGTH covers the whole record. Values may contain
/// newlines, because file capabilities are binary.
fn parse_records(
    mut data: &[u8],
    records: &mut Vec<(Vec<u8>, Vec<u8>)>,
) -> Result<(), &'static str> {
    const MALFORMED: &str = "its extended header is malformed";
    while !data.is_empty() && data[0] != 0 {
        let space_index = data.iter().take(20).position(|b| *b == b' ').ok_or(MALFORMED)?;
        let length = std::str::from_utf8(&data[..space_index]).map_err(|_| MALFORMED)?;
        let length: usize = length.parse().map_err(|_| MALFORMED)?;
        if length <= space_index + 1 || length > data.len() || data[length - 1] != b'\n' {
            return Err(MALFORMED);
        }
        let record = &data[space_index + 1..length - 1];
        let equals_index = record.iter().position(|b| *b == b'=').ok_or(MALFORMED)?;
        records.push((record[..equals_index].to_vec(), record[equals_index + 1..].to_vec()));
        data = &data[length..];
    }
    Ok(())
}

/// Parses a PAX timestamp such as `1700000000.25` or `-1`.
fn parse_timestamp(text: &[u8]) -> Option<Timestamp> {
    let text = std::str::from_utf8(text).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    // For a time before the epoch, the fraction would have to be subtracted. Such precision does not matter, so the
    // fraction is dropped.
    let nanos = if seconds < 0 { 0 } else { digits.parse().ok()? };
    Some((seconds, nanos))
}

/// Parses a non-negative numeric header field.
pub(crate) fn parse_unsigned(field: &[u8]) -> Option<u64> {
    parse_signed(field).and_then(|number| u64::try_from(number).ok())
}

/// Parses a numeric header field: either space-padded octal, or big-endian binary if the high bit is set. An empty
/// field is zero.
fn parse_signed(field: &[u8]) -> Option<i64> {
    if let Some(first) = field.first().filter(|first| **first & 0x80 != 0) {
        let is_negative = first & 0x40 != 0;
        let sign_fill: i64 = if is_negative { -1 } else { 0 };
        let mut value = sign_fill;
        for (i, byte) in field.iter().enumerate() {
            let byte = if i == 0 && !is_negative { byte & 0x3f } else { *byte };
            // Shifting out anything other than sign bits would overflow.
            if value >> 55 != sign_fill {
                return None;
            }
            value = (value << 8) | i64::from(byte);
        }
        return Some(value);
    }
    let digits = field.iter().skip_while(|b| matches!(b, b' ' | 0));
    let mut value: i64 = 0;
    for digit in digits.take_while(|b| !matches!(b, b' ' | 0)) {
        if !(b'0'..=b'7').contains(digit) {
            return None;
        }
        value = value.checked_mul(8)?.checked_add(i64::from(digit - b'0'))?;
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pax_values_may_contain_newlines() {
        let mut records = Vec::new();
        parse_records(b"14 key=a\nb=\n\0\n9 x=abcd\n", &mut records).unwrap();
        assert_eq!(records[0], (b"key".to_vec(), b"a\nb=\n\0".to_vec()));
        assert_eq!(records[1], (b"x".to_vec(), b"abcd".to_vec()));
    }

    #[test]
    fn malformed_pax_records_are_rejected() {
        for bad in [&b"x"[..], b"99 a=b\n", b"6 ab c\n", b"7 a=b\nx", b"2 \n"] {
            assert!(parse_records(bad, &mut Vec::new()).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn split_normalizes_paths_and_rejects_traversal() {
        assert_eq!(split(b"./a//b/.", "").unwrap(), vec![b"a".to_vec(), b"b".to_vec()]);
        assert!(split(b"/", "").unwrap().is_empty());
        for bad in ["../x", "a/../../x", "a/.."] {
            assert!(matches!(split(bad.as_bytes(), bad), Err(ImageError::UnsafePath { .. })));
        }
        assert!(split(&[b'a'; 300], "").is_err());
    }

    #[test]
    fn pax_timestamps_keep_fractional_seconds() {
        assert_eq!(parse_timestamp(b"5.25"), Some((5, 250_000_000)));
        assert_eq!(parse_timestamp(b"-3"), Some((-3, 0)));
        assert_eq!(parse_timestamp(b"x"), None);
    }

    #[test]
    fn numeric_fields_parse_as_octal_or_binary() {
        assert_eq!(parse_signed(b"0000755\0"), Some(0o755));
        assert_eq!(parse_signed(b"   755 \0"), Some(0o755));
        assert_eq!(parse_signed(b"\0\0\0\0\0\0\0\0"), Some(0));
        assert_eq!(parse_signed(b"\x80\0\0\0\0\0\x01\x02"), Some(0x102));
        assert_eq!(parse_signed(&[0xff; 12]), Some(-1));
        assert_eq!(parse_unsigned(&[0xff; 12]), None);
        assert_eq!(parse_signed(b"\x80\xff\0\0\0\0\0\0\0\0\0\0"), None);
        assert_eq!(parse_signed(b"12x"), None);
    }
}
