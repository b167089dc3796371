//! Entry points for fuzzing the shim's parsers of an image's user and group files. This module is compiled only with
//! the `fuzzing` feature.

pub use super::error::ShimError;
use super::user;

/// Looks up a user in an image's `/etc/passwd` and `/etc/group`, and returns the UID and GID.
pub fn resolve_user(user: &str, passwd: &str, group: &str) -> Result<(u32, u32), ShimError> {
    user::resolve_user(user, passwd, group).map(|identity| (identity.uid, identity.gid))
}
