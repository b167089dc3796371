//! The results of recently applied commands, looked up by the command's content.
//!
//! If a leader dies before it responds, the proposer sends the command again to the next leader. If the first attempt
//! was committed after all, `apply` refuses the second, because the id that it creates is taken or the version that it
//! expects is outdated. The correct response is then that of the first attempt, which this module provides.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Mutex, MutexGuard};

use cluster_daemon::lock;

use super::types::ApplyResponse;

/// Number of results that are retained. It far exceeds the number of commands that are applied while a proposer
/// retries, so the first attempt is still in the window.
const MAX_COMMANDS: usize = 4096;

#[derive(Default)]
pub(crate) struct RecentCommands(Mutex<CommandWindow>);

#[derive(Default)]
struct CommandWindow {
    commands: VecDeque<CommandResult>,
    /// The window contains every command after this index. Earlier commands may be missing.
    complete_after: u64,
}

struct CommandResult {
    index: u64,
    fingerprint: u64,
    response: ApplyResponse,
}

fn fingerprint(body: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    hasher.finish()
}

impl RecentCommands {
    fn window(&self) -> MutexGuard<'_, CommandWindow> {
        lock(&self.0)
    }

    /// Records the result of an applied command.
    pub(crate) fn record(&self, index: u64, body: &[u8], response: &ApplyResponse) {
        let command =
            CommandResult { index, fingerprint: fingerprint(body), response: response.clone() };
        let mut window = self.window();
        if window.commands.len() == MAX_COMMANDS
            && let Some(oldest) = window.commands.pop_front()
        {
            window.complete_after = oldest.index;
        }
        window.commands.push_back(command);
    }

    /// Clears the window, because a snapshot has advanced the state to `index` without applying commands.
    pub(crate) fn reset(&self, index: u64) {
        *self.window() = CommandWindow { commands: VecDeque::new(), complete_after: index };
    }

    /// Returns the index and response of the first command with this body after `after_index`. Returns `None` if there
    /// is no such command, or if it may have been evicted.
    pub(crate) fn find_first(&self, after_index: u64, body: &[u8]) -> Option<(u64, ApplyResponse)> {
        let fingerprint = fingerprint(body);
        let window = self.window();
        if window.complete_after > after_index {
            return None;
        }
        let mut later = window.commands.iter().filter(|command| command.index > after_index);
        let found = later.find(|command| command.fingerprint == fingerprint)?;
        Some((found.index, found.response.clone()))
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{ApplyError, ApplyReply};

    use super::*;

    fn done() -> ApplyResponse {
        ApplyResponse(Some(Ok(ApplyReply::Done)))
    }

    fn refused() -> ApplyResponse {
        ApplyResponse(Some(Err(ApplyError::IdTaken("x".into()))))
    }

    #[test]
    fn first_of_identical_commands_is_returned() {
        let recent = RecentCommands::default();
        recent.record(1, b"a", &done());
        recent.record(2, b"b", &done());
        recent.record(3, b"a", &refused());
        assert_eq!(recent.find_first(0, b"a"), Some((1, done())));
        assert_eq!(recent.find_first(1, b"a"), Some((3, refused())));
        assert_eq!(recent.find_first(0, b"c"), None);
    }

    #[test]
    fn lookup_before_the_window_returns_none() {
        let recent = RecentCommands::default();
        for index in 1..=MAX_COMMANDS as u64 + 1 {
            recent.record(index, b"a", &done());
        }
        assert_eq!(recent.find_first(0, b"a"), None);
        assert_eq!(recent.find_first(1, b"a"), Some((2, done())));
        recent.reset(9000);
        assert_eq!(recent.find_first(8999, b"a"), None);
        recent.record(9001, b"a", &done());
        assert_eq!(recent.find_first(9000, b"a"), Some((9001, done())));
    }
}
