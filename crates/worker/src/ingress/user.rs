//! Selects the unprivileged user that the ingress process runs as.

use anyhow::Context as _;
use nix::unistd::{self, Gid, Group, Uid};
use serde::{Deserialize, Serialize};

/// The system user that the distribution package creates.
const USER_NAME: &str = "cluster-ingress";
/// User and group ids to use if the `USER_NAME` account does not exist. No other account should have them: Debian
/// reserves them, systemd leaves them unused, and they are below the ids of distroless images (65532), of `nobody` and
/// of all subordinate id ranges. The distribution package requests the first of these ids for its user.
const FALLBACK_IDS: std::ops::RangeInclusive<u32> = 65_521..=65_529;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressUser {
    pub uid: u32,
    pub gid: u32,
}

impl IngressUser {
    /// Returns the package's user, or else an id that no user or group on this host has. Blocking.
    pub fn find() -> anyhow::Result<Self> {
        let package_user = unistd::User::from_name(USER_NAME).ok().flatten();
        let package_user =
            package_user.map(|user| Self { uid: user.uid.as_raw(), gid: user.gid.as_raw() });
        let is_taken = |id| {
            matches!(unistd::User::from_uid(Uid::from_raw(id)), Ok(Some(_)))
                || matches!(Group::from_gid(Gid::from_raw(id)), Ok(Some(_)))
        };
        Self::choose(package_user, is_taken).with_context(|| {
            format!("ingress has no user to run as; make one with `useradd --system {USER_NAME}`")
        })
    }

    fn choose(package_user: Option<Self>, is_taken: impl Fn(u32) -> bool) -> Option<Self> {
        let unused =
            || { FALLBACK_IDS }.find(|id| !is_taken(*id)).map(|id| Self { uid: id, gid: id });
        package_user.filter(|user| user.uid != 0 && user.gid != 0).or_else(unused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_never_root_or_another_account() {
        let user = |id| Some(IngressUser { uid: id, gid: id });
        assert_eq!(IngressUser::choose(user(990), |_| true), user(990));
        assert_eq!(IngressUser::choose(user(0), |_| false), user(65_521));
        assert_eq!(IngressUser::choose(None, |id| id == 65_521), user(65_522));
        assert_eq!(IngressUser::choose(None, |_| true), None);
    }
}
