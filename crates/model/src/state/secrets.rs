//! Secrets, configs and registry logins in the state.

use std::sync::Arc;

use super::State;
use crate::registry::StoredLogin;
use crate::secrets::{FileKind, StoredFile};

impl State {
    /// Returns the registry credentials, in the order of their scopes.
    pub fn logins(&self) -> impl Iterator<Item = (&str, &StoredLogin)> {
        self.tables.logins.iter().map(|(scope, login)| (scope.as_str(), &**login))
    }

    /// Returns all secrets and configs, ordered by kind and then by name.
    pub fn files(&self) -> impl Iterator<Item = (FileKind, &str, &StoredFile)> {
        self.tables.files.iter().map(|((kind, name), file)| (*kind, name.as_str(), &**file))
    }

    pub fn file(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        self.tables.files.get(&(kind, name.to_owned())).map(Arc::as_ref)
    }

    pub(crate) fn put_file(&mut self, kind: FileKind, name: &str, file: StoredFile) {
        self.remove_file(kind, name);
        self.index_file(kind, name, &file, true);
        self.tables.files.insert((kind, name.to_owned()), Arc::new(file));
    }

    pub(crate) fn remove_file(&mut self, kind: FileKind, name: &str) {
        if let Some(old) = self.tables.files.remove(&(kind, name.to_owned())) {
            self.index_file(kind, name, &old, false);
        }
    }

    pub(super) fn index_all_files(&mut self) {
        for (kind, name, file) in self.clone().files() {
            self.index_file(kind, name, file, true);
        }
    }
}
