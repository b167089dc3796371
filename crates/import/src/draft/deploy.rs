//! What a Swarm's service has below `deploy`.

use serde_json::Value;

use super::{Writer, own_labels};
use crate::fields::{Fields, text};
use crate::tree::{Block, block, decimal};
use crate::{Member, Weight};

pub fn write(writer: &mut Writer<'_>, member: &Member, spec: &mut Fields) -> Block {
    let mut deploy = block();
    spec.within("Mode", |fields| mode(writer, fields, &mut deploy));
    spec.skip_default("EndpointSpec.Mode", "vip");
    deploy
        .text("endpoint_mode", spec.text("EndpointSpec.Mode"))
        .pairs("labels", own_labels(spec.pairs("Labels")))
        .block("placement", &mut spec.within("TaskTemplate.Placement", |it| placement(writer, it)))
        .block("resources", &mut spec.within("TaskTemplate.Resources", resources))
        .block("restart_policy", &mut spec.within("TaskTemplate.RestartPolicy", restart_policy))
        .block("update_config", &mut spec.within("UpdateConfig", rollout))
        .block("rollback_config", &mut spec.within("RollbackConfig", rollout));
    let labels = &member.json["Spec"]["Labels"];
    if labels["swarm.cronjob.enable"] == "true" {
        schedule(writer, text(&labels["swarm.cronjob.schedule"]));
    } else if has_completed(member) {
        writer.remark(Weight::Difference, &[], "has completed on Docker, and runs once more here");
    }
    deploy
}

/// Always written: it tells `stack deploy` that the file is for a Swarm, where unhealthy tasks are replaced.
fn mode(writer: &mut Writer<'_>, mode: &mut Fields, deploy: &mut Block) {
    let modes =
        [("Global", "global"), ("GlobalJob", "global-job"), ("ReplicatedJob", "replicated-job")];
    let found = modes.into_iter().find(|(field, _)| mode.peek(field).is_object());
    deploy.text("mode", found.map_or("replicated", |(_, word)| word));
    let at_once = mode.number("ReplicatedJob.MaxConcurrent");
    let total = mode.number("ReplicatedJob.TotalCompletions").or(at_once);
    deploy.number("replicas", mode.number("Replicated.Replicas").or(total));
    if let Some(at_once) = at_once.filter(|at_once| Some(*at_once) < total) {
        let text = format!(
            "Docker runs {at_once} of them at a time, which a file cannot say; here all start together"
        );
        writer.remark(Weight::Difference, &["deploy", "replicas"], text);
    }
}

fn has_completed(member: &Member) -> bool {
    let spec = &member.json["Spec"];
    let is_job = spec["Mode"]["ReplicatedJob"].is_object() || spec["Mode"]["GlobalJob"].is_object();
    let may_end =
        matches!(text(&spec["TaskTemplate"]["RestartPolicy"]["Condition"]), "none" | "on-failure");
    let has = |state: &str| member.tasks.iter().any(|task| task["Status"]["State"] == state);
    (is_job || may_end) && has("complete") && !has("running")
}

fn schedule(writer: &mut Writer<'_>, schedule: &str) {
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    // swarm-cronjob may have seconds first; our schedules have none.
    let ours = match fields.as_slice() {
        [seconds, rest @ ..] if rest.len() == 5 && seconds.parse::<u8>().is_ok() => rest.join(" "),
        [_] | [_, _, _, _, _] => fields.join(" "),
        _ => "MINUTE HOUR DAY MONTH WEEKDAY".to_owned(),
    };
    let text = format!(
        "swarm-cronjob starts it at `{schedule}`, which the cluster does not read; make it with \
         `clusterctl service create --schedule \"{ours}\"`"
    );
    writer.remark(Weight::NeedsYou, &["deploy", "labels", "swarm.cronjob.schedule"], text);
}

fn placement(writer: &mut Writer<'_>, fields: &mut Fields) -> Block {
    // Docker's client copies them from the image.
    fields.skip(&["Platforms"]);
    let constraints = fields.texts("Constraints").into_iter();
    let constraints: Vec<String> = constraints.map(|text| constraint(writer, text)).collect();
    let preferences = fields.each("Preferences", |preference| {
        let spread = preference.text("Spread.SpreadDescriptor");
        remark_on_label(
            writer,
            Weight::Difference,
            &spread,
            &["deploy", "placement", "preferences"],
        );
        (!spread.is_empty()).then(|| block().text("spread", spread).done())
    });
    let mut placement = block();
    placement.texts("constraints", constraints).list("preferences", preferences);
    placement.number("max_replicas_per_node", fields.amount("MaxReplicas"));
    placement
}

/// The ids of the Swarm's nodes mean nothing here, so host names take their place.
fn constraint(writer: &mut Writer<'_>, written: String) -> String {
    let parted = ["==", "!="].into_iter().find_map(|sign| Some((sign, written.split_once(sign)?)));
    let Some((sign, (key, value))) = parted else { return written };
    let (key, value) = (key.trim(), value.trim());
    let path = |constraint| ["deploy", "placement", "constraints", constraint];
    if !key.eq_ignore_ascii_case("node.id") {
        remark_on_label(writer, Weight::NeedsYou, key, &path(&written));
        return written;
    }
    let Some(node) = writer.docker.node(value) else {
        let text = "names a node that the Swarm does not have, and no node here has that id";
        writer.remark(Weight::NeedsYou, &path(&written), text);
        return written;
    };
    let ours = format!("node.hostname{sign}{}", text(&node["Description"]["Hostname"]));
    writer.remark(
        Weight::Note,
        &path(&ours),
        format!("is `{written}` on Docker; nodes have other ids here"),
    );
    ours
}

/// Labels belong to the Swarm's nodes, and to no application.
fn remark_on_label(writer: &mut Writer<'_>, weight: Weight, key: &str, path: &[&str]) {
    let (name, pointer, way) = match key.split_once(".labels.") {
        Some(("node", name)) => (name, "/Spec/Labels", "with `clusterctl node update --label-add`"),
        Some(("engine", name)) => {
            (name, "/Description/Engine/Labels", "with `cluster-worker --label`")
        }
        _ => return,
    };
    let labelled = |node: &Value| {
        let value = node.pointer(pointer)?.get(name)?.as_str()?;
        Some(format!("{name}={value} on {}", text(&node["Description"]["Hostname"])))
    };
    let mut all: Vec<String> = writer.docker.nodes.iter().filter_map(labelled).collect();
    all.sort();
    if !all.is_empty() {
        let text = format!("labels of nodes do not move; set {} {way}", all.join(", "));
        writer.remark(weight, path, text);
    }
}

fn resources(fields: &mut Fields) -> Block {
    let mut resources = block();
    for (field, key) in [("Limits", "limits"), ("Reservations", "reservations")] {
        let mut side = block();
        fields.within(field, |fields| {
            let generic = fields.each("GenericResources", |resource| {
                let mut spec = block();
                spec.number("value", Some(resource.number("DiscreteResourceSpec.Value")?));
                spec.text("kind", resource.text("DiscreteResourceSpec.Kind"));
                Some(block().block("discrete_resource_spec", &mut spec).done())
            });
            side.cores("cpus", fields.amount("NanoCPUs"))
                .bytes("memory", fields.amount("MemoryBytes"))
                .number("pids", fields.amount("Pids"))
                .list("generic_resources", generic);
        });
        resources.block(key, &mut side);
    }
    resources
}

fn restart_policy(fields: &mut Fields) -> Block {
    let mut policy = block();
    policy
        .text("condition", fields.text("Condition"))
        .duration("delay", fields.number("Delay"))
        .number("max_attempts", fields.amount("MaxAttempts"))
        .duration("window", fields.amount("Window"));
    policy
}

fn rollout(fields: &mut Fields) -> Block {
    // Docker has a float of 32 bits, and we have millionths.
    let ratio = fields.take("MaxFailureRatio").as_f64().filter(|ratio| *ratio > 0.0);
    let mut rollout = block();
    rollout
        .number("parallelism", fields.number("Parallelism"))
        .duration("delay", fields.amount("Delay"))
        .text("failure_action", fields.text("FailureAction"))
        .duration("monitor", fields.amount("Monitor"))
        .number("max_failure_ratio", ratio.map(|ratio| decimal((ratio * 1e6).round() as i64, 6)))
        .text("order", fields.text("Order"));
    rollout
}
