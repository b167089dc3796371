//! What users and older programs rely on, release by release: folders that a release wrote open whole, and
//! what it offered is still there. docs/upgrades.md says what is promised.
//!
//! `tests/promises/VERSION` holds what is kept of a release; `keep` makes it.

mod alone;
mod answers;
mod commands;
mod everything;
mod failures;
mod folders;
mod keep;
mod kept;
mod lists;
mod protocol;
