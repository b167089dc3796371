//! Users in the state.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::State;
use crate::user::{Shared, User};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UserTables {
    #[serde(with = "crate::format::rows")]
    pub users: OrdMap<String, Arc<User>>,
    pub shared: Option<Shared>,
    /// The log index of the last change to the other fields.
    pub version: u64,
}

impl State {
    /// In the order of their names.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.tables.users.users.iter().map(|(name, user)| (name.as_str(), &**user))
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.tables.users.users.get(name).map(Arc::as_ref)
    }

    /// None: it was never replaced.
    pub fn shared_admin(&self) -> Option<Shared> {
        self.tables.users.shared
    }

    /// Whether an administrator's certificate counts: one of a user, or without a name.
    pub fn admits(&self, user: Option<&str>, id: &str) -> bool {
        let wanted = match user {
            Some(name) => self.user(name).map(|user| user.id),
            None => match self.shared_admin() {
                Some(shared) => Some(shared.id),
                None => return true,
            },
        };
        wanted.is_some_and(|wanted| wanted.to_string() == id)
    }

    /// Log index of the last change of who is admitted.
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
        let users = Arc::make_mut(&mut self.volume_tables_mut().users);
        users.version = index;
        edit(users)
    }
}
