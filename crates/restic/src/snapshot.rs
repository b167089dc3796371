//! Snapshots as restic lists them, and the tags that say what they are.

use serde::Deserialize;

use crate::error::Error;

/// Of snapshots that the rules of [`crate::Keep`] are for.
pub(crate) const ROUTINE: &str = "routine";
const SET_ASIDE: &str = "set-aside";
const METHOD: &str = "method=";
const BYTES: &str = "bytes=";
const MEMBER: &str = "set-member=";
/// As restic shows ids.
const ID_DIGITS: usize = 8;

/// What a snapshot is to be known by.
#[derive(Clone, Copy, Debug)]
pub struct Label<'a> {
    pub host: &'a str,
    /// How it is made, in one word.
    pub method: &'a str,
    /// It holds what a restore replaces: it neither counts for [`crate::Keep`] nor is forgotten by it.
    pub is_set_aside: bool,
}

/// Snapshots of one moment in several repositories. All get the same time, which identifies them, and which makes equal
/// rules of [`crate::Keep`] keep the same sets in each repository.
#[derive(Clone, Debug)]
pub struct Set {
    pub at_ms: u64,
    /// Names for the repositories, without commas.
    pub members: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    pub id: String,
    pub at_ms: u64,
    pub host: String,
    /// Empty: it was not made here.
    pub method: String,
    /// 0: unknown.
    pub bytes: u64,
    pub is_set_aside: bool,
    /// The members of its [`Set`], sorted. It is empty if the snapshot was made alone.
    pub set: Vec<String>,
    /// Its id before its tags were changed.
    pub(crate) original: String,
}

impl Label<'_> {
    pub(crate) fn args(&self, bytes: Option<u64>) -> Vec<String> {
        let kind = if self.is_set_aside { SET_ASIDE } else { ROUTINE };
        let mut tags = vec![kind.to_owned(), format!("{METHOD}{}", self.method)];
        tags.extend(bytes.map(size_tag));
        vec![format!("--host={}", self.host), format!("--tag={}", tags.join(","))]
    }
}

impl Set {
    pub(crate) fn args(&self) -> Vec<String> {
        let time = i64::try_from(self.at_ms)
            .ok()
            .and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        // restic runs in UTC.
        let seconds = time.unwrap_or(jiff::Timestamp::UNIX_EPOCH).strftime("%Y-%m-%d %H:%M:%S");
        let mut args = vec![format!("--time={seconds}.{:03}", self.at_ms % 1000)];
        args.extend(self.members.iter().map(|member| format!("--tag={MEMBER}{member}")));
        args
    }
}

pub(crate) fn size_tag(bytes: u64) -> String {
    format!("{BYTES}{bytes}")
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    time: String,
    #[serde(default)]
    hostname: String,
    tags: Option<Vec<String>>,
    original: Option<String>,
}

/// From `snapshots --json`; the oldest first.
pub(crate) fn parse(output: &str) -> Result<Vec<Snapshot>, Error> {
    let unknown =
        |why: String| Error::Failed { said: format!("its list is not understood: {why}") };
    let list = output.lines().next_back().unwrap_or_default();
    let listed: Option<Vec<Listed>> =
        serde_json::from_str(list).map_err(|error| unknown(error.to_string()))?;
    let mut snapshots = Vec::new();
    for listed in listed.unwrap_or_default() {
        let time: jiff::Timestamp = listed.time.parse().map_err(|_| unknown(listed.time))?;
        let tags = listed.tags.unwrap_or_default();
        let tag = |name| tags.iter().find_map(|tag| tag.strip_prefix(name));
        let members = tags.iter().filter_map(|tag| tag.strip_prefix(MEMBER));
        let mut set: Vec<String> = members.map(str::to_owned).collect();
        set.sort();
        snapshots.push(Snapshot {
            id: short(&listed.id),
            at_ms: time.as_millisecond().try_into().unwrap_or_default(),
            host: listed.hostname,
            method: tag(METHOD).unwrap_or_default().to_owned(),
            bytes: tag(BYTES).and_then(|bytes| bytes.parse().ok()).unwrap_or_default(),
            is_set_aside: tag(SET_ASIDE).is_some(),
            set,
            original: short(&listed.original.unwrap_or_default()),
        });
    }
    snapshots.sort_by_key(|snapshot| snapshot.at_ms);
    Ok(snapshots)
}

/// From the output of `backup`.
pub(crate) fn saved(output: &str) -> Option<String> {
    let id = |line: &str| Some(short(line.strip_prefix("snapshot ")?.strip_suffix(" saved")?));
    output.lines().rev().find_map(id)
}

fn short(id: &str) -> String {
    id.chars().take(ID_DIGITS).collect()
}

impl Snapshot {
    /// Also by a longer id, or by the one that it had before it got its size.
    pub fn is_named(&self, id: &str) -> bool {
        !id.is_empty() && [&self.id, &self.original].contains(&&short(id))
    }
}
