//! Renders a line of a task's output. Of its terminal codes, only the basic colours and bold type are kept.

use cluster_input::quote::truncate_with_ellipsis;
use maud::{Html, html};

const MAX_LINE_CHARS: usize = 2_000;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct TextStyle {
    /// One of the eight colours of ECMA-48.
    colour: Option<u32>,
    is_bold: bool,
}

impl TextStyle {
    /// Applies the parameters of a "select graphic rendition" sequence.
    fn apply(&mut self, parameters: &str) {
        let mut codes = parameters
            .split(';')
            .map(|code| if code.is_empty() { Some(0) } else { code.parse().ok() });
        while let Some(code) = codes.next() {
            match code {
                Some(0u32) => *self = Self::default(),
                Some(code @ (1 | 22)) => self.is_bold = code == 1,
                Some(code @ (30..=37 | 90..=97)) => self.colour = Some(code % 10),
                Some(39) => self.colour = None,
                // The arguments of an extended colour must not be read as codes: an index, or three components.
                Some(38 | 48) => {
                    let arguments = if codes.next() == Some(Some(2)) { 3 } else { 1 };
                    codes.nth(arguments - 1);
                }
                _ => {}
            }
        }
    }
}

pub fn render(bytes: &[u8]) -> Html {
    let line = truncate_with_ellipsis(
        String::from_utf8_lossy(bytes).trim_end_matches(['\r', '\n']),
        MAX_LINE_CHARS,
    );
    let mut pieces = line.split("\u{1b}[");
    let mut style = TextStyle::default();
    let mut spans = vec![(style, pieces.next().unwrap_or_default())];
    for piece in pieces {
        // A control sequence ends with its first character from `@` to `~`.
        let Some(end) = piece.find(|c| ('@'..='~').contains(&c)) else { continue };
        if piece[end..].starts_with('m') {
            style.apply(&piece[..end]);
        }
        spans.push((style, &piece[end + 1..]));
    }
    html! {
        @for (style, text) in spans.into_iter().filter(|(_, text)| !text.is_empty()) {
            @if style == TextStyle::default() {
                (text)
            } @else {
                span class={ @if let Some(colour) = style.colour { "c" (colour) } @if style.is_bold { " bold" } } { (text) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::format::finish;

    #[test]
    fn colours_become_classes_and_other_codes_have_no_effect() {
        let render = |text: &str| finish(super::render(text.as_bytes()));
        assert_eq!(
            render("a\x1b[1;31m<b>\x1b[mc\r\n"),
            r#"a<span class="c1 bold">&lt;b&gt;</span>c"#
        );
        assert_eq!(render("\x1b[38;5;31ma\x1b[38;2;1;1;31mb\x1b[2Jc"), "abc");
        assert_eq!(render("\x1b]8;;x\x07a\rb\u{202e}"), "‹U+001B›]8;;x‹U+0007›a‹U+000D›b‹U+202E›");
    }
}
