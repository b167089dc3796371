//! Tries the commands of a new proposal, and describes them for the approver.
//!
//! The differences come from the stored form of each object, before and after the trial, so no field can be left out.

use std::collections::BTreeSet;

use cluster_client::describe::settings::{Fields, fields, is_sensitive, settings_fields};
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::RoutingSpec;
use cluster_model::proposal::{Difference, Proposal, ProposalStep};
use cluster_model::queue::QueuedChange;
use cluster_model::rights::new_reaches;
use cluster_model::secrets::{FileContent, FileKind};
use cluster_model::spec::stack_label;
use cluster_model::{Command, NodeId, Service, ServiceId, ServiceSpec, State, apply};
use cluster_wire::ApiError;
use serde_json::json;

/// Maximum number of changed fields and config lines in one step. The approver sees all of them.
const DIFFERENCES_MAX: usize = 2_000;

/// Returns the command as it is applied once its dependencies are met.
pub fn without_dependencies(command: &Command) -> Command {
    match command {
        Command::WriteService(write) => ServiceWrite { after: None, ..(**write).clone() }.into(),
        other => other.clone(),
    }
}

/// Applies a command to `trial`, and adds it to the proposal unless it has no effect. `state` is the present state.
pub fn add_step(
    proposal: &mut Proposal,
    state: &State,
    trial: &mut State,
    index: u64,
    mut command: Command,
) -> Result<(), ApiError> {
    let before = trial.clone();
    if let Command::RollBackService { id, to, .. } = &mut command {
        *to = to.or_else(|| before.service(*id)?.previous);
    }
    if let Command::WriteService(write) = &mut command {
        // The trial ignores the spec of an existing volume. It must not take effect later, without having been shown.
        for new in &mut write.volumes {
            new.spec = before.volume(&new.name).map_or(&new.spec, |volume| &volume.spec).clone();
        }
    }
    // An approval compares each step with the present state, so a second step on one object could be skipped.
    let objects = changed_objects(&command);
    let mut earlier = proposal.steps.iter().flat_map(|step| changed_objects(&step.command));
    if earlier.any(|object| objects.contains(&object))
        || objects.len() > BTreeSet::from_iter(&objects).len()
        || command.changed_service().is_some_and(|id| state.service(id).is_none())
    {
        return Err(ApiError::invalid_field("changes", "a proposal changes each object only once"));
    }
    apply(trial, index, &without_dependencies(&command)).reply?;
    let mut step = StepDescription {
        before: &before,
        after: trial,
        differences: Vec::new(),
        stacks: BTreeSet::new(),
    };
    let (summary, service) = step.describe(&command)?;
    if step.differences.len() > DIFFERENCES_MAX {
        let problem = format!(
            "\"{summary}\" changes more than {DIFFERENCES_MAX} lines, which is too much to review"
        );
        return Err(ApiError::invalid_field("changes", problem));
    }
    if !step.differences.is_empty() {
        if let Command::WriteService(write) = &command {
            step.add_conditions(write);
        }
        let name = service.as_deref().unwrap_or_default();
        proposal
            .new_reaches
            .extend(new_reaches(&before, &command).iter().map(|reach| format!("{name}: {reach}")));
        proposal.differences.append(&mut step.differences);
        proposal.stacks.append(&mut step.stacks);
        match command {
            Command::RemoveService { .. } => {}
            Command::RollBackService { .. } => {
                proposal.rolled_back_services.extend(service.clone());
                proposal.services.extend(service);
            }
            _ => proposal.services.extend(service),
        }
        proposal.summary.push(summary);
        proposal.steps.push(ProposalStep::new(state, command));
    }
    Ok(())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ChangedObject {
    Service(ServiceId),
    Node(NodeId),
    Volume(String),
    File(FileKind, String),
}

fn changed_objects(command: &Command) -> Vec<ChangedObject> {
    let mut objects = match command {
        Command::WriteService(write) => write
            .contents
            .iter()
            .map(|new| ChangedObject::File(new.kind, new.name.clone()))
            .collect(),
        Command::CreateFile { kind, name, .. } | Command::UpdateFile { kind, name, .. } => {
            vec![ChangedObject::File(*kind, name.clone())]
        }
        Command::UpdateVolume { name, .. } => vec![ChangedObject::Volume(name.clone())],
        Command::UpdateNode { id, .. } => vec![ChangedObject::Node(*id)],
        _ => Vec::new(),
    };
    objects.extend(command.changed_service().map(ChangedObject::Service));
    objects
}

struct StepDescription<'a> {
    before: &'a State,
    after: &'a State,
    differences: Vec<Difference>,
    stacks: BTreeSet<Option<String>>,
}

impl StepDescription<'_> {
    /// Collects the differences. Returns the summary, and the name of the changed service.
    fn describe(&mut self, command: &Command) -> Result<(String, Option<String>), ApiError> {
        let (before, after) = (self.before, self.after);
        let old = command.changed_service().and_then(|id| before.service(id));
        let (verb, new) = match command {
            Command::WriteService(write) => {
                write.volumes.iter().for_each(|new| self.compare_volume(&new.name));
                write.contents.iter().try_for_each(|new| self.compare_file(new.kind, &new.name))?;
                let verb = match old {
                    None => "create",
                    Some(old) if old.id == write.change.id() => "update",
                    Some(_) => "replace",
                };
                (verb, after.service(write.change.id()))
            }
            Command::RollBackService { id, .. } => ("roll back", after.service(*id)),
            Command::RemoveService { .. } => ("remove", None),
            _ => return Ok((self.describe_other(command)?, None)),
        };
        let name = new.or(old).map(|service| service.spec.name.clone()).unwrap_or_default();
        let object = format!("service {name}");
        if matches!(verb, "create" | "replace" | "remove") {
            self.add(
                &object,
                "",
                old.map_or("", |old| &old.spec.name),
                new.map_or("", |new| &new.spec.name),
                false,
            );
        }
        self.stacks.extend(
            old.into_iter().chain(new).map(|service| service.stack_name().map(str::to_owned)),
        );
        let [mut old_fields, mut new_fields] = [old, new].map(service_fields);
        // The fields of a missing service are only defaults, with which the other side is shortened.
        if old.is_none() {
            new_fields.retain(|field, value| old_fields.get(field) != Some(value));
            old_fields.clear();
        } else if new.is_none() {
            old_fields.retain(|field, value| new_fields.get(field) != Some(value));
            new_fields.clear();
        }
        self.compare(&object, &old_fields, &new_fields, is_sensitive);
        Ok((format!("{verb} {object}"), Some(name)))
    }

    /// Lists the conditions of a write that are not fields of the service, but decide when it happens and with which image.
    fn add_conditions(&mut self, write: &ServiceWrite) {
        let spec = write.change.spec();
        let (object, container) = (format!("service {}", spec.name), &spec.task.container);
        for dependency in write.after.iter().flatten() {
            self.add(&object, "waits for", "", &dependency.service, false);
        }
        if self.before.queued_change(&spec.name).is_some_and(QueuedChange::is_waiting) {
            self.add(&object, "queued change", "waits", "is replaced", false);
        }
        let is_pinned = container.options.image_digest.is_some() || container.image.contains('@');
        if !is_pinned
            && self.differences.iter().any(|difference| difference.field.starts_with("image"))
        {
            self.add(
                &object,
                "image is pinned",
                "",
                "no; its tag can change after the approval",
                false,
            );
        }
    }

    fn describe_other(&mut self, command: &Command) -> Result<String, ApiError> {
        let refuse = |problem: &str| Err(ApiError::invalid_field("changes", problem));
        match command {
            Command::CreateNetwork { spec, .. } => {
                self.stacks.insert(stack_label(&spec.labels).map(str::to_owned));
                self.compare(
                    &format!("network {}", spec.name),
                    &Fields::new(),
                    &fields(spec),
                    |_| false,
                );
                Ok(format!("create network {}", spec.name))
            }
            Command::CreateFile { kind, name, .. } | Command::UpdateFile { kind, name, .. } => {
                self.compare_file(*kind, name)?;
                Ok(format!("store {} {name}", kind.name()))
            }
            Command::UpdateVolume { name, spec } => {
                if self
                    .before
                    .volume(name)
                    .is_some_and(|volume| volume.would_lose_protection(&spec.protection))
                {
                    return refuse(&format!(
                        "a proposal cannot reduce the protection of volume {name}; an admin can"
                    ));
                }
                self.compare_volume(name);
                Ok(format!("update volume {name}"))
            }
            Command::UpdateNode { id, spec, .. } => {
                let Some(node) = self.before.node(*id) else {
                    return refuse("names an unknown node");
                };
                self.stacks.insert(None);
                self.compare(
                    &format!("node {}", node.name),
                    &fields(&node.spec),
                    &fields(spec),
                    |_| false,
                );
                Ok(format!("update node {}", node.name))
            }
            _ => refuse("this change cannot be proposed"),
        }
    }

    fn add(&mut self, object: &str, field: &str, from: &str, to: &str, is_sensitive: bool) {
        let [object, field, from, to] = [object, field, from, to].map(str::to_owned);
        self.differences.push(Difference { object, field, from, to, is_sensitive });
    }

    fn compare(
        &mut self,
        object: &str,
        old: &Fields,
        new: &Fields,
        is_sensitive: impl Fn(&str) -> bool,
    ) {
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        for name in names.into_iter().filter(|name| old.get(*name) != new.get(*name)) {
            let [from, to] = [old, new].map(|fields| fields.get(name).map_or("", String::as_str));
            self.add(object, name, from, to, is_sensitive(name));
        }
    }

    fn compare_volume(&mut self, name: &str) {
        let [old, new] =
            [self.before, self.after].map(|state| state.volume(name).map(|volume| &volume.spec));
        if old != new {
            let object = format!("volume {name}");
            self.stacks.extend(
                old.into_iter().chain(new).map(|spec| stack_label(&spec.labels).map(str::to_owned)),
            );
            if old.is_none() {
                self.add(&object, "", "", name, false);
            }
            self.compare(&object, &fields(&old), &fields(&new), |field| {
                field.starts_with("options.")
            });
        }
    }

    fn compare_file(&mut self, kind: FileKind, name: &str) -> Result<(), ApiError> {
        let [old, new] = [self.before, self.after].map(|state| state.file(kind, name));
        let Some(file) = new else { return Ok(()) };
        let [old_content, content] =
            [old, new].map(|file| file.and_then(|file| file.contents.get(&file.newest_version())));
        if old_content == content {
            return Ok(());
        }
        let object = format!("{} {name}", kind.name());
        if let Some(setting) = self.before.settings_using_file(kind, name).first() {
            let problem = format!(
                "a proposal cannot change {object}, which is used by {setting}; an admin can"
            );
            return Err(ApiError::invalid_field("changes", problem));
        }
        self.stacks.insert(stack_label(&file.labels).map(str::to_owned));
        let [from, to] = [old, new]
            .map(|file| file.map(|file| file.newest_version().to_string()).unwrap_or_default());
        self.add(&object, "version", &from, &to, false);
        let [old_settings, settings] = [old, new].map(|file| {
            fields(&file.map(|file| json!({ "labels": file.labels, "template": file.template })))
        });
        self.compare(&object, &old_settings, &settings, |_| false);
        if kind == FileKind::Config {
            self.compare_lines(&object, old_content, content);
        }
        Ok(())
    }

    /// Lists the lines between the common beginning and the common end of two configs.
    fn compare_lines(
        &mut self,
        object: &str,
        old: Option<&FileContent>,
        new: Option<&FileContent>,
    ) {
        let [old, new] = [old, new]
            .map(|content| String::from_utf8_lossy(content.map_or(&[][..], FileContent::expose)));
        let [old, new] = [&old, &new].map(|text| text.lines().collect::<Vec<_>>());
        let start = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
        let end = old[start..]
            .iter()
            .rev()
            .zip(new[start..].iter().rev())
            .take_while(|(old, new)| old == new)
            .count();
        let (old, new) = (&old[start..old.len() - end], &new[start..new.len() - end]);
        let changed =
            (0..old.len().max(new.len())).filter(|offset| old.get(*offset) != new.get(*offset));
        for offset in changed.take(DIFFERENCES_MAX + 1) {
            let [from, to] = [old, new].map(|lines| lines.get(offset).copied().unwrap_or_default());
            self.add(object, &format!("line {}", start + offset + 1), from, to, true);
        }
    }
}

/// A missing service has the default spec.
fn service_fields(service: Option<&Service>) -> Fields {
    match service {
        Some(service) => settings_fields(&service.spec, &service.routing()),
        None => settings_fields(&ServiceSpec::default(), &RoutingSpec::default()),
    }
}
