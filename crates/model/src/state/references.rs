//! Indexes of the services that refer to each volume and each *file* (a secret or config).
//!
//! The indexes cover every stored revision, including the revisions of removed services. A caller that needs only
//! current references must filter the result.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdSet;

use super::State;
use crate::id::ServiceId;
use crate::secrets::{FileKind, FileReference, StoredFile};
use crate::service::Service;

/// The id of a secret or config, and one of its versions.
type VersionKey = (u64, u32);
/// A version with the name and kind of its file.
type NamedVersion = (VersionKey, String, FileKind);

const MIN_ID: ServiceId = ServiceId(0);
const MAX_ID: ServiceId = ServiceId(u64::MAX);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReferenceIndex {
    volumes: OrdSet<(String, ServiceId)>,
    files: OrdSet<(VersionKey, ServiceId)>,
    /// All stored versions except the newest of each file.
    old_versions: OrdSet<NamedVersion>,
    /// The old versions that no revision refers to.
    unreferenced: OrdSet<NamedVersion>,
    /// The total size of all stored versions of all files.
    file_bytes: usize,
}

impl ReferenceIndex {
    fn update_unreferenced(&mut self, key: VersionKey) {
        let is_referenced = self.files.range((key, MIN_ID)..=(key, MAX_ID)).next().is_some();
        let versions = self.old_versions.range((key, String::new(), FileKind::Secret)..);
        for version in versions.take_while(|version| version.0 == key) {
            insert_or_remove(&mut self.unreferenced, version.clone(), !is_referenced);
        }
    }
}

fn insert_or_remove<T: Ord + Clone>(set: &mut OrdSet<T>, value: T, is_member: bool) {
    if is_member {
        set.insert(value);
    } else {
        set.remove(&value);
    }
}

impl State {
    /// The services with a revision that mounts the volume, in the order of their ids.
    pub fn services_with_volume<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = &'a Service> + use<'a> {
        let range = (name.to_owned(), MIN_ID)..=(name.to_owned(), MAX_ID);
        self.references.volumes.range(range).filter_map(|(_, id)| self.service(*id))
    }

    /// The services with a revision that uses any version of the secret or config, in the order of their ids.
    pub fn services_with_file(&self, file_id: u64) -> impl Iterator<Item = &Service> {
        let entries =
            self.references.files.range(((file_id, 0), MIN_ID)..=((file_id, u32::MAX), MAX_ID));
        let ids: BTreeSet<ServiceId> = entries.map(|(_, id)| *id).collect();
        ids.into_iter().filter_map(|id| self.service(id))
    }

    /// The versions that are neither the newest of their file nor used by a revision.
    pub(crate) fn unreferenced_versions(&self) -> impl Iterator<Item = &NamedVersion> {
        self.references.unreferenced.iter()
    }

    /// The size of all stored versions of all secrets and configs.
    pub(crate) fn file_bytes(&self) -> usize {
        self.references.file_bytes
    }

    /// Adds the references of a service to the indexes, or removes them.
    pub(super) fn index_references(&mut self, service: &Service, is_added: bool) {
        for task_spec in service.revisions.values().map(|revision| &revision.task) {
            for volume in task_spec.volumes() {
                let volumes = &mut Arc::make_mut(&mut self.references).volumes;
                insert_or_remove(volumes, (volume.to_owned(), service.id), is_added);
            }
            for key in task_spec.container.options.files.iter().map(FileReference::content_key) {
                let references = Arc::make_mut(&mut self.references);
                insert_or_remove(&mut references.files, (key, service.id), is_added);
                references.update_unreferenced(key);
            }
        }
    }

    /// Adds the versions of a file to the indexes, or removes them.
    pub(super) fn index_file(
        &mut self,
        kind: FileKind,
        name: &str,
        file: &StoredFile,
        is_added: bool,
    ) {
        let references = Arc::make_mut(&mut self.references);
        let bytes: usize = file.contents.values().map(|content| content.expose().len()).sum();
        if is_added {
            references.file_bytes += bytes;
        } else {
            references.file_bytes -= bytes;
        }
        for number in file.contents.keys().rev().skip(1) {
            let key = (file.id, *number);
            let version = (key, name.to_owned(), kind);
            references.unreferenced.remove(&version);
            insert_or_remove(&mut references.old_versions, version, is_added);
            references.update_unreferenced(key);
        }
    }
}
