//! Users in the state.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::State;
use crate::user::{SharedAdmin, User};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UserTables {
    #[serde(with = "crate::format::rows")]
    pub users: OrdMap<String, Arc<User>>,
    pub shared: Option<SharedAdmin>,
    /// The log index of the last change to the other fields.
    pub version: u64,
}

impl State {
    /// Returns all users, ordered by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.tables.users.users.iter().map(|(name, user)| (name.as_str(), &**user))
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.tables.users.users.get(name).map(Arc::as_ref)
    }

    /// Returns the identity of the shared admin certificate, or `None` if that certificate has never been replaced.
    pub fn shared_admin(&self) -> Option<SharedAdmin> {
        self.tables.users.shared
    }

    /// Whether an admin certificate with this id is valid. `user` is `None` for the shared admin certificate, which
    /// belongs to no user. Until that certificate is first replaced, any id is valid for it.
    pub fn is_valid_admin(&self, user: Option<&str>, id: &str) -> bool {
        let expected = match user {
            Some(name) => self.user(name).map(|user| user.id),
            None => match self.shared_admin() {
                Some(shared) => Some(shared.id),
                None => return true,
            },
        };
        expected.is_some_and(|expected| expected.to_string() == id)
    }

    /// Returns the log index of the last change to the users or to the shared admin certificate.
    pub fn users_version(&self) -> u64 {
        self.tables.users.version
    }

    pub(crate) fn put_user(&mut self, index: u64, name: &str, user: User) {
        let user = Arc::new(user);
        self.edit_users(index, |users| users.users.insert(name.to_owned(), user));
    }

    pub(crate) fn edit_users<T>(
        &mut self,
        index: u64,
        edit: impl FnOnce(&mut UserTables) -> T,
    ) -> T {
        let users = Arc::make_mut(&mut self.tables_mut_marking_volumes().users);
        users.version = index;
        edit(users)
    }
}
