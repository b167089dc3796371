//! Decodes text files as editors save them: with a byte-order mark, in UTF-16, or with any platform's line endings.

use std::io::{self, Read};

/// The reason why a file is not valid text. Each message includes how to fix the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error("line {line} is not text in UTF-8; save the file as UTF-8")]
    Utf8 { line: usize },
    #[error("line {line} is not text in UTF-16, as the file is marked; save the file as UTF-8")]
    Utf16 { line: usize },
    #[error(
        "line {line} has zero bytes, as UTF-16 without a byte-order mark does; save the file as \
         UTF-8"
    )]
    NulByte { line: usize },
}

/// Decodes the text, strips its byte-order mark, and normalizes `\r\n` and `\r` line endings to `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        rest => decode_utf8(rest)?,
    };
    if let Some(offset) = text.find('\0') {
        return Err(EncodingError::NulByte { line: line_at(text[..offset].bytes()) });
    }
    // If the file has `\n` line endings, a lone `\r` is content and not a line ending.
    Ok(if text.contains('\n') { text.replace("\r\n", "\n") } else { text.replace('\r', "\n") })
}

/// Reads and decodes all of `source`. Fails if it is longer than `max_bytes`.
pub fn read(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let problem = format!("is longer than {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    decode(&bytes).map_err(|problem| io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Finds the word that starts with `prefix`, ignoring case, in pasted text that may be quoted or be a whole command.
/// Returns the trimmed text if there is no such word.
pub fn find_prefixed_word<'a>(text: &'a str, prefix: &str) -> &'a str {
    let is_separator = |c: char| c.is_whitespace() || "=\"'`\u{201c}\u{201d}\u{201e}".contains(c);
    let has_prefix = |word: &&str| {
        word.split_at_checked(prefix.len())
            .is_some_and(|(head, _)| head.eq_ignore_ascii_case(prefix))
    };
    text.split(is_separator).find(has_prefix).unwrap_or_else(|| text.trim())
}

fn decode_utf8(bytes: &[u8]) -> Result<String, EncodingError> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let valid = bytes.iter().copied().take(error.valid_up_to());
            Err(EncodingError::Utf8 { line: line_at(valid) })
        }
    }
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(bytes.len());
    for c in char::decode_utf16(pairs.iter().copied().map(to_code_unit)) {
        match c {
            Ok(c) => text.push(c),
            Err(_) => return Err(EncodingError::Utf16 { line: line_at(text.bytes()) }),
        }
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(EncodingError::Utf16 { line: line_at(text.bytes()) })
    }
}

/// Returns the 1-based line number of the position after the bytes `before`.
fn line_at(before: impl Iterator<Item = u8>) -> usize {
    before.filter(|byte| *byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_le(text: &str) -> Vec<u8> {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn all_encodings_and_line_endings_decode_equally() {
        let text = "größe=1\nb=2\n";
        let windows = text.replace('\n', "\r\n");
        let utf16_be_with_bom: Vec<u8> =
            format!("\u{feff}{windows}").encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [
            text.as_bytes().to_vec(),
            windows.as_bytes().to_vec(),
            text.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{windows}").into_bytes(),
            utf16_le(&format!("\u{feff}{windows}")),
            utf16_be_with_bom,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(b"a=\rb\nc\n").as_deref(), Ok("a=\rb\nc\n"));
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn encoding_error_reports_line_number() {
        assert_eq!(decode(b"a=1\nb=\xe9\n"), Err(EncodingError::Utf8 { line: 2 }));
        assert_eq!(decode(&utf16_le("a=1")), Err(EncodingError::NulByte { line: 1 }));
        assert_eq!(
            decode(&[0xff, 0xfe, b'a', 0, b'\n', 0, b'b']),
            Err(EncodingError::Utf16 { line: 2 })
        );
        assert_eq!(decode(&[0xff, 0xfe, 0, 0xd8]), Err(EncodingError::Utf16 { line: 1 }));
    }

    #[test]
    fn word_is_found_in_pasted_text() {
        for text in ["KEY-1-x\n", "\"key-1-x\"", "join --token=KEY-1-x 10.0.0.1", " KEY-1-x"] {
            assert!(find_prefixed_word(text, "KEY-1-").eq_ignore_ascii_case("KEY-1-x"), "{text}");
        }
        assert_eq!(find_prefixed_word(" other \n", "KEY-1-"), "other");
    }

    #[test]
    fn oversized_input_is_rejected() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        assert_eq!(read(&b"abcd"[..], 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }
}
