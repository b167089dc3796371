//! Validates a spec with the managers' rules before it is sent, so that errors can name the flag. The managers validate
//! it again.

use cluster_client::{Client, Error};
use cluster_compose::stack::routing_problem;
use cluster_model::follow::FollowSchedule;
use cluster_model::{ServiceSpec, validate};
use cluster_pb::types::v1 as pb;
use cluster_planner::cron;
use cluster_wire::error::text_after_field;
use cluster_wire::spec::service_spec_from_pb;

use super::options;
pub use super::options::SpecVerb;

/// Validates the spec of a new service.
pub fn validate_new_spec(spec: &pb::ServiceSpec) -> Result<(), Error> {
    check_admission(SpecVerb::Create, None, spec, &decode_and_validate(SpecVerb::Create, spec)?)
}

/// Validates an updated spec. If the old spec, which the managers accepted, violates this binary's rules, the managers
/// must run a release with other rules, so validation is left to them.
pub fn validate_updated_spec(
    before: &pb::ServiceSpec,
    after: &pb::ServiceSpec,
) -> Result<(), Error> {
    let Ok(before) = decode_and_validate(SpecVerb::Update, before) else { return Ok(()) };
    check_admission(
        SpecVerb::Update,
        Some(&before),
        after,
        &decode_and_validate(SpecVerb::Update, after)?,
    )
}

/// Validates routes and scaling.
pub fn validate_routing(
    verb: SpecVerb,
    spec: &pb::ServiceSpec,
    routing: &pb::Routing,
) -> Result<(), Error> {
    let problem = routing_problem(spec, routing);
    problem.map_or(Ok(()), |(field, problem)| Err(usage_error(verb, spec, &field, &problem)))
}

/// Returns the invalid field and its problem, for a new spec that was not built from flags.
pub fn find_problem(spec: &pb::ServiceSpec) -> Option<(String, String)> {
    let decoded = match service_spec_from_pb(spec.clone()) {
        Ok(decoded) => decoded,
        Err(error) => return Some((error.field, error.problem)),
    };
    let result = validate::service(&decoded).and_then(|()| validate::admission(None, &decoded));
    result.err().map(|invalid| (invalid.field, invalid.problem))
}

/// Like [`find_problem`], for the cron expressions of a spec, which only the planner can parse.
pub fn find_cron_problem(spec: &pb::ServiceSpec) -> Option<(String, String)> {
    let spec = service_spec_from_pb(spec.clone()).ok()?;
    let job = spec
        .job
        .schedule
        .as_ref()
        .map(|job| ("job.schedule", job.cron.as_str(), job.time_zone.as_str()));
    let follow = match FollowSchedule::from_labels(&spec.labels) {
        FollowSchedule::Cron(expression) => Some(("follow_schedule", expression, "")),
        FollowSchedule::Interval { .. } => None,
    };
    job.into_iter().chain(follow).find_map(|(field, expression, time_zone)| {
        Some((field.to_owned(), cron::validate(expression, time_zone).err()?))
    })
}

/// Returns whether two specs decode to the same model, even if they use different protobuf fields.
pub fn is_equivalent(left: &pb::ServiceSpec, right: &pb::ServiceSpec) -> bool {
    let (left, right) = (service_spec_from_pb(left.clone()), service_spec_from_pb(right.clone()));
    matches!((left, right), (Ok(left), Ok(right)) if left == right)
}

/// Converts the spec to the model and validates it.
fn decode_and_validate(verb: SpecVerb, spec: &pb::ServiceSpec) -> Result<ServiceSpec, Error> {
    let decoded = service_spec_from_pb(spec.clone())
        .map_err(|error| usage_error(verb, spec, &error.field, &error.problem))?;
    validate::service(&decoded)
        .map_err(|invalid| usage_error(verb, spec, &invalid.field, &invalid.problem))?;
    Ok(decoded)
}

fn check_admission(
    verb: SpecVerb,
    before: Option<&ServiceSpec>,
    spec: &pb::ServiceSpec,
    decoded: &ServiceSpec,
) -> Result<(), Error> {
    validate::admission(before, decoded)
        .map_err(|invalid| usage_error(verb, spec, &invalid.field, &invalid.problem))
}

fn usage_error(verb: SpecVerb, spec: &pb::ServiceSpec, field: &str, problem: &str) -> Error {
    let name = flag_for_field(verb, field, spec).unwrap_or_else(|| format!("field `{field}`"));
    field_error(field, format!("{name}: {problem}"))
}

/// Returns the error for an invalid field. An option that the service's runtime or user namespace lacks is a refusal, and
/// not a mistake in the command's usage.
pub fn field_error(field: &str, message: String) -> Error {
    let is_refusal = [validate::RUNTIME_FIELD, validate::USERNS_FIELD].contains(&field);
    if is_refusal { Error::refused(message) } else { Error::usage(message) }
}

/// Replaces the field in the error of the client's latest request by the flag that set it.
pub fn name_flag_in_error(
    verb: SpecVerb,
    spec: &pb::ServiceSpec,
    client: &Client,
    error: Error,
) -> Error {
    let Some(field) = client.rejected_field() else { return error };
    match flag_for_field(verb, field, spec) {
        Some(flag) => {
            Error { message: format!("{flag}{}", text_after_field(&error.message, field)), ..error }
        }
        None => error,
    }
}

/// Returns the flag that sets a field of the spec.
fn flag_for_field(verb: SpecVerb, field: &str, spec: &pb::ServiceSpec) -> Option<String> {
    let (path, index) = match field.split_once('[') {
        Some((path, rest)) => {
            (path, rest.split(']').next().and_then(|index| index.parse::<usize>().ok()))
        }
        None => (field, None),
    };
    let list_flag = |flag: &str| match verb {
        SpecVerb::Create => flag.to_owned(),
        SpecVerb::Update => format!("{flag}-add"),
    };
    let (head, tail) = path.split_once('.').unwrap_or((path, ""));
    let dashed = |text: &str| text.replace(['_', '.'], "-");
    Some(match (head, tail) {
        ("image", _) if verb == SpecVerb::Create => "IMAGE".to_owned(),
        ("args", _) if verb == SpecVerb::Create => "ARG".to_owned(),
        ("labels", _) => list_flag("--label"),
        ("env", _) => list_flag("--env"),
        ("container_labels", _) => list_flag("--container-label"),
        ("mounts", _) => list_flag("--mount"),
        ("ports" | "host_ports", _) => list_flag("--publish"),
        ("routes" | "routing", _) => match field.split_once("].") {
            Some((_, key)) => format!("{}: {key}", list_flag("--route")),
            None => list_flag("--route"),
        },
        ("scaling", "requests_per_replica") => "--per-replica".to_owned(),
        ("scaling", "sleep_after") => "--sleep-after".to_owned(),
        ("follow", _) => "--follow".to_owned(),
        ("follow_schedule", _) => "--follow-schedule".to_owned(),
        ("scaling", _) => "--replicas".to_owned(),
        ("constraints", _) => list_flag("--constraint"),
        ("spread_over", _) => list_flag("--placement-pref"),
        ("generic", _) => list_flag("--generic-resource"),
        ("affinities", _) => {
            let affinities = spec.task.as_ref().map(|task| task.affinities.as_slice());
            let selected = index.and_then(|index| affinities.unwrap_or_default().get(index));
            let is_anti_affinity = selected.is_some_and(|affinity| affinity.weight < 0);
            list_flag(if is_anti_affinity { "--anti-affinity" } else { "--affinity" })
        }
        ("limits", subfield) => format!("--limit-{subfield}"),
        ("reservations", subfield) => format!("--reserve-{subfield}"),
        ("update" | "rollback", "") => format!("--{head}-…"),
        ("update" | "rollback" | "restart", subfield) => format!("--{head}-{}", dashed(subfield)),
        ("disconnect", _) => "--on-disconnect".to_owned(),
        ("strategy", _) => "--placement-strategy".to_owned(),
        ("max_per_node", _) => "--replicas-max-per-node".to_owned(),
        ("health", subfield) => probe_flag(subfield, spec)?,
        ("options", "files") => {
            let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
            let options = container.and_then(|container| container.options.as_ref());
            let file = options.and_then(|options| options.files.get(index?));
            list_flag(match file {
                Some(file) if !file.variable.is_empty() => "--env-secret",
                Some(file) if file.kind() == pb::FileKind::Config => "--config",
                _ => "--secret",
            })
        }
        ("options", "docker_socket" | "docker_socket.target") => "--docker-api".to_owned(),
        ("options", subfield) => options::flag_for_field(verb, subfield)?,
        ("job", "schedule" | "schedule.cron") => "--schedule".to_owned(),
        ("job", "schedule.time_zone") => "--schedule-timezone".to_owned(),
        ("job", subfield) => format!("--{}", dashed(subfield)),
        (
            "name" | "replicas" | "mode" | "max_concurrent" | "image" | "args" | "workdir" | "user"
            | "hostname" | "stop_signal" | "stop_grace_period" | "drain_timeout" | "priority"
            | "max_unavailable",
            _,
        ) => format!("--{}", dashed(head)),
        _ => return None,
    })
}

fn probe_flag(path: &str, spec: &pb::ServiceSpec) -> Option<String> {
    let (probe_name, subfield) = path.split_once('.').unwrap_or((path, ""));
    let health = spec.task.as_ref()?.health.as_ref()?;
    let (prefix, probe) = match probe_name {
        "startup" => ("startup", &health.startup),
        "liveness" => ("health", &health.liveness),
        "readiness" => ("readiness", &health.readiness),
        _ => return None,
    };
    let subfield = match (subfield, probe.as_ref().and_then(|probe| probe.check.as_ref())) {
        ("exec" | "", _) => "cmd".to_owned(),
        ("port", Some(pb::probe::Check::Tcp(_))) => "tcp".to_owned(),
        ("port" | "path", _) => "http".to_owned(),
        (subfield, _) => subfield.replace('_', "-"),
    };
    Some(format!("--{prefix}-{subfield}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_map_to_their_flags() {
        let spec = pb::ServiceSpec::default();
        for (field, create, update) in [
            ("name", "--name", "--name"),
            ("image", "IMAGE", "--image"),
            ("args", "ARG", "--args"),
            ("constraints[3]", "--constraint", "--constraint-add"),
            ("ports[0].published", "--publish", "--publish-add"),
            ("routes[1].tls", "--route: tls", "--route-add: tls"),
            ("routing", "--route", "--route-add"),
            ("options.docker_socket", "--docker-api", "--docker-api"),
            ("mounts[1].volume.protection", "--mount", "--mount-add"),
            ("scaling", "--replicas", "--replicas"),
            ("labels.a", "--label", "--label-add"),
            ("limits.memory", "--limit-memory", "--limit-memory"),
            (
                "update.max_failure_ratio",
                "--update-max-failure-ratio",
                "--update-max-failure-ratio",
            ),
            ("restart.max_attempts", "--restart-max-attempts", "--restart-max-attempts"),
            ("job.schedule.cron", "--schedule", "--schedule"),
            ("job.schedule.time_zone", "--schedule-timezone", "--schedule-timezone"),
            ("job.schedule.keep_failed", "--schedule-keep-failed", "--schedule-keep-failed"),
            ("job.ttl_after_finished", "--ttl-after-finished", "--ttl-after-finished"),
            ("affinities[0].weight", "--affinity", "--affinity-add"),
            ("stop_grace_period", "--stop-grace-period", "--stop-grace-period"),
            ("options.cap_add[0]", "--cap-add", "--cap-add"),
            ("options.ulimits[0]", "--ulimit", "--ulimit-add"),
            ("options.pids_limit", "--limit-pids", "--limit-pids"),
            ("options.files[0].target", "--secret", "--secret-add"),
            ("options.image_check.start_period", "--health-start-period", "--health-start-period"),
        ] {
            assert_eq!(
                flag_for_field(SpecVerb::Create, field, &spec).as_deref(),
                Some(create),
                "{field}"
            );
            assert_eq!(
                flag_for_field(SpecVerb::Update, field, &spec).as_deref(),
                Some(update),
                "{field}"
            );
        }
        assert_eq!(flag_for_field(SpecVerb::Create, "unheard_of", &spec), None);
    }
}
