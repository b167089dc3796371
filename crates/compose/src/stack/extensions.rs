//! Distinguishes our `x-` keys from those of other tools, which may use the same or similar names.
//!
//! Compose lets a file have any `x-` key, and releases before 0.4.0 ignored `x-schedule` and `x-follow`. So a value that
//! does not resemble ours only gets a notice, whereas a near miss is refused like any other mistake.

use super::StackNotice;
use super::field::YamlField;

pub const BRANCHES_KEY: &str = "x-branches";
pub const FOLLOW_KEY: &str = "x-follow";
pub const OWN_TRAEFIK_KEY: &str = "x-own-traefik";
pub const ROUTES_KEY: &str = "x-routes";
pub const SAFE_UPDATES_KEY: &str = "x-safe-updates";
pub const SCALING_KEY: &str = "x-scaling";
pub const SCHEDULE_KEY: &str = "x-schedule";

const SERVICE_KEYS: [&str; 5] =
    [ROUTES_KEY, SCALING_KEY, SCHEDULE_KEY, FOLLOW_KEY, SAFE_UPDATES_KEY];
/// Other words for our keys, each with the intended key.
const SYNONYMS: [(&str, &str); 4] = [
    ("x-cron", SCHEDULE_KEY),
    ("x-routing", ROUTES_KEY),
    ("x-scale", SCALING_KEY),
    ("x-autoscaling", SCALING_KEY),
];

/// Returns whether `text` is `word` or a misspelling of it. This tolerates fewer edits than the suggestions for standard
/// keys, because a different word such as `notes` is valid here.
pub fn resembles(text: &str, word: &str) -> bool {
    let max_edits = (word.len() / 4).max(1);
    text.len().abs_diff(word.len()) <= max_edits
        && strsim::osa_distance(&text.to_ascii_lowercase(), word) <= max_edits
}

/// Returns the `x-` keys of a mapping that are or resemble one of `known`, each with that key.
fn similar_keys<'a>(
    parent: &YamlField<'a>,
    known: &[&'static str],
) -> Vec<(&'a str, YamlField<'a>, &'static str)> {
    let with_intended_key = |(key, field): (&'a str, YamlField<'a>)| {
        let name = key.strip_prefix("x-")?;
        let is_intended = |known: &&str| {
            SYNONYMS.contains(&(key, *known)) || resembles(name, known.trim_start_matches("x-"))
        };
        Some((key, field, known.iter().copied().find(is_intended)?))
    };
    parent.all_entries().unwrap_or_default().into_iter().filter_map(with_intended_key).collect()
}

fn misspelling_notices(parent: &YamlField<'_>, known: &[&'static str]) -> Vec<StackNotice> {
    let misspelled =
        similar_keys(parent, known).into_iter().filter(|(key, _, intended)| key != intended);
    misspelled
        .map(|(_, field, intended)| {
            field.notice(format!("has no effect; did you mean `{intended}`?"))
        })
        .collect()
}

/// Returns the notices for misspelled or misplaced keys at the top level of the file.
pub fn top_level_notices(top_level: &YamlField<'_>) -> Vec<StackNotice> {
    let mut notices = misspelling_notices(top_level, &[OWN_TRAEFIK_KEY, BRANCHES_KEY]);
    let foreign = top_level.get(BRANCHES_KEY).filter(|field| field.get("domain").is_none());
    notices.extend(foreign.map(|field| field.notice("has no effect without `domain`")));
    // The other keys of a service may be here to define a YAML anchor.
    let misplaced = top_level.get(SAFE_UPDATES_KEY);
    notices.extend(
        misplaced.map(|field| field.notice("has no effect here; write it in each service")),
    );
    notices
}

/// Returns the notices for a service's keys that are misspelled, or misplaced below `deploy`.
pub fn service_notices(service: &YamlField<'_>) -> Vec<StackNotice> {
    let mut notices = misspelling_notices(service, &SERVICE_KEYS);
    let misplaced = service.get("deploy").map(|deploy| similar_keys(&deploy, &SERVICE_KEYS));
    for (_, field, intended) in misplaced.unwrap_or_default() {
        notices
            .push(field.notice(format!("has no effect here; write `{intended}` beside `image`")));
    }
    notices
}
