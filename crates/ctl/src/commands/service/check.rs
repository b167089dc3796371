//! A spec is checked with the managers' own rules before it is sent, so that errors can name the flag. The managers
//! check again.

use cluster_client::{Error, Exit};
use cluster_compose::stack::routing_problem;
use cluster_model::{ServiceSpec, validate};
use cluster_pb::types::v1 as pb;
use cluster_wire::error::split_field;
use cluster_wire::spec::service_spec_from_pb;

use super::options;
pub use super::options::Verb;

/// Checks a new spec.
pub fn new(spec: &pb::ServiceSpec) -> Result<(), Error> {
    admit(Verb::Create, None, spec, &read(Verb::Create, spec)?)
}

/// Checks a changed spec. If the old spec already breaks this program's rules, the managers are of another release, and
/// they alone decide.
pub fn changed(before: &pb::ServiceSpec, after: &pb::ServiceSpec) -> Result<(), Error> {
    let Ok(before) = read(Verb::Update, before) else { return Ok(()) };
    admit(Verb::Update, Some(&before), after, &read(Verb::Update, after)?)
}

/// Checks routes and scaling.
pub fn routed(verb: Verb, spec: &pb::ServiceSpec, routed: &pb::Routing) -> Result<(), Error> {
    let problem = routing_problem(spec, routed);
    problem.map_or(Ok(()), |(field, problem)| Err(refuse(verb, spec, &field, &problem)))
}

/// Returns the field and the problem of a new spec that did not come from flags.
pub fn problem(spec: &pb::ServiceSpec) -> Option<(String, String)> {
    let read = match service_spec_from_pb(spec.clone()) {
        Ok(read) => read,
        Err(error) => return Some((error.field, error.problem)),
    };
    let checked = validate::service(&read).and_then(|()| validate::admission(None, &read));
    checked.err().map(|invalid| (invalid.field, invalid.problem))
}

/// Whether both mean the same, though perhaps in different fields.
pub fn is_same(one: &pb::ServiceSpec, other: &pb::ServiceSpec) -> bool {
    let (one, other) = (service_spec_from_pb(one.clone()), service_spec_from_pb(other.clone()));
    matches!((one, other), (Ok(one), Ok(other)) if one == other)
}

/// The spec as the model has it, if it keeps the model's rules.
fn read(verb: Verb, spec: &pb::ServiceSpec) -> Result<ServiceSpec, Error> {
    let read = service_spec_from_pb(spec.clone())
        .map_err(|error| refuse(verb, spec, &error.field, &error.problem))?;
    validate::service(&read)
        .map_err(|invalid| refuse(verb, spec, &invalid.field, &invalid.problem))?;
    Ok(read)
}

fn admit(
    verb: Verb,
    before: Option<&ServiceSpec>,
    spec: &pb::ServiceSpec,
    read: &ServiceSpec,
) -> Result<(), Error> {
    validate::admission(before, read)
        .map_err(|invalid| refuse(verb, spec, &invalid.field, &invalid.problem))
}

fn refuse(verb: Verb, spec: &pb::ServiceSpec, field: &str, problem: &str) -> Error {
    let name = flag(verb, field, spec).unwrap_or_else(|| format!("field `{field}`"));
    Error::usage(format!("{name}: {problem}"))
}

/// Replaces the field in a manager's error by the flag that set it.
pub fn explain(verb: Verb, spec: &pb::ServiceSpec, error: Error) -> Error {
    let named = split_field(&error.message);
    let Some((field, problem)) = named.filter(|_| error.exit == Exit::Refused) else {
        return error;
    };
    match flag(verb, field, spec) {
        Some(flag) => Error { message: format!("{flag}: {problem}"), ..error },
        None => error,
    }
}

/// The flag that fills a field of the spec.
fn flag(verb: Verb, field: &str, spec: &pb::ServiceSpec) -> Option<String> {
    let (path, place) = match field.split_once('[') {
        Some((path, rest)) => {
            (path, rest.split(']').next().and_then(|place| place.parse::<usize>().ok()))
        }
        None => (field, None),
    };
    let list = |flag: &str| match verb {
        Verb::Create => flag.to_owned(),
        Verb::Update => format!("{flag}-add"),
    };
    let (head, tail) = path.split_once('.').unwrap_or((path, ""));
    let dashed = |text: &str| text.replace(['_', '.'], "-");
    Some(match (head, tail) {
        ("image", _) if verb == Verb::Create => "IMAGE".to_owned(),
        ("args", _) if verb == Verb::Create => "ARG".to_owned(),
        ("labels", _) => list("--label"),
        ("env", _) => list("--env"),
        ("container_labels", _) => list("--container-label"),
        ("mounts", _) => list("--mount"),
        ("ports" | "host_ports", _) => list("--publish"),
        ("routes" | "routing", _) => match field.split_once("].") {
            Some((_, key)) => format!("{}: {key}", list("--route")),
            None => list("--route"),
        },
        ("scaling", "requests_per_replica") => "--per-replica".to_owned(),
        ("scaling", _) => "--replicas".to_owned(),
        ("constraints", _) => list("--constraint"),
        ("spread_over", _) => list("--placement-pref"),
        ("generic", _) => list("--generic-resource"),
        ("affinities", _) => {
            let affinities = spec.task.as_ref().map(|task| task.affinities.as_slice());
            let at = place.and_then(|place| affinities.unwrap_or_default().get(place));
            let anti = at.is_some_and(|affinity| affinity.weight < 0);
            list(if anti { "--anti-affinity" } else { "--affinity" })
        }
        ("limits", what) => format!("--limit-{what}"),
        ("reservations", what) => format!("--reserve-{what}"),
        ("update" | "rollback", "") => format!("--{head}-…"),
        ("update" | "rollback" | "restart", what) => format!("--{head}-{}", dashed(what)),
        ("disconnect", _) => "--on-disconnect".to_owned(),
        ("strategy", _) => "--placement-strategy".to_owned(),
        ("max_per_node", _) => "--replicas-max-per-node".to_owned(),
        ("health", what) => probe_flag(what, spec)?,
        ("options", "files") => {
            let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
            let options = container.and_then(|container| container.options.as_ref());
            let using = options.and_then(|options| options.files.get(place?));
            list(match using {
                Some(using) if !using.variable.is_empty() => "--env-secret",
                Some(using) if using.kind() == pb::FileKind::Config => "--config",
                _ => "--secret",
            })
        }
        ("options", "docker_socket" | "docker_socket.target") => "--docker-api".to_owned(),
        ("options", what) => options::flag(verb, what)?,
        ("job", "schedule" | "schedule.cron") => "--schedule".to_owned(),
        ("job", "schedule.time_zone") => "--schedule-timezone".to_owned(),
        ("job", what) => format!("--{}", dashed(what)),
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
    let (probe, what) = path.split_once('.').unwrap_or((path, ""));
    let health = spec.task.as_ref()?.health.as_ref()?;
    let (prefix, probe) = match probe {
        "startup" => ("startup", &health.startup),
        "liveness" => ("health", &health.liveness),
        "readiness" => ("readiness", &health.readiness),
        _ => return None,
    };
    let what = match (what, probe.as_ref().and_then(|probe| probe.check.as_ref())) {
        ("exec" | "", _) => "cmd".to_owned(),
        ("port", Some(pb::probe::Check::Tcp(_))) => "tcp".to_owned(),
        ("port" | "path", _) => "http".to_owned(),
        (what, _) => what.replace('_', "-"),
    };
    Some(format!("--{prefix}-{what}"))
}

#[cfg(test)]
mod tests {
    use cluster_wire::{Code, Failure};

    use super::*;

    #[test]
    fn fields_are_named_by_their_flags() {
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
            assert_eq!(flag(Verb::Create, field, &spec).as_deref(), Some(create), "{field}");
            assert_eq!(flag(Verb::Update, field, &spec).as_deref(), Some(update), "{field}");
        }
        assert_eq!(flag(Verb::Create, "unheard_of", &spec), None);
    }

    #[test]
    fn a_managers_refusal_gets_the_flags_name() {
        let message = "field `job.schedule.cron`: `61 * * * *`: minute 61 is not 0-59";
        let error = Error::from_status(&Failure::new(Code::InvalidField, message).into());
        let error = explain(Verb::Create, &pb::ServiceSpec::default(), error);
        assert_eq!(error.message, "--schedule: `61 * * * *`: minute 61 is not 0-59");
        assert_eq!((error.exit, error.code), (Exit::Refused, Some(Code::InvalidField)));
    }
}
