//! The secrets and configs of tasks, which are in memory while an assignment names them.
//!
//! Containers get them through [`mounts`], as files in memory, or through [`in_volumes`], where a writable file
//! lies inside a volume.

pub mod in_volumes;
pub mod mounts;

use std::collections::HashMap;
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_model::secrets::{Content, FileKind, FileUse};
use cluster_model::{Desired, TaskId};
use cluster_pb::dispatcher::v1::TaskFile;

use crate::assignments::Table;

/// By file and version, and the task that it was made for; empty: any.
type FileKey = (u64, u32, String);

#[derive(Default)]
pub struct Secrets {
    kept: Mutex<HashMap<FileKey, KeptFile>>,
}

struct KeptFile {
    content: Content,
    /// False until an assignment names it: the content arrives first.
    was_named: bool,
    is_secret: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the managers did not send {kind} {name:?}")]
pub struct Missing {
    kind: &'static str,
    name: String,
}

impl Secrets {
    pub fn insert(&self, file: TaskFile) {
        let key = (file.file, file.version, file.task_id);
        let kept =
            KeptFile { content: Content::new(file.content), was_named: false, is_secret: true };
        lock(&self.kept).insert(key, kept);
    }

    /// Forgets contents that no task needs that may still start.
    pub fn retain_assigned(&self, table: &Table) {
        let mut files = lock(&self.kept);
        if files.is_empty() {
            return;
        }
        let live = table.tasks.values().filter(|one| one.desired < Desired::Shutdown);
        let named = live.flat_map(|one| {
            let used = one.spec.container.options.files.iter();
            used.flat_map(|using| keys(one.task, using).map(|key| (key, using.kind)))
        });
        let named: HashMap<FileKey, FileKind> = named.collect();
        files.retain(|key, kept| {
            let kind = named.get(key);
            let is_named = kind.is_some();
            kept.is_secret = kind != Some(&FileKind::Config);
            let was_named = std::mem::replace(&mut kept.was_named, is_named);
            is_named || !was_named
        });
    }

    /// A program's output with all secrets masked: some programs print the password that was wrong.
    pub fn redact(&self, output: &[u8]) -> String {
        /// Shorter ones are parts of other words.
        const SHORTEST: usize = 4;
        let mut text = String::from_utf8_lossy(output).into_owned();
        for kept in lock(&self.kept).values().filter(|kept| kept.is_secret) {
            let secret = String::from_utf8_lossy(kept.content.expose());
            for line in secret.lines().map(str::trim).filter(|line| line.len() >= SHORTEST) {
                text = text.replace(line, "***");
            }
        }
        text
    }

    fn get(&self, task: TaskId, using: &FileUse) -> Option<Content> {
        let files = lock(&self.kept);
        keys(task, using).iter().find_map(|key| files.get(key).map(|kept| kept.content.clone()))
    }

    fn content(&self, task: TaskId, using: &FileUse) -> Result<Content, Missing> {
        let missing = || Missing { kind: using.kind.name(), name: using.name.clone() };
        self.get(task, using).ok_or_else(missing)
    }
}

fn keys(task: TaskId, using: &FileUse) -> [FileKey; 2] {
    let (file, version) = using.key();
    [(file, version, task.to_string()), (file, version, String::new())]
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster_model::ServiceId;
    use cluster_model::spec::TaskSpec;

    use super::*;
    use crate::assignments::Assignment;

    #[test]
    fn a_secret_waits_for_its_assignment_and_goes_with_it() {
        let using = FileUse {
            kind: FileKind::Secret,
            name: "password".into(),
            version: 1,
            file: 9,
            pinned: false,
            target: "/run/secrets/password".into(),
            variable: String::new(),
            uid: 0,
            gid: 0,
            mode: 0o444,
            writable: false,
        };
        let mut spec = TaskSpec::default();
        spec.container.options.files = vec![using.clone()];
        let task = TaskId(7);
        let table = |desired| {
            let assignment = Assignment {
                task,
                service: ServiceId(1),
                service_name: "db".into(),
                stack: String::new(),
                slot: 1,
                revision: 1,
                desired,
                withdrawn: 0,
                target_ports: Vec::new(),
                generic: Vec::new(),
                stop_after_ms: 0,
                gate: None,
                addresses: Vec::new(),
                volumes: Vec::new(),
                spec: Arc::new(spec.clone()),
            };
            Table { tasks: [(task, Arc::new(assignment))].into(), ..Table::default() }
        };
        let secrets = Secrets::default();
        let (file, version, content) = (9, 1, b"secret".to_vec());
        secrets.insert(TaskFile { file, version, content, task_id: String::new() });
        let is_there = || secrets.get(task, &using).is_some();
        secrets.retain_assigned(&Table::default());
        assert!(is_there(), "an earlier message was acted on meanwhile");
        secrets.retain_assigned(&table(Desired::Running));
        assert!(is_there());
        assert_eq!(secrets.redact(b"no such password: secret\n"), "no such password: ***\n");
        secrets.retain_assigned(&table(Desired::Shutdown));
        assert!(!is_there(), "its container never begins again");
    }
}
