//! Limits the vague words in the comments of each crate.
//!
//! These words usually stand in for a technical term or a missing subject. The count is only a guard against a drift of
//! style: synonyms would satisfy it, so it does not replace a reader.

use std::fs;

use anyhow::{Context, Result};

use super::TidyFindings;
use super::files::find_files;
use crate::cargo::WorkspaceMetadata;

const VAGUE_WORDS: &str = "what those nobody somebody whoever anew tell tells telling told say says saying said hear \
                           hears hearing heard";
/// The maximum number of vague words in 10,000 words of comments.
const MAX_RATE: usize = 30;

pub(super) fn check(metadata: &WorkspaceMetadata, findings: &mut TidyFindings) -> Result<()> {
    let crates = metadata.workspace_root.join("crates");
    for package in &metadata.packages {
        let Some(dir) = package.manifest_path.parent().filter(|dir| dir.starts_with(&crates))
        else {
            continue;
        };
        let mut sources = String::new();
        for path in find_files(dir, "rs")? {
            sources += &fs::read_to_string(&path)
                .with_context(|| format!("reading {}", path.display()))?;
        }
        let rate = vague_word_rate(&sources);
        if rate > MAX_RATE {
            findings.problems.push(format!(
                "{}: {rate} vague words in 10,000 words of comments, at most {MAX_RATE}; replace these by the technical \
                 term: {VAGUE_WORDS}",
                package.name
            ));
        }
    }
    Ok(())
}

fn vague_word_rate(source: &str) -> usize {
    let comments = source.lines().filter_map(|line| line.trim_start().strip_prefix("//"));
    let words: Vec<&str> = comments
        .flat_map(|text| text.split(|c: char| !c.is_alphabetic()))
        .filter(|word| !word.is_empty())
        .collect();
    let is_vague =
        |word: &&&str| VAGUE_WORDS.split(' ').any(|vague| vague.eq_ignore_ascii_case(word));
    words.iter().filter(is_vague).count() * 10_000 / words.len().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_words_in_comments_count() {
        assert_eq!(vague_word_rate("/// What the essay lacks.\nlet what = told;\n"), 2_500);
        assert_eq!(vague_word_rate(""), 0);
    }
}
