//! Sanitizes log lines for a terminal, so that a container cannot hide its line prefix or impersonate another task.

/// The ANSI sequence that resets all colours.
const COLOR_RESET: &[u8] = b"\x1b[0m";

/// Escapes the control characters of a line, as `less -R` does. Tabs and colours are kept, and colours are reset at the
/// end of the line.
pub fn escape_control_chars(line: &[u8]) -> Vec<u8> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let mut escaped = Vec::with_capacity(line.len() + COLOR_RESET.len() + 1);
    let mut has_colors = false;
    for chunk in line.utf8_chunks() {
        let mut rest = chunk.valid();
        while let Some(c) = rest.chars().next() {
            let color_len = color_sequence_len(rest);
            let length = color_len.unwrap_or(c.len_utf8());
            let (text, after) = rest.split_at(length);
            rest = after;
            has_colors |= color_len.is_some();
            match c {
                _ if color_len.is_some() || c == '\t' || !c.is_control() => {
                    escaped.extend_from_slice(text.as_bytes());
                }
                '\0'..='\x7f' => escaped.extend([b'^', text.as_bytes()[0] ^ 0x40]),
                // Some terminals treat C1 control characters like ESC, as the start of a sequence.
                _ => escaped.extend(c.escape_unicode().map(|c| c as u8)),
            }
        }
        for byte in chunk.invalid() {
            match byte {
                0x80..=0x9f => escaped.extend(byte.escape_ascii()),
                _ => escaped.push(*byte),
            }
        }
    }
    if has_colors {
        escaped.extend_from_slice(COLOR_RESET);
    }
    escaped.push(b'\n');
    escaped
}

/// Returns the length in bytes of the colour sequence (`ESC [ … m`) at the start of `text`, if there is one.
fn color_sequence_len(text: &str) -> Option<usize> {
    let numbers = text.strip_prefix("\x1b[")?;
    let end = numbers.find(|c: char| !matches!(c, '0'..='9' | ';' | ':'))?;
    numbers[end..].starts_with('m').then_some("\x1b[".len() + end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_except_tabs_and_colors() {
        for (input, expected) in [
            ("plain\ttext é\n", "plain\ttext é\n"),
            ("no end", "no end\n"),
            ("from Windows\r\n", "from Windows\n"),
            ("a\rweb.2@w1 | b\n", "a^Mweb.2@w1 | b\n"),
            ("up\x1b[1A\x1b[2K\n", "up^[[1A^[[2K\n"),
            ("\x1b[1;31mred\x1b[0m\n", "\x1b[1;31mred\x1b[0m\x1b[0m\n"),
            ("hidden\x1b[8m\n", "hidden\x1b[8m\x1b[0m\n"),
            ("\x1b]0;title\x07\x7f\x1b[\n", "^[]0;title^G^?^[[\n"),
            ("two\nlines\n", "two^Jlines\n"),
            ("\u{9b}2K\n", "\\u{9b}2K\n"),
        ] {
            assert_eq!(escape_control_chars(input.as_bytes()), expected.as_bytes(), "{input:?}");
        }
        assert_eq!(escape_control_chars(b"\x9b2K caf\xe9\n"), b"\\x9b2K caf\xe9\n", "not UTF-8");
    }
}
