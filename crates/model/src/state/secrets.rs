//! Secrets and configs in the state.

use std::sync::Arc;

use super::State;
use crate::secrets::{FileKind, StoredFile};

impl State {
    /// In the order of kinds and names.
    pub fn files(&self) -> impl Iterator<Item = (FileKind, &str, &StoredFile)> {
        let files = self.third().into_iter().flat_map(|third| &third.files);
        files.map(|((kind, name), file)| (*kind, name.as_str(), &**file))
    }

    pub fn file(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        self.third()?.files.get(&(kind, name.to_owned())).map(Arc::as_ref)
    }

    pub(crate) fn put_file(&mut self, kind: FileKind, name: &str, file: StoredFile) {
        self.remove_file(kind, name);
        self.index_file(kind, name, &file, true);
        self.edit_third(|third| third.files.insert((kind, name.to_owned()), Arc::new(file)));
    }

    pub(crate) fn remove_file(&mut self, kind: FileKind, name: &str) {
        if let Some(old) = self.edit_third(|third| third.files.remove(&(kind, name.to_owned()))) {
            self.index_file(kind, name, &old, false);
        }
    }

    pub(super) fn index_files(&mut self) {
        for (kind, name, file) in self.clone().files() {
            self.index_file(kind, name, file, true);
        }
    }
}
