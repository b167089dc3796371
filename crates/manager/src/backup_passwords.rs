//! The passwords that are derived from the cluster's backup key.
//!
//! | repository | passwords |
//! | --- | --- |
//! | of a volume | the workers' password, and the key itself for users of plain restic |
//! | of the state | the state's password alone |
//!
//! The state's repository must not accept a password that opens a volume's repository, not even the key. Workers know
//! the master keys of the volumes' repositories and can write to the whole target. They could copy such a repository to
//! the state's place, and read what the leader then stores in it.

use cluster_model::State;
use cluster_model::volume::protection::DataSettings;
use cluster_restic::{Invalid, Repository, Target};
use ring::hmac;

use crate::leader::state_backup::credentials;

/// The backup key; empty if the cluster never had a target.
pub fn key(settings: &DataSettings) -> &str {
    settings.backup_key.as_ref().map_or("", |key| key.expose())
}

/// It does not reveal the key. docs/backups.md tells users how to compute it.
pub fn for_volumes(key: &str) -> String {
    hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), b"volumes"))
}

/// Only managers and users have it, so it merely has to differ from the key.
pub fn for_state(key: &str) -> String {
    format!("state:{key}")
}

/// The password that workers receive.
pub fn for_workers(settings: &DataSettings) -> String {
    match settings.separate_passwords {
        true => for_volumes(key(settings)),
        false => key(settings).to_owned(),
    }
}

/// A repository below the cluster's target, opened with the key itself.
pub fn repository(state: &State, address: &str) -> Result<Repository, Invalid> {
    let settings = state.data_settings();
    let target = Target::new(address, credentials(state, settings).unwrap_or_default())?;
    Ok(Repository::new(target, key(settings)).stepping_back())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Existing repositories depend on these values.
    #[test]
    fn derived_passwords_never_change() {
        assert_eq!(
            for_volumes("key"),
            "394f3ce7b1c849274e6e944639aba36de1405e2486a6993a2ab99cb10dc00ac5"
        );
        assert_eq!(for_state("key"), "state:key");
    }
}
