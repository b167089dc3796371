//! Writes the audit trail. It begins when the cluster is at 0.4.0, because managers of 0.3.0 must compute the same state
//! until then.

use crate::apply::ApplyContext;
use crate::command::Command;
use crate::event::{Event, EventDetail, EventKind};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::spec::{ContainerSpec, ServiceSpec, TaskSpec};
use crate::stack::{StackChange, StackSource};
use crate::user::UserChange;
use crate::version::ClusterVersion;
use crate::volume::change::{DataChange, PartChange};

impl ApplyContext<'_> {
    pub(super) fn is_audited(&self, user: &str) -> bool {
        !user.is_empty() && self.state.version() >= ClusterVersion::V0_4
    }

    pub(in crate::apply) fn add_to_audit_trail(&mut self, event: &Event) {
        let is_consequence =
            matches!(event.kind, EventKind::Task | EventKind::Moved | EventKind::Waiting);
        if self.is_audited(&event.user) && !is_consequence {
            self.state.tables.audit.add(self.index, event.clone());
        }
    }

    /// Records a user's command that has produced no event, so that the trail has every write.
    pub(in crate::apply) fn audit_unrecorded_command(&mut self, command: &Command) {
        if !self.is_audited(self.user) || self.state.audit_trail().end_cursor().0 == self.index {
            return;
        }
        let note = |kind, name: &str, text: &str| {
            Event::new(self.at_ms, kind, name, EventDetail::Noted { text: text.into() })
        };
        let service_note = |id, text: &str| {
            let service = self.state.service(id)?;
            Some(Event::for_service(
                self.at_ms,
                EventKind::Service,
                service,
                EventDetail::Noted { text: text.into() },
            ))
        };
        let event = match command {
            // These have an event whenever they change something.
            Command::WriteService(_)
            | Command::UpdateFile { .. }
            | Command::WithdrawChanges { .. }
            | Command::UpdateNode { .. }
            | Command::ChangeBranch(_)
            | Command::ChangeUsers(UserChange::Renew { .. }) => None,
            Command::ChangeMaintenance(change) => (change.step
                == crate::maintenance::MaintenanceStep::End)
                .then(|| note(EventKind::Cluster, "the maintenance of servers", "it was ended")),
            Command::ChangeStack(change) => match &**change {
                StackChange::RecordDeploy { source: StackSource { stack, .. }, .. } => {
                    let history = self.state.deploy_history(stack);
                    let latest = history.filter(|history| history.version == self.index);
                    latest.and_then(|history| history.deploys.last()).map(|deploy| {
                        let (name, number) = (format!("stack {stack}"), deploy.number);
                        let text = format!("deploy {number} was recorded");
                        Event { stack: stack.clone(), ..note(EventKind::Cluster, &name, &text) }
                    })
                }
                StackChange::RequireIsolation { .. } => None,
            },
            Command::ChangeIngress(IngressChange::Hook { service, .. }) => {
                service_note(*service, "its hook was changed")
            }
            Command::SteerRollout { id, .. } => service_note(*id, "its update was steered"),
            Command::LabelFile { kind, name, .. } => {
                Some(note((*kind).into(), name, "its labels were changed"))
            }
            Command::MovePart { volume, .. } => {
                Some(note(EventKind::Volume, volume, "its move was cancelled"))
            }
            Command::ChangeData { change, .. } => {
                let (volume, text) = describe_data_change(change);
                Some(note(EventKind::Volume, volume, text))
            }
            Command::ChangeCertificates(CertificateChange::ReplaceKey { host, .. }) => {
                Some(note(EventKind::Certificate, host, "its key was replaced"))
            }
            Command::ChangeCertificates(_) | Command::Secure(_) => Some(Event::new(
                self.at_ms,
                EventKind::Cluster,
                "the certificates",
                EventDetail::Changed,
            )),
            _ => Some(Event::new(
                self.at_ms,
                EventKind::Cluster,
                "the cluster",
                EventDetail::Changed,
            )),
        };
        if let Some(event) = event {
            self.add_to_audit_trail(&Event { user: self.user.to_owned(), ..event });
        }
    }
}

fn describe_data_change(change: &DataChange) -> (&str, &'static str) {
    match change {
        DataChange::BeginBackups { runs } if !runs.is_empty() => {
            (&runs[0].0.volume, "a backup or its check was started")
        }
        DataChange::CancelRestores { restores } if !restores.is_empty() => {
            (&restores[0].0.volume, "its restore was cancelled")
        }
        DataChange::FinishImport { name } => (name, "its import was finished"),
        DataChange::Part { at, change: PartChange::BeginRun { .. } } => {
            (&at.volume, "a backup or its check was started")
        }
        DataChange::Part { at, .. } => (&at.volume, "its backups or set-aside data were changed"),
        _ => ("volumes", "their backups or copies were changed"),
    }
}

/// Compares the listed fields of two structs. The list must be complete: `nested` names the fields that the caller
/// compares itself.
macro_rules! changed_fields {
    ($names:ident, $old:expr, $new:expr, $kind:ident { $($field:ident),* }, nested { $($nested:ident),* }) => {{
        let $kind { $($field,)* $($nested: _,)* } = $old;
        $(if *$field != $new.$field {
            $names.push(stringify!($field).to_owned());
        })*
    }};
}

/// Returns the names of the fields that differ, without their values.
pub(super) fn changed_fields(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut names = Vec::new();
    changed_fields!(
        names,
        old,
        new,
        ServiceSpec { labels, ports, update, rollback, disconnect, priority, max_unavailable, job },
        nested { name, mode, task }
    );
    let (old, new) = (&old.task, &new.task);
    changed_fields!(
        names,
        old,
        new,
        TaskSpec {
            limits,
            reservations,
            restart,
            placement,
            force_update,
            generic,
            host_ports,
            health,
            drain_timeout_ms
        },
        nested { container, min_version }
    );
    let (old, new) = (&old.container, &new.container);
    changed_fields!(
        names,
        old,
        new,
        ContainerSpec {
            image,
            entrypoint,
            args,
            env,
            workdir,
            user,
            hostname,
            mounts,
            read_only,
            stop_signal,
            stop_grace_period_ms
        },
        nested { labels, options }
    );
    names.extend((old.labels != new.labels).then(|| "container_labels".to_owned()));
    if old.options != new.options {
        // Options with their default value are not serialized.
        let [old, new] =
            [&old.options, &new.options].map(|options| match serde_json::to_value(options) {
                Ok(serde_json::Value::Object(fields)) => fields,
                _ => serde_json::Map::new(),
            });
        let keys: std::collections::BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        names.extend(keys.into_iter().filter(|key| old.get(*key) != new.get(*key)).cloned());
    }
    names
}
