//! Decides which configs may hold private files, such as keys. Their content is hidden from tasks with the read-only
//! access scope `view`.
//!
//! Before 0.4.0, `stack deploy` stored all files of a writable bind mount as configs, and stacks that were deployed
//! then still have these configs.

use cluster_pb::control::v1::StoredFile;
use cluster_pb::types::v1::{FileKind, FileUse, Service};
use cluster_values::stack::STACK_LABEL;

use crate::mirror::ClusterSnapshot;

/// Whether a service mounts the config as a writable file that only its owner may read. The file mode is stored in the
/// service, not in the config. A stack's config that no service currently uses has an unknown mode, so it also counts
/// as private.
pub(super) fn is_private(config: &StoredFile, objects: &ClusterSnapshot) -> bool {
    let all_uses = objects.services.values().filter_map(|service| file_uses(service)).flatten();
    let uses: Vec<&FileUse> = all_uses
        .filter(|file| file.kind() == FileKind::Config && file.name == config.name)
        .collect();
    if uses.is_empty() {
        return config.labels.contains_key(STACK_LABEL);
    }
    uses.iter().any(|file| file.writable && file.mode.is_some_and(|mode| mode & 0o044 == 0))
}

fn file_uses(service: &Service) -> Option<&[FileUse]> {
    let container = service.spec.as_ref()?.task.as_ref()?.container.as_ref()?;
    Some(container.options.as_ref()?.files.as_slice())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn owner_only_and_unused_stack_configs_are_private() {
        let file = |name: &str, mode: u32, writable: bool| FileUse {
            kind: FileKind::Config.into(),
            name: name.to_owned(),
            mode: Some(mode),
            writable,
            ..FileUse::default()
        };
        let mut service = Service::default();
        let task = service.spec.get_or_insert_default().task.get_or_insert_default();
        task.container.get_or_insert_default().options.get_or_insert_default().files = vec![
            file("key", 0o644, true),
            file("key", 0o600, true),
            file("page", 0o644, true),
            file("declared", 0o400, false),
        ];
        let mut objects = ClusterSnapshot::default();
        objects.services.insert("web".to_owned(), Arc::new(service));
        for (name, private) in
            [("key", true), ("page", false), ("declared", false), ("unused", true)]
        {
            let labels = [(STACK_LABEL.to_owned(), "shop".to_owned())].into();
            let config = StoredFile { name: name.to_owned(), labels, ..StoredFile::default() };
            assert_eq!(is_private(&config, &objects), private, "{name}");
        }
        let non_stack_config = StoredFile { name: "unused".to_owned(), ..StoredFile::default() };
        assert!(!is_private(&non_stack_config, &objects));
    }
}
