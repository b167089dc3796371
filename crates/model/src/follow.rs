//! Following a tag: the leader polls a service's registry, and deploys each new image as an ordinary update.
//!
//! The settings are labels of the service, and the leader's progress is its [`FollowStatus`]. A rollback changes neither, so
//! an image that failed stays recorded as seen, and is not deployed again.

mod status;

use std::collections::BTreeMap;

use cluster_input::image_name;

pub use self::status::{
    FAILURE_LABEL, FollowCheck, FollowFailure, FollowStatus, ImageRelease, PinnedImage, SEEN_LABEL,
};

/// The value is [`OWN_TAG`] or a [`TagPattern`].
pub const FOLLOW_LABEL: &str = "cluster.follow";
/// See [`FollowSchedule::parse`].
pub const SCHEDULE_LABEL: &str = "cluster.follow.schedule";

/// Follows the digest of the tag that the service runs.
pub const OWN_TAG: &str = "tag";
pub const DEFAULT_INTERVAL_MS: u64 = 5 * 60_000;
pub const MIN_INTERVAL_MS: u64 = 5_000;

type Labels = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowedTags<'a> {
    Own,
    Matching(TagPattern<'a>),
}

/// A pattern such as `1.4.*` or `16.*-alpine`, where `*` stands for numbers that are separated by dots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TagPattern<'a> {
    pub prefix: &'a str,
    pub suffix: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowSchedule<'a> {
    Interval {
        ms: u64,
    },
    /// A cron expression in UTC.
    Cron(&'a str),
}

impl<'a> FollowedTags<'a> {
    pub fn parse(text: &'a str) -> Result<Self, &'static str> {
        if text == OWN_TAG {
            return Ok(Self::Own);
        }
        let is_valid = |(prefix, suffix): &(&str, &str)| {
            image_name::with_tag("image", &format!("{prefix}0{suffix}")).is_ok()
        };
        let (prefix, suffix) = text.split_once('*').filter(is_valid).ok_or(
            "write a tag with one `*`, such as '1.4.*', or `tag` to follow the service's own tag",
        )?;
        Ok(Self::Matching(TagPattern { prefix, suffix }))
    }

    pub fn from_labels(labels: &'a Labels) -> Option<Self> {
        Self::parse(labels.get(FOLLOW_LABEL)?).ok()
    }

    /// Whether following can lead from the tag `from` to the tag `to`.
    pub fn leads_to(self, from: &str, to: &str) -> bool {
        match self {
            Self::Own => from == to,
            Self::Matching(pattern) => pattern.highest(from, [to]).is_some(),
        }
    }
}

impl TagPattern<'_> {
    /// Returns the numbers that `*` stands for in the tag, or `None` if the tag does not match.
    pub fn numbers(self, tag: &str) -> Option<Vec<u64>> {
        let middle = tag.strip_prefix(self.prefix)?.strip_suffix(self.suffix)?;
        middle.split('.').map(|number| number.parse().ok()).collect()
    }

    /// Returns the highest of the tags that is not lower than `running`. It must have as many numbers, because a tag
    /// such as `1.5` is usually an alias for the newest `1.5.N`.
    pub fn highest<'t>(
        self,
        running: &str,
        tags: impl IntoIterator<Item = &'t str>,
    ) -> Option<&'t str> {
        let lowest = self.numbers(running)?;
        let candidates = tags.into_iter().filter_map(|tag| Some((self.numbers(tag)?, tag)));
        let candidates =
            candidates.filter(|(numbers, _)| numbers.len() == lowest.len() && *numbers >= lowest);
        candidates.max().map(|(_, tag)| tag)
    }
}

impl<'a> FollowSchedule<'a> {
    /// Parses an interval in seconds, such as `300s`. Any other text is taken as a cron expression.
    pub fn parse(text: &'a str) -> Self {
        match text.strip_suffix('s').and_then(|seconds| seconds.parse::<u32>().ok()) {
            Some(seconds) => Self::Interval { ms: u64::from(seconds) * 1000 },
            None => Self::Cron(text),
        }
    }

    pub fn from_labels(labels: &'a Labels) -> Self {
        labels
            .get(SCHEDULE_LABEL)
            .map_or(Self::Interval { ms: DEFAULT_INTERVAL_MS }, |text| Self::parse(text))
    }
}

/// Returns the tag of an image name that can be followed, or else the reason why it cannot.
pub fn followable_tag(image: &str) -> Result<String, &'static str> {
    let name = image_name::parse(image)?;
    if name.registry == image_name::BUILT_REGISTRY {
        return Err("the image was built for this cluster, so no registry has newer ones");
    }
    name.tag
        .filter(|_| name.digest.is_none())
        .ok_or("the image name is pinned to a digest; remove its `@sha256:…`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn highest<'a>(pattern: &str, running: &str, tags: &[&'a str]) -> Option<&'a str> {
        let Ok(FollowedTags::Matching(pattern)) = FollowedTags::parse(pattern) else {
            panic!("{pattern}")
        };
        pattern.highest(running, tags.iter().copied())
    }

    #[test]
    fn the_highest_tag_is_chosen_by_number_and_shape() {
        let tags = [
            "1.4.2",
            "1.4.9",
            "1.4.10",
            "1.4",
            "1.5",
            "1.5.0",
            "1.6.0-rc1",
            "1.4.11-alpine",
            "2.0.0",
            "latest",
        ];
        assert_eq!(highest("1.4.*", "1.4.2", &tags), Some("1.4.10"));
        assert_eq!(highest("1.*", "1.4.2", &tags), Some("1.5.0"));
        assert_eq!(highest("1.*", "1.4", &tags), Some("1.5"));
        assert_eq!(highest("*", "1.4.2", &tags), Some("2.0.0"));
        assert_eq!(highest("1.*-alpine", "1.4.2-alpine", &tags), Some("1.4.11-alpine"));
    }

    #[test]
    fn a_lower_tag_is_never_chosen() {
        assert_eq!(highest("1.4.*", "1.4.10", &["1.4.9"]), None);
        assert_eq!(highest("1.4.*", "2.0.0", &["1.4.9"]), None);
    }

    #[test]
    fn a_pattern_has_exactly_one_star() {
        for text in ["", "1.4", "1.*.*", "1/*", "^1.*", "off"] {
            assert!(FollowedTags::parse(text).is_err(), "{text}");
        }
    }
}
