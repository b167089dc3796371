//! The settings of a service as a flat list with short names, for proposals, the console, and comparisons with a deploy.
//!
//! The list comes from the stored form, so it cannot leave a field out.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::ServiceSpec;
use cluster_model::deploy_record::DEPLOY_LABEL;
use cluster_model::ingress::RoutingSpec;
use cluster_model::secrets::FileReference;
use cluster_model::spec::{DOCKER_AS_SENT_LABEL, MountKind};
use cluster_pb::types::v1 as pb;
use serde::Serialize;
use serde_json::{Value, json};

use super::format_bytes;

/// Maps the name of a field to its value as text.
pub type Fields = BTreeMap<String, String>;

/// These fields and labels hold the records of the cluster and of its clients.
const RECORD_PREFIXES: [&str; 4] =
    ["force_update", "image_digest", "min_version", "labels.cluster."];

/// Whether the value of a field is masked for roles below deployer.
pub fn is_sensitive(field: &str) -> bool {
    ["env.", ".auth", "_headers.", DOCKER_AS_SENT_LABEL].iter().any(|part| field.contains(part))
}

/// Whether a field is a record, and no setting of the user.
pub fn is_record(field: &str) -> bool {
    RECORD_PREFIXES.iter().any(|prefix| field.starts_with(prefix))
}

/// Decodes the settings of a service, or returns `None` if they are invalid in this release.
pub fn decode(
    spec: Option<&pb::ServiceSpec>,
    routing: Option<&pb::Routing>,
) -> Option<(ServiceSpec, RoutingSpec)> {
    let routing = routing.cloned().unwrap_or_default();
    let spec = cluster_wire::spec::service_spec_from_pb(spec?.clone()).ok()?;
    Some((spec, cluster_wire::ingress::routing_from_pb(routing).ok()?))
}

/// Returns the names of the settings that differ, without the versions of secrets and configs. A route is one setting.
pub fn changed_settings(
    old: (&ServiceSpec, &RoutingSpec),
    new: (&ServiceSpec, &RoutingSpec),
) -> BTreeSet<String> {
    let [old_fields, new_fields] = [old, new].map(|(spec, routing)| {
        let (mut spec, mut routing) = (spec.clone(), routing.clone());
        spec.task.container.options.files.iter_mut().for_each(|file| file.version = 0);
        let routes = std::mem::take(&mut routing.routes).into_iter();
        let mut all = settings_fields(&spec, &routing);
        all.extend(routes.map(|route| (format!("route {route}"), json!(route).to_string())));
        // The managers choose the number of replicas of a service that scales with its requests.
        all.retain(|field, _| {
            !is_record(field) && (field != "replicas" || routing.scaling.is_none())
        });
        all
    });
    let names = old_fields.keys().chain(new_fields.keys());
    names.filter(|name| old_fields.get(*name) != new_fields.get(*name)).cloned().collect()
}

/// Returns the settings of a service under short names.
pub fn settings_fields(spec: &ServiceSpec, routing: &RoutingSpec) -> Fields {
    let mut spec = spec.clone();
    spec.name.clear();
    spec.labels.remove(DEPLOY_LABEL);
    let container = &mut spec.task.container;
    let (env, labels): (BTreeMap<_, _>, _) =
        (container.env.drain(..).collect(), std::mem::take(&mut container.labels));
    let files = std::mem::take(&mut container.options.files);
    let mounts = std::mem::take(&mut container.mounts);
    let routes: BTreeMap<_, _> =
        routing.routes.iter().map(|route| (route.to_string(), route)).collect();
    let mut all = fields(
        &json!({ "env": env, "container_labels": labels, "route": routes, "scaling": routing.scaling }),
    );
    for mount in &mounts {
        let source = match &mount.kind {
            MountKind::Volume { name } => format!("volume {name}"),
            MountKind::Bind { source } => format!("bind {source}"),
            tmpfs @ MountKind::Tmpfs { .. } => json!(tmpfs).to_string(),
        };
        all.insert(
            format!("mount {}", mount.target),
            source + if mount.read_only { ", read-only" } else { "" },
        );
    }
    for file in &files {
        let FileReference { kind, name, version, target, variable, .. } = file;
        let FileReference { uid, gid, mode, pinned, writable, .. } = file;
        let place = if variable.is_empty() { target } else { variable };
        let mut text = format!(
            "{} {name}, version {version}, owner {uid}:{gid}, mode {mode:04o}",
            kind.name()
        );
        text.extend(
            [(pinned, ", pinned"), (writable, ", writable")]
                .map(|(is_set, note)| if *is_set { note } else { "" }),
        );
        all.insert(
            format!("{} {place}", if variable.is_empty() { "file" } else { "variable" }),
            text,
        );
    }
    for (name, value) in fields(&spec) {
        let prefixes = ["task.container.options.", "task.container.", "task.", "mode.Replicated."];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        let is_round =
            |bytes: &u64| bytes.is_multiple_of(if *bytes < 1 << 30 { 1 << 20 } else { 1 << 30 });
        let bytes = value.parse().ok().filter(|bytes| short.ends_with("_bytes") && is_round(bytes));
        all.insert(short.to_owned(), bytes.map_or(value, format_bytes));
    }
    all
}

/// Flattens an object to its fields. Fields that are null, false or an empty list are left out.
pub fn fields(object: &impl Serialize) -> Fields {
    fn flatten(path: &str, value: Value, fields: &mut Fields) {
        let text = match value {
            Value::Object(members) => {
                let separator = if path.is_empty() { "" } else { "." };
                return members.into_iter().for_each(|(name, member)| {
                    flatten(&format!("{path}{separator}{name}"), member, fields)
                });
            }
            Value::Null | Value::Bool(false) => return,
            Value::Array(items) if items.is_empty() => return,
            Value::String(text) if !text.is_empty() => text,
            other => other.to_string(),
        };
        fields.insert(path.to_owned(), text);
    }
    let mut fields = Fields::new();
    flatten("", serde_json::to_value(object).unwrap_or_default(), &mut fields);
    fields
}
