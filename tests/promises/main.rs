//! What users and older programs rely on, release by release: folders that a release wrote open whole, and
//! what it offered is still there. docs/upgrades.md says what is promised.
//!
//! `tests/promises/VERSION` holds what is kept of a release; `keep` makes it. `lab.tar.gz`, `locked.tar.gz` and
//! `cluster.snapshot` are its folders and a saved snapshot, and `said.json` their objects as it printed them. Each
//! `.txt` file is the list of the module with that name.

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
mod volumes;
