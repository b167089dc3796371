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
        self.edit_third(|third| third.files.insert((kind, name.to_owned()), Arc::new(file)));
    }

    pub(crate) fn remove_file(&mut self, kind: FileKind, name: &str) {
        self.edit_third(|third| third.files.remove(&(kind, name.to_owned())));
    }
}
