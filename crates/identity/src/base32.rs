//! RFC 4648 base32, in lower case and without padding. Ids and join tokens use this encoding.

const ALPHABET: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

pub(crate) fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(encoded_len(bytes.len()));
    let (mut buffer, mut bits) = (0u32, 0u32);
    for &byte in bytes {
        buffer = (buffer << 8) | u32::from(byte);
        bits += 8;
        while bits >= 5 {
            bits -= 5;
            text.push(encode_digit(buffer >> bits));
        }
        buffer &= (1 << bits) - 1;
    }
    if bits > 0 {
        text.push(encode_digit(buffer << (5 - bits)));
    }
    text
}

/// Decodes `text`, ignoring case. Returns `None` for an invalid character, a wrong length or non-zero trailing bits,
/// because two different encodings must never decode to the same bytes.
pub(crate) fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.len() != encoded_len(N) {
        return None;
    }
    let mut bytes = [0u8; N];
    let (mut buffer, mut bits, mut index) = (0u32, 0u32, 0usize);
    for ch in text.bytes() {
        let ch = ch.to_ascii_lowercase();
        let value = ALPHABET.iter().position(|&candidate| candidate == ch)?;
        buffer = (buffer << 5) | u32::try_from(value).ok()?;
        bits += 5;
        if bits >= 8 {
            bits -= 8;
            *bytes.get_mut(index)? = u8::try_from((buffer >> bits) & 0xff).ok()?;
            index += 1;
        }
        buffer &= (1 << bits) - 1;
    }
    (buffer == 0 && index == N).then_some(bytes)
}

pub(crate) const fn encoded_len(byte_count: usize) -> usize {
    (byte_count * 8).div_ceil(5)
}

pub(crate) fn is_valid_char(ch: char) -> bool {
    ch.is_ascii() && ALPHABET.contains(&(ch.to_ascii_lowercase() as u8))
}

fn encode_digit(value: u32) -> char {
    char::from(ALPHABET[(value & 31) as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_rfc_test_vectors() {
        assert_eq!(encode(b"foobar"), "mzxw6ytboi");
        assert_eq!(decode::<6>("mzxw6ytboi"), Some(*b"foobar"));
        assert_eq!(decode::<6>("MZXW6YTBOI"), Some(*b"foobar"));
        assert_eq!(decode::<6>("mzxw6ytbo1"), None);
        assert_eq!(decode::<6>("mzxw6ytbo"), None);
    }

    #[test]
    fn round_trips_and_rejects_nonzero_trailing_bits() {
        let bytes = [0xffu8; 16];
        let text = encode(&bytes);
        assert_eq!(text.len(), 26);
        assert_eq!(decode::<16>(&text), Some(bytes));
        let non_canonical = format!("{}7", &text[..25]);
        assert_ne!(non_canonical, text);
        assert_eq!(decode::<16>(&non_canonical), None);
        assert_eq!(encode(&[7u8; 32]).len(), 52);
    }
}
