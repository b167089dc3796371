//! Methods of backups as lists of a repository name them.

use cluster_model::volume::backups::Method;

/// A dump of what a restore replaced. It is restored only by its id.
pub const SET_ASIDE: &str = "set-aside";

/// A command in the task has to read it.
pub fn is_dump(method: &str) -> bool {
    method == SET_ASIDE || method == Method::Dump.name()
}
