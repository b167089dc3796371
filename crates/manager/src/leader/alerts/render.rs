//! A message as each kind of target wants it.
//!
//! Log lines and errors are written by anybody who can make an application log something. In a chat they must not
//! call people, pose as links, or make the message too long to be taken.

use std::time::{Duration, UNIX_EPOCH};

use cluster_input::quote::{one_line, shortened};
use cluster_model::alerts::{Format, Message, Phase, WarningKind};
use cluster_model::{State, TaskId};
use serde_json::{Value, json};

use crate::ids::mint;

const LINE_CHARS_MAX: usize = 500;
const SUBJECT_CHARS_MAX: usize = 150;
/// Slack may split a longer text into several messages.
const SLACK_CHARS_MAX: usize = 4000;
/// Discord refuses more.
const DISCORD_CHARS_MAX: usize = 2000;
/// Teams accepts 28 KB. This much JSON stays below that in UTF-16 too.
const TEAMS_BYTES_MAX: usize = 14_000;
/// ntfy turns a body that reaches its limit of 4 KiB into an attachment.
const TEXT_BYTES_MAX: usize = 4000;
/// Discord's flag that keeps it from fetching and showing what links lead to.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
/// Breaks up what a chat would act on, and is not seen.
const BREAK: char = '\u{200b}';
/// The last moment that RFC 3339 can express.
const LAST_MS: u64 = 253_402_300_799_000;

/// A message with all that is sent of it.
pub struct Letter {
    pub id: String,
    /// The id that the messages of one trouble share.
    pub trouble: Option<String>,
    pub cluster: String,
    pub message: Message,
    pub lines: Vec<String>,
}

impl Letter {
    pub fn new(state: &State, message: &Message, lines: &[String]) -> Self {
        let shown = |id: u64| TaskId(id).to_string();
        Self {
            id: shown(message.id),
            trouble: message.trouble.map(|(id, _)| shown(id)),
            cluster: state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default(),
            message: message.clone(),
            lines: lines.to_vec(),
        }
    }

    pub fn test(state: &State, target: &str, at_ms: u64) -> Self {
        let message = Message {
            id: mint(),
            phase: Phase::Test,
            trouble: None,
            objects: vec![target.to_owned()],
            at_ms,
            title: format!("this is a test of alert target {target}"),
            details: Vec::new(),
            more: "clusterctl alert ls".to_owned(),
            task: None,
        };
        Self::new(state, &message, &[])
    }

    fn title(&self) -> String {
        format!("[{}] {}", self.cluster, self.message.title)
    }

    fn footer(&self) -> Option<String> {
        let more = &self.message.more;
        (!more.is_empty()).then(|| format!("More: {more}"))
    }
}

/// A log line as text: bounded, without colours, and with other control characters as marks.
pub fn readable(line: &[u8]) -> String {
    let line = String::from_utf8_lossy(&line[..line.len().min(8 * LINE_CHARS_MAX)]);
    let mut parts = line.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';' || c == ':');
        plain.extend(rest.strip_prefix('m').map_or(["\x1b[", part], |rest| ["", rest]));
    }
    shortened(&one_line(&plain), LINE_CHARS_MAX)
}

pub fn subject(letter: &Letter) -> String {
    shortened(&letter.title(), SUBJECT_CHARS_MAX)
}

pub fn plain(letter: &Letter) -> String {
    plain_excerpt(letter, &letter.message.details, &letter.lines)
}

fn plain_excerpt(letter: &Letter, details: &[String], lines: &[String]) -> String {
    let lines = details.iter().chain(lines).cloned();
    [letter.title()].into_iter().chain(lines).chain(letter.footer()).collect::<Vec<_>>().join("\n")
}

pub fn content_type(format: Format) -> &'static str {
    match format {
        Format::Text => "text/plain; charset=utf-8",
        Format::Json | Format::Slack | Format::Discord | Format::Teams => "application/json",
    }
}

pub fn body(letter: &Letter, format: Format) -> String {
    let message = &letter.message;
    match format {
        Format::Json => {
            let at = UNIX_EPOCH + Duration::from_millis(message.at_ms.min(LAST_MS));
            let objects = || message.objects.iter().map(|it| WarningKind::split(it));
            json!({
                "id": letter.id,
                "trouble": letter.trouble,
                "cluster": letter.cluster,
                "state": message.phase.name(),
                "kind": message.trouble.map(|(_, kind)| kind.name()),
                "warning": objects().find_map(|(_, kind)| kind).map(WarningKind::name),
                "objects": objects().map(|(object, _)| object).collect::<Vec<_>>(),
                "at": humantime::format_rfc3339_seconds(at).to_string(),
                "text": plain(letter),
                "lines": letter.lines,
            })
            .to_string()
        }
        // Alone, since others that take Slack's format refuse fields that they do not know.
        Format::Slack => {
            json!({ "text": chat(letter, SLACK_CHARS_MAX, slack_prose, slack_code) }).to_string()
        }
        Format::Discord => json!({
            "content": chat(letter, DISCORD_CHARS_MAX, discord, str::to_owned),
            "allowed_mentions": { "parse": [] },
            "flags": SUPPRESS_EMBEDS,
        })
        .to_string(),
        Format::Teams => shorten_to_fit(letter, |body| body.len() <= TEAMS_BYTES_MAX, teams),
        Format::Text => shorten_to_fit(letter, |body| body.len() <= TEXT_BYTES_MAX, plain_excerpt),
    }
}

/// Inserts [`BREAK`] wherever `is_markup` holds for the text before and the text after a position.
fn break_markup(text: &str, is_markup: impl Fn(&str, &str) -> bool) -> String {
    let mut result = String::with_capacity(text.len());
    for (position, character) in text.char_indices() {
        let (before, after) = text.split_at(position);
        result.extend(is_markup(before, after).then_some(BREAK));
        result.push(character);
    }
    result
}

fn break_fences(text: &str) -> String {
    break_markup(text, |before, after| before.ends_with('`') && after.starts_with('`'))
}

/// Slack's mentions and links need angle brackets. Mattermost accepts the same format, and treats every word that
/// starts with `@` as a mention. An `@` inside a word is kept, so that addresses and image digests can be copied.
fn slack_code(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let is_inside_word = |before: &str| before.ends_with(|c: char| c.is_ascii_alphanumeric());
    break_markup(&escaped, |before, _| {
        before.strip_suffix('@').is_some_and(|it| !is_inside_word(it))
    })
}

/// Outside code blocks, Mattermost also renders Markdown's links, images, link definitions and fences.
fn slack_prose(text: &str) -> String {
    break_markup(&slack_code(&break_fences(text)), |before, after| {
        before.ends_with(']') && after.starts_with(['(', ':'])
            || before.ends_with('~') && after.starts_with('~')
    })
}

fn discord(text: &str) -> String {
    let escape = |c: char| "\\*_~|`[<".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escape).collect()
}

/// An Adaptive Card for Teams' Workflows. It uses `TextRun`, which unlike `TextBlock` does not interpret Markdown.
fn teams(letter: &Letter, details: &[String], lines: &[String]) -> String {
    let paragraph = |text: &str, style: &str, value: &str| {
        // Teams writes mentions as `<at>NAME</at>`.
        let text = break_markup(text, |before, after| {
            before.ends_with('<') && after.starts_with(['a', 'A'])
        });
        let run = json!({ "type": "TextRun", "text": text, style: value });
        json!({ "type": "RichTextBlock", "spacing": "Small", "inlines": [run] })
    };
    let prose = |text: &String| paragraph(text, "fontType", "Default");
    let mut body: Vec<Value> = vec![paragraph(&letter.title(), "weight", "Bolder")];
    body.extend(details.iter().map(prose));
    let lines = lines.iter().filter(|line| !line.is_empty());
    body.extend(lines.map(|line| paragraph(line, "fontType", "Monospace")));
    body.extend(letter.footer().iter().map(prose));
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "msteams": { "width": "Full" },
        "body": body,
    });
    let attachment = json!({
        "contentType": "application/vnd.microsoft.card.adaptive",
        "contentUrl": null,
        "content": card,
    });
    json!({ "type": "message", "attachments": [attachment] }).to_string()
}

/// A chat message with the log lines in a code block.
fn chat(
    letter: &Letter,
    most: usize,
    prose: fn(&str) -> String,
    code: fn(&str) -> String,
) -> String {
    let more = &letter.message.more;
    // UTF-16 units are the larger of the ways to count characters.
    let fits = |text: &str| text.encode_utf16().count() <= most;
    shorten_to_fit(letter, fits, |letter, details, lines| {
        let mut all = vec![prose(&letter.title())];
        all.extend(details.iter().map(|detail| prose(detail)));
        if !lines.is_empty() {
            let lines: Vec<String> = lines.iter().map(|line| code(&break_fences(line))).collect();
            all.push(format!("```\n{}\n```", lines.join("\n")));
        }
        all.extend((!more.is_empty()).then(|| format!("More: `{}`", code(more))));
        all.join("\n")
    })
}

/// Renders the letter with its details and log lines. Until the result fits, this drops the oldest lines and then the
/// last details.
fn shorten_to_fit(
    letter: &Letter,
    fits: impl Fn(&str) -> bool,
    render: impl Fn(&Letter, &[String], &[String]) -> String,
) -> String {
    let (mut details, mut lines) = (&letter.message.details[..], &letter.lines[..]);
    loop {
        let text = render(letter, details, lines);
        match (fits(&text), lines, details) {
            (false, [_, newer @ ..], _) => lines = newer,
            (false, [], [first @ .., _]) => details = first,
            _ => return text,
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::alerts::Kind;

    use super::*;

    fn letter(title: &str, lines: &[&str]) -> Letter {
        let message = Message {
            id: 1,
            phase: Phase::Began,
            trouble: Some((2, Kind::ServiceFails)),
            objects: vec!["api".into()],
            at_ms: 1_790_000_000_000,
            title: title.into(),
            details: Vec::new(),
            more: "clusterctl explain api".into(),
            task: None,
        };
        let lines: Vec<String> = lines.iter().map(|line| readable(line.as_bytes())).collect();
        Letter { cluster: "prod".into(), ..Letter::new(&State::default(), &message, &lines) }
    }

    fn json_body(letter: &Letter, format: Format) -> Value {
        serde_json::from_str(&body(letter, format)).unwrap()
    }

    #[test]
    fn slack_format_disables_mentions_links_and_fences_without_changing_visible_text() {
        for (input, markup) in [
            ("@ALL", "@ALL"),
            ("see.@Channel", "@Channel"),
            ("_@anna_", "@anna"),
            ("[x](http://a.test)", "]("),
            ("![x](http://a.test/x.png)", "]("),
            ("[prod]: http://a.test", "]:"),
            ("`````", "``"),
            ("~~~", "~~"),
        ] {
            let mut letter = letter(input, &[]);
            letter.message.details = vec![input.into()];
            let body = json_body(&letter, Format::Slack);
            let text = body["text"].as_str().unwrap();
            assert!(!text.contains(markup), "{text}");
            assert_eq!(text.replace(BREAK, "").matches(input).count(), 2, "{text}");
        }
        let copied = "run `clusterctl image pull web@sha256:00` or ask ops@all.test";
        assert_eq!(slack_prose(copied), copied);
    }

    #[test]
    fn teams_format_is_an_adaptive_card_of_literal_text() {
        let body = json_body(&letter("[x](y)", &["", "<at>anna</at>"]), Format::Teams);
        let attachment = &body["attachments"][0];
        assert_eq!(body["type"], "message");
        assert_eq!(attachment["contentType"], "application/vnd.microsoft.card.adaptive");
        let blocks = attachment["content"]["body"].as_array().unwrap();
        assert!(blocks.iter().all(|block| block["type"] == "RichTextBlock"));
        let texts: Vec<_> = blocks.iter().map(|block| &block["inlines"][0]["text"]).collect();
        assert_eq!(
            texts,
            ["[prod] [x](y)", "<\u{200b}at>anna</at>", "More: clusterctl explain api"]
        );
    }

    #[test]
    fn teams_and_text_formats_respect_byte_limits() {
        let long = "😀".repeat(500);
        let letter = letter("api fails", &[&[long.as_str(); 49][..], &["the last"]].concat());
        for (format, limit) in [(Format::Teams, 28_000), (Format::Text, 4096)] {
            let body = body(&letter, format);
            assert!(body.len() < limit, "{format:?}: {}", body.len());
            assert!(["api fails", "the last", "explain api"].iter().all(|it| body.contains(it)));
        }
    }

    #[test]
    fn json_names_the_kind_of_a_warning_apart_from_its_object() {
        let mut letter = Letter::test(&State::default(), "ops", 0);
        letter.message.objects = vec![WarningKind::BackupFailed.qualify("volume db")];
        let sent = json_body(&letter, Format::Json);
        assert_eq!(sent["warning"], "backup_failed");
        assert_eq!(sent["objects"], json!(["volume db"]));
    }

    #[test]
    fn json_has_the_promised_fields() {
        let expected = json!({
            "id": "0000000000001", "trouble": "0000000000002", "cluster": "prod", "state": "began",
            "kind": "service_fails", "warning": null, "objects": ["api"], "at": "2026-09-21T14:13:20Z",
            "text": "[prod] api fails\nError: no\\u{1b}[2K\nMore: clusterctl explain api",
            "lines": ["Error: no\\u{1b}[2K"],
        });
        let letter = letter("api fails", &["\x1b[1;31mError\x1b[0m: no\x1b[2K\r\n"]);
        assert_eq!(json_body(&letter, Format::Json), expected);
    }

    #[test]
    fn foreign_text_calls_nobody_and_stays_in_its_block() {
        let letter = letter(
            "a_b_c fails: <!channel> @here [x](y)",
            &["``````", "<@U1> & <http://a.test|b>"],
        );
        let slack = json_body(&letter, Format::Slack);
        let text = slack["text"].as_str().unwrap();
        assert_eq!(slack.as_object().unwrap().len(), 1);
        assert!(!text.contains(['<', '>']) && !text.contains("@here"), "{text}");
        assert!(
            text.contains("&lt;@\u{200b}U1&gt; &amp; ") && text.matches("```").count() == 2,
            "{text}"
        );

        let discord = json_body(&letter, Format::Discord);
        let text = discord["content"].as_str().unwrap();
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
        assert!(text.starts_with(r"\[prod] a\_b\_c fails: \<!channel> @here \[x](y)"), "{text}");
        assert_eq!(text.matches("```").count(), 2, "{text}");
    }

    #[test]
    fn a_long_message_keeps_its_newest_lines_and_its_command() {
        let long = "😀<".repeat(500_000);
        let mut letter =
            letter(&"_&".repeat(170), &[&[long.as_str(); 49][..], &["the last"]].concat());
        for details in [0, 11] {
            letter.message.details = vec!["&_".repeat(150); details];
            for (format, field, most) in
                [(Format::Slack, "text", 4000), (Format::Discord, "content", 2000)]
            {
                let body = json_body(&letter, format);
                let text = body[field].as_str().unwrap();
                assert!(
                    text.encode_utf16().count() <= most && text.ends_with("explain api`"),
                    "{text}"
                );
                assert!(details > 0 || text.contains("the last\n```"), "{text}");
            }
        }
    }
}
