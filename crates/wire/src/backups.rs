//! Names of backup methods, as they appear in the listing of a repository.

use cluster_model::volume::backups::BackupMethod;

/// Method name of a *set-aside* dump, which preserves the data that a restore replaced. Such a dump can be restored
/// only by its id.
pub const SET_ASIDE_METHOD: &str = "set-aside";

/// Returns whether a backup with this method is a dump, which a command inside the task must restore.
pub fn is_dump(method: &str) -> bool {
    method == SET_ASIDE_METHOD || method == BackupMethod::Dump.name()
}
