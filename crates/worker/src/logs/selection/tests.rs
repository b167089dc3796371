use std::io::Write as _;
use std::process::Command;

use cluster_runtime::OutputStream;
use cluster_runtime::logs::MAX_TEXT_BYTES;

use super::*;

/// Encodes lines as the shim writes them. Each line's timestamp is its line number.
fn encode_log(lines: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (line, unix_nanos) in lines.iter().zip(1..) {
        let mut pieces = line.chunks(MAX_TEXT_BYTES).peekable();
        while let Some(text) = pieces.next() {
            let (stream, partial) = (OutputStream::Stdout, pieces.peek().is_some());
            LogLine { unix_nanos, stream, text: text.to_vec(), partial }.encode(&mut bytes);
        }
    }
    bytes
}

fn one_word_per_line(text: &str) -> Vec<u8> {
    encode_log(&text.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn query(pattern: &str, lines_before: usize, lines_after: usize) -> SearchQuery {
    let pattern = Some(Regex::new(pattern).unwrap());
    SearchQuery { pattern, lines_before, lines_after, ..SearchQuery::default() }
}

fn render(selector: &mut LineSelector) -> String {
    let text = |found: SelectedLine| {
        let gap = if found.after_gap { "-- " } else { "" };
        format!("{gap}{}", String::from_utf8_lossy(&found.line.text))
    };
    selector.take_selected().into_iter().map(text).collect::<Vec<_>>().join(" ")
}

fn search(query: SearchQuery, log: &[u8]) -> String {
    let mut selector = LineSelector::new(&Arc::new(query));
    selector.feed(log);
    selector.finish();
    render(&mut selector)
}

#[test]
fn context_lines_match_grep() {
    let text = "x1 a b c d x2 x3 e x4 f g x5 h i j x6 k l m n o p x7";
    let mut file = tempfile::NamedTempFile::new().unwrap();
    writeln!(file, "{}", text.replace(' ', "\n")).unwrap();
    for (before, after) in (1..16).map(|both| (both / 4, both % 4)) {
        let flags = [format!("-B{before}"), format!("-A{after}")];
        let grep = Command::new("grep").args(flags).arg("x").arg(file.path()).output().unwrap();
        let expected = String::from_utf8(grep.stdout).unwrap().trim_end().replace('\n', " ");
        assert_eq!(
            search(query("x", before, after), &one_word_per_line(text)),
            expected,
            "{before} {after}"
        );
    }
    assert_eq!(search(query("x", 0, 0), &one_word_per_line(text)), "x1 x2 x3 x4 x5 x6 x7");
}

#[test]
fn tail_counts_matches_within_time_range() {
    let log = one_word_per_line("x1 a b c x2 x3 d e f x4 g");
    let search_tail = |tail, query| search(SearchQuery { tail: Some(tail), ..query }, &log);
    assert_eq!(search_tail(0, query("x", 1, 1)), "");
    assert_eq!(search_tail(1, query("x", 1, 1)), "f x4 g");
    assert_eq!(search_tail(2, query("x", 1, 1)), "x2 x3 d -- f x4 g");
    assert_eq!(search_tail(9, query("x", 0, 0)), "x1 x2 x3 x4");
    let in_time_range =
        || SearchQuery { since_unix_nanos: 3, end_unix_nanos: Some(7), ..SearchQuery::default() };
    assert_eq!(search_tail(2, in_time_range()), "x2 x3");
    assert_eq!(search_tail(9, in_time_range()), "b c x2 x3");
}

#[test]
fn follow_returns_tail_then_every_match() {
    let mut selector =
        LineSelector::new(&Arc::new(SearchQuery { tail: Some(1), ..query("x", 0, 1) }));
    selector.feed(&one_word_per_line("x1 a x2"));
    assert_eq!(render(&mut selector), "");
    selector.end_backlog();
    selector.feed(&one_word_per_line("b c x3 x4"));
    assert_eq!(render(&mut selector), "x2 b -- x3 x4");
}

#[test]
fn pattern_matches_raw_or_visible_text() {
    let coloured = "\x1b[1;31mERROR\x1b[0m: <db>\r";
    let log = encode_log(&[coloured.as_bytes(), b"\xff\xfe bytes", "Größe".as_bytes()]);
    for pattern in ["^ERROR: <db>$", r"\x1b\[1;31m", r"\<db\>"] {
        assert_eq!(search(query(pattern, 0, 0), &log), coloured, "{pattern}");
    }
    assert_eq!(search(query("bytes|(?i)GRÖ", 0, 0), &log), "\u{fffd}\u{fffd} bytes Größe");
    assert_eq!(search(query("stdout|1970", 0, 0), &log), "", "record headers are not searched");
}

#[test]
fn match_can_span_partial_records() {
    let long = format!("{}needle{}", "a".repeat(32 * MAX_TEXT_BYTES - 3), "b".repeat(500_000));
    assert!(search(query("needle", 0, 0), &encode_log(&[b"c", long.as_bytes(), b"d"])) == long);
}

#[test]
fn buffered_lines_are_bounded() {
    let long = encode_log(&[&vec![b'a'; 1 << 20]]);
    let tail = SearchQuery { tail: Some(100), ..SearchQuery::default() };
    let mut selectors = [tail, query("x", 100, 0)].map(|query| LineSelector::new(&Arc::new(query)));
    for selector in &mut selectors {
        (0..17).for_each(|_| selector.feed(&long));
    }
    let [tail, context] = selectors;
    assert_eq!(
        (tail.selected.lines.len(), tail.is_truncated, context.leading_context.lines.len()),
        (15, true, 3)
    );
}
