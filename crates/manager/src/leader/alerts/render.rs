//! Renders a notification in the format of each kind of target.
//!
//! Log lines and errors are untrusted: anyone who can make an application log something controls their text. In a chat
//! they must not mention users, pose as links, or make the message too long to be accepted.

use std::time::{Duration, UNIX_EPOCH};

use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_model::alerts::{AlertMessage, AlertPhase, WarningKind, WebhookFormat};
use cluster_model::{State, TaskId};
use serde_json::{Value, json};

use crate::ids::random_id;

const MAX_LINE_CHARS: usize = 500;
const MAX_SUBJECT_CHARS: usize = 150;
/// Slack may split a longer text into several messages.
const MAX_SLACK_CHARS: usize = 4000;
/// Discord rejects longer messages.
const MAX_DISCORD_CHARS: usize = 2000;
/// Teams accepts 28 KB. JSON of this size stays below that limit even in UTF-16.
const MAX_TEAMS_BYTES: usize = 14_000;
/// ntfy turns a body that reaches its limit of 4 KiB into an attachment.
const MAX_TEXT_BYTES: usize = 4000;
/// Discord's flag that disables link previews.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
/// An invisible character that breaks up markup which a chat would otherwise interpret.
const ZERO_WIDTH_SPACE: char = '\u{200b}';
/// The latest timestamp that RFC 3339 can express.
const MAX_TIMESTAMP_MS: u64 = 253_402_300_799_000;

/// An alert message with all data that is needed to render it.
pub struct Notification {
    pub id: String,
    /// The id that all messages of one alert share.
    pub alert_id: Option<String>,
    pub cluster: String,
    pub message: AlertMessage,
    pub log_lines: Vec<String>,
}

impl Notification {
    pub fn new(state: &State, message: &AlertMessage, lines: &[String]) -> Self {
        let format_id = |id: u64| TaskId(id).to_string();
        Self {
            id: format_id(message.id),
            // `trouble` holds the id and the kind of the alert that the message belongs to.
            alert_id: message.trouble.map(|(id, _)| format_id(id)),
            cluster: state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default(),
            message: message.clone(),
            log_lines: lines.to_vec(),
        }
    }

    pub fn new_test(state: &State, target: &str, at_ms: u64) -> Self {
        let message = AlertMessage {
            id: random_id(),
            phase: AlertPhase::Test,
            trouble: None,
            objects: vec![target.to_owned()],
            at_ms,
            title: format!("this is a test of alert target {target}"),
            details: Vec::new(),
            details_command: "clusterctl alert ls".to_owned(),
            task: None,
        };
        Self::new(state, &message, &[])
    }

    fn title(&self) -> String {
        format!("[{}] {}", self.cluster, self.message.title)
    }

    /// Returns the last line, with the command (`details_command`) that shows further details.
    fn footer(&self) -> Option<String> {
        let command = &self.message.details_command;
        (!command.is_empty()).then(|| format!("More: {command}"))
    }
}

/// Converts a log line to printable text: truncates it, removes colour codes and escapes other control characters.
pub fn sanitize_line(line: &[u8]) -> String {
    let line = String::from_utf8_lossy(&line[..line.len().min(8 * MAX_LINE_CHARS)]);
    let mut parts = line.split("\x1b[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';' || c == ':');
        plain.extend(rest.strip_prefix('m').map_or(["\x1b[", part], |rest| ["", rest]));
    }
    truncate_with_ellipsis(&one_line(&plain), MAX_LINE_CHARS)
}

pub fn subject(notification: &Notification) -> String {
    truncate_with_ellipsis(&notification.title(), MAX_SUBJECT_CHARS)
}

pub fn plain_text(notification: &Notification) -> String {
    plain_text_with(notification, &notification.message.details, &notification.log_lines)
}

fn plain_text_with(notification: &Notification, details: &[String], lines: &[String]) -> String {
    let lines = details.iter().chain(lines).cloned();
    [notification.title()]
        .into_iter()
        .chain(lines)
        .chain(notification.footer())
        .collect::<Vec<_>>()
        .join("\n")
}

pub fn content_type(format: WebhookFormat) -> &'static str {
    match format {
        WebhookFormat::Text => "text/plain; charset=utf-8",
        WebhookFormat::Json
        | WebhookFormat::Slack
        | WebhookFormat::Discord
        | WebhookFormat::Teams => "application/json",
    }
}

pub fn body(notification: &Notification, format: WebhookFormat) -> String {
    let message = &notification.message;
    match format {
        WebhookFormat::Json => {
            let at = UNIX_EPOCH + Duration::from_millis(message.at_ms.min(MAX_TIMESTAMP_MS));
            let objects = || message.objects.iter().map(|object| WarningKind::split_qualified(object));
            json!({
                "id": notification.id,
                "trouble": notification.alert_id,
                "cluster": notification.cluster,
                "state": message.phase.name(),
                "kind": message.trouble.map(|(_, kind)| kind.name()),
                "warning": objects().find_map(|(_, kind)| kind).map(WarningKind::name),
                "objects": objects().map(|(object, _)| object).collect::<Vec<_>>(),
                "at": humantime::format_rfc3339_seconds(at).to_string(),
                "text": plain_text(notification),
                "lines": notification.log_lines,
            })
            .to_string()
        }
        // Send only `text`, because other services that accept Slack's format reject unknown fields.
        WebhookFormat::Slack => {
            json!({ "text": chat_message(notification, MAX_SLACK_CHARS, escape_slack_prose, escape_slack_code) }).to_string()
        }
        WebhookFormat::Discord => json!({
            "content": chat_message(notification, MAX_DISCORD_CHARS, escape_discord, str::to_owned),
            "allowed_mentions": { "parse": [] },
            "flags": SUPPRESS_EMBEDS,
        })
        .to_string(),
        WebhookFormat::Teams => shorten_to_fit(notification, |body| body.len() <= MAX_TEAMS_BYTES, teams_card),
        WebhookFormat::Text => shorten_to_fit(notification, |body| body.len() <= MAX_TEXT_BYTES, plain_text_with),
    }
}

/// Inserts [`ZERO_WIDTH_SPACE`] at each position where `is_markup` holds for the text before and after it.
fn break_markup(text: &str, is_markup: impl Fn(&str, &str) -> bool) -> String {
    let mut result = String::with_capacity(text.len());
    for (position, character) in text.char_indices() {
        let (before, after) = text.split_at(position);
        result.extend(is_markup(before, after).then_some(ZERO_WIDTH_SPACE));
        result.push(character);
    }
    result
}

fn break_fences(text: &str) -> String {
    break_markup(text, |before, after| before.ends_with('`') && after.starts_with('`'))
}

/// Escapes text for a Slack code block. Slack's mentions and links need angle brackets. Mattermost accepts the same
/// format, and treats every word that starts with `@` as a mention. An `@` inside a word is kept, so that addresses and
/// image digests can be copied.
fn escape_slack_code(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let is_inside_word = |before: &str| before.ends_with(|c: char| c.is_ascii_alphanumeric());
    break_markup(&escaped, |before, _| {
        before.strip_suffix('@').is_some_and(|prefix| !is_inside_word(prefix))
    })
}

/// Outside code blocks, Mattermost also renders Markdown's links, images, link definitions and fences.
fn escape_slack_prose(text: &str) -> String {
    break_markup(&escape_slack_code(&break_fences(text)), |before, after| {
        before.ends_with(']') && after.starts_with(['(', ':'])
            || before.ends_with('~') && after.starts_with('~')
    })
}

fn escape_discord(text: &str) -> String {
    let escape = |c: char| "\\*_~|`[<".contains(c).then_some('\\').into_iter().chain([c]);
    text.chars().flat_map(escape).collect()
}

/// Renders an Adaptive Card for Teams' Workflows. It uses `TextRun`, which unlike `TextBlock` does not interpret
/// Markdown.
fn teams_card(notification: &Notification, details: &[String], lines: &[String]) -> String {
    let paragraph = |text: &str, style: &str, value: &str| {
        // Teams writes mentions as `<at>NAME</at>`.
        let text = break_markup(text, |before, after| {
            before.ends_with('<') && after.starts_with(['a', 'A'])
        });
        let run = json!({ "type": "TextRun", "text": text, style: value });
        json!({ "type": "RichTextBlock", "spacing": "Small", "inlines": [run] })
    };
    let prose = |text: &String| paragraph(text, "fontType", "Default");
    let mut body: Vec<Value> = vec![paragraph(&notification.title(), "weight", "Bolder")];
    body.extend(details.iter().map(prose));
    let lines = lines.iter().filter(|line| !line.is_empty());
    body.extend(lines.map(|line| paragraph(line, "fontType", "Monospace")));
    body.extend(notification.footer().iter().map(prose));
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

/// Renders a chat message with the log lines in a code block.
fn chat_message(
    notification: &Notification,
    max_chars: usize,
    escape_prose: fn(&str) -> String,
    escape_code: fn(&str) -> String,
) -> String {
    let command = &notification.message.details_command;
    // Count UTF-16 units, which is the stricter way to count characters.
    let fits = |text: &str| text.encode_utf16().count() <= max_chars;
    shorten_to_fit(notification, fits, |notification, details, lines| {
        let mut paragraphs = vec![escape_prose(&notification.title())];
        paragraphs.extend(details.iter().map(|detail| escape_prose(detail)));
        if !lines.is_empty() {
            let lines: Vec<String> =
                lines.iter().map(|line| escape_code(&break_fences(line))).collect();
            paragraphs.push(format!("```\n{}\n```", lines.join("\n")));
        }
        paragraphs
            .extend((!command.is_empty()).then(|| format!("More: `{}`", escape_code(command))));
        paragraphs.join("\n")
    })
}

/// Renders the notification with its details and log lines. Until the result fits, this drops the oldest lines and then
/// the last details.
fn shorten_to_fit(
    notification: &Notification,
    fits: impl Fn(&str) -> bool,
    render: impl Fn(&Notification, &[String], &[String]) -> String,
) -> String {
    let (mut details, mut lines) = (&notification.message.details[..], &notification.log_lines[..]);
    loop {
        let text = render(notification, details, lines);
        match (fits(&text), lines, details) {
            (false, [_, newer @ ..], _) => lines = newer,
            (false, [], [first @ .., _]) => details = first,
            _ => return text,
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::alerts::AlertKind;

    use super::*;

    fn sample(title: &str, lines: &[&str]) -> Notification {
        let message = AlertMessage {
            id: 1,
            phase: AlertPhase::Began,
            trouble: Some((2, AlertKind::ServiceFails)),
            objects: vec!["api".into()],
            at_ms: 1_790_000_000_000,
            title: title.into(),
            details: Vec::new(),
            details_command: "clusterctl explain api".into(),
            task: None,
        };
        let lines: Vec<String> = lines.iter().map(|line| sanitize_line(line.as_bytes())).collect();
        Notification {
            cluster: "prod".into(),
            ..Notification::new(&State::default(), &message, &lines)
        }
    }

    fn json_body(notification: &Notification, format: WebhookFormat) -> Value {
        serde_json::from_str(&body(notification, format)).unwrap()
    }

    #[test]
    fn slack_format_disables_markup_without_changing_visible_text() {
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
            let mut notification = sample(input, &[]);
            notification.message.details = vec![input.into()];
            let body = json_body(&notification, WebhookFormat::Slack);
            let text = body["text"].as_str().unwrap();
            assert!(!text.contains(markup), "{text}");
            assert_eq!(text.replace(ZERO_WIDTH_SPACE, "").matches(input).count(), 2, "{text}");
        }
        let copied = "run `clusterctl image pull web@sha256:00` or ask ops@all.test";
        assert_eq!(escape_slack_prose(copied), copied);
    }

    #[test]
    fn teams_format_is_adaptive_card_with_literal_text() {
        let body = json_body(&sample("[x](y)", &["", "<at>anna</at>"]), WebhookFormat::Teams);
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
        let notification = sample("api fails", &[&[long.as_str(); 49][..], &["the last"]].concat());
        for (format, limit) in [(WebhookFormat::Teams, 28_000), (WebhookFormat::Text, 4096)] {
            let body = body(&notification, format);
            assert!(body.len() < limit, "{format:?}: {}", body.len());
            assert!(
                ["api fails", "the last", "explain api"].iter().all(|text| body.contains(text))
            );
        }
    }

    #[test]
    fn json_separates_warning_kind_from_object() {
        let mut notification = Notification::new_test(&State::default(), "ops", 0);
        notification.message.objects = vec![WarningKind::BackupFailed.qualify_object("volume db")];
        let sent = json_body(&notification, WebhookFormat::Json);
        assert_eq!(sent["warning"], "backup_failed");
        assert_eq!(sent["objects"], json!(["volume db"]));
    }

    #[test]
    fn json_has_documented_fields() {
        let expected = json!({
            "id": "0000000000001", "trouble": "0000000000002", "cluster": "prod", "state": "began",
            "kind": "service_fails", "warning": null, "objects": ["api"], "at": "2026-09-21T14:13:20Z",
            "text": "[prod] api fails\nError: no\\u{1b}[2K\nMore: clusterctl explain api",
            "lines": ["Error: no\\u{1b}[2K"],
        });
        let notification = sample("api fails", &["\x1b[1;31mError\x1b[0m: no\x1b[2K\r\n"]);
        assert_eq!(json_body(&notification, WebhookFormat::Json), expected);
    }

    #[test]
    fn untrusted_text_cannot_mention_users_or_escape_code_block() {
        let notification = sample(
            "a_b_c fails: <!channel> @here [x](y)",
            &["``````", "<@U1> & <http://a.test|b>"],
        );
        let slack = json_body(&notification, WebhookFormat::Slack);
        let text = slack["text"].as_str().unwrap();
        assert_eq!(slack.as_object().unwrap().len(), 1);
        assert!(!text.contains(['<', '>']) && !text.contains("@here"), "{text}");
        assert!(
            text.contains("&lt;@\u{200b}U1&gt; &amp; ") && text.matches("```").count() == 2,
            "{text}"
        );

        let discord = json_body(&notification, WebhookFormat::Discord);
        let text = discord["content"].as_str().unwrap();
        assert_eq!(discord["allowed_mentions"], json!({ "parse": [] }));
        assert!(text.starts_with(r"\[prod] a\_b\_c fails: \<!channel> @here \[x](y)"), "{text}");
        assert_eq!(text.matches("```").count(), 2, "{text}");
    }

    #[test]
    fn truncated_message_keeps_newest_lines_and_command() {
        let long = "😀<".repeat(500_000);
        let mut notification =
            sample(&"_&".repeat(170), &[&[long.as_str(); 49][..], &["the last"]].concat());
        for details in [0, 11] {
            notification.message.details = vec!["&_".repeat(150); details];
            for (format, field, max_chars) in
                [(WebhookFormat::Slack, "text", 4000), (WebhookFormat::Discord, "content", 2000)]
            {
                let body = json_body(&notification, format);
                let text = body[field].as_str().unwrap();
                assert!(
                    text.encode_utf16().count() <= max_chars && text.ends_with("explain api`"),
                    "{text}"
                );
                assert!(details > 0 || text.contains("the last\n```"), "{text}");
            }
        }
    }
}
