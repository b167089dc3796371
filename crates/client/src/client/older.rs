//! Fields of requests that managers of an earlier release do not know. They would silently ignore them, so such requests
//! are not sent to them.

use std::mem::take;

use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as types;
use cluster_wire::releases::{
    CHANGES_LEASE, KNOWS_ROUTES, MONITORS, PROTECTS_VOLUMES, QUEUES_CHANGES, REPLACES_SERVICES,
    RESTORES_SETS, SENDS_ALERT_HEADERS, SERVES_DOCKER, UNDERSTANDS,
};
use cluster_wire::{Code, Failure};

/// The release that brought all of the fields of specs below; see [`cluster_wire::releases`].
const SECOND_RELEASE: u32 = 3;

/// Fields that are set, each with how much managers must understand to know it.
#[derive(Debug, Default)]
pub struct Newer(Vec<(u32, String)>);

impl Newer {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Refuses the first field that a manager of this level would ignore.
    pub fn check(&self, understands: u32) -> Result<(), Failure> {
        let Some((_, field)) = self.0.iter().find(|(needs, _)| *needs > understands) else {
            return Ok(());
        };
        let message = format!(
            "field `{field}`: the managers are of an earlier release, which does not know this; leave it out until \
             they are upgraded"
        );
        Err(Failure::new(Code::OlderManager, message))
    }
}

pub fn in_create(request: &pb::CreateServiceRequest) -> Newer {
    let Newer(mut fields) = of_service(request.spec.as_ref());
    fields.extend(request.replaces.iter().map(|_| (REPLACES_SERVICES, "replaces".to_owned())));
    fields.extend(queued(&request.after));
    fields.extend(routed(request.routing.as_ref()));
    Newer(fields)
}

pub fn in_update(request: &pb::UpdateServiceRequest) -> Newer {
    let Newer(mut fields) = of_service(request.spec.as_ref());
    fields.extend(queued(&request.after));
    fields.extend(routed(request.routing.as_ref()));
    Newer(fields)
}

pub fn in_update_cluster(request: &pb::UpdateClusterRequest) -> Newer {
    Newer(request.lease_ms.iter().map(|_| (CHANGES_LEASE, "lease".to_owned())).collect())
}

/// Older managers refuse unknown formats themselves.
pub fn in_create_alert_target(request: &pb::CreateAlertTargetRequest) -> Newer {
    let with_headers = request.target.iter().filter(|target| !target.header_secret.is_empty());
    Newer(with_headers.map(|_| (SENDS_ALERT_HEADERS, "header_secret".to_owned())).collect())
}

pub fn in_logs(request: &pb::LogsRequest) -> Newer {
    let set = [
        (KNOWS_ROUTES, "route", !request.route.is_empty()),
        (MONITORS, "search", request.search.is_some()),
        (MONITORS, "stack", !request.stack.is_empty()),
    ];
    let set = set.into_iter().filter(|(_, _, is_set)| *is_set);
    Newer(set.map(|(needs, field, _)| (needs, field.to_owned())).collect())
}

pub fn in_create_volume(request: &pb::CreateVolumeRequest) -> Newer {
    let pb::CreateVolumeRequest { name: _, spec, from_node: _, from_path: _, live } = request;
    let live = live.then(|| (PROTECTS_VOLUMES, "live".to_owned()));
    Newer(protected("spec", spec.as_ref()).into_iter().chain(live).collect())
}

pub fn in_restore_volume(request: &pb::RestoreVolumeRequest) -> Newer {
    let partners = request.partners.first().map(|_| (RESTORES_SETS, "partners".to_owned()));
    Newer(partners.into_iter().collect())
}

pub fn in_update_volume(request: &pb::UpdateVolumeRequest) -> Newer {
    Newer(protected("spec", request.spec.as_ref()).into_iter().collect())
}

/// Every field is named, so that nobody forgets the next one.
fn protected(name: &str, spec: Option<&types::VolumeSpec>) -> Option<(u32, String)> {
    let types::VolumeSpec { labels: _, per: _, options: _, size_bytes: _, protection } = spec?;
    protection.as_ref().map(|_| (PROTECTS_VOLUMES, format!("{name}.protection")))
}

fn routed(routing: Option<&types::Routing>) -> Option<(u32, String)> {
    routing.map(|_| (KNOWS_ROUTES, "routes".to_owned()))
}

fn queued(after: &[pb::Dependency]) -> Option<(u32, String)> {
    after.first().map(|_| (QUEUES_CHANGES, "after".to_owned()))
}

pub fn in_forecast(request: &pb::ForecastRequest) -> Newer {
    let Newer(mut fields) = match &request.change {
        Some(Change::Create(create)) => in_create(create),
        Some(Change::Update(update)) => in_update(update),
        // Managers that do not know the removal of a service return an error.
        Some(Change::Node(_) | Change::Remove(_)) | None => Newer::default(),
    };
    fields.extend(request.then.iter().flat_map(|next| in_forecast(next).0));
    Newer(fields)
}

fn of_service(spec: Option<&types::ServiceSpec>) -> Newer {
    let Some(spec) = spec else { return Newer::default() };
    let mut fields = Vec::new();
    let mut later = Vec::new();
    let mut has_newest_option = false;
    ports("ports", &spec.ports, &mut fields);
    if let Some(task) = &spec.task {
        ports("host_ports", &task.host_ports, &mut fields);
        if let Some(container) = &task.container {
            mounts(&container.mounts, &mut fields);
            later.extend(container.mounts.iter().enumerate().filter_map(|(place, mount)| {
                protected(&format!("mounts[{place}].volume"), mount.volume.as_ref())
            }));
            let log = container.options.as_ref().and_then(|options| options.log);
            let keep_off = log.filter(|log| log.keep_off);
            later.extend(keep_off.map(|_| (MONITORS, "options.log.keep_off".to_owned())));
            let socket = container.options.iter().filter(|options| options.docker_socket.is_some());
            later.extend(socket.map(|_| (SERVES_DOCKER, "options.docker_socket".to_owned())));
            has_newest_option = container.options.iter().any(|of| options(of, &mut fields));
        }
    }
    later.extend(has_newest_option.then(|| (UNDERSTANDS, "options".to_owned())));
    Newer(fields.into_iter().map(|field| (SECOND_RELEASE, field)).chain(later).collect())
}

fn ports(name: &str, ports: &[types::PortSpec], fields: &mut Vec<String>) {
    use types::port_spec::{Protocol, Source};
    for (place, port) in ports.iter().enumerate() {
        if port.protocol() == Protocol::Udp {
            fields.push(format!("{name}[{place}].protocol"));
        }
        if !matches!(port.source(), Source::Unspecified | Source::Visitor) {
            fields.push(format!("{name}[{place}].source"));
        }
    }
}

/// Every field is named, so that nobody forgets the next one.
fn mounts(mounts: &[types::Mount], fields: &mut Vec<String>) {
    for (place, mount) in mounts.iter().enumerate() {
        let types::Mount {
            kind: _,
            source: _,
            target: _,
            read_only: _,
            size_bytes: _,
            volume,
            subpath,
            no_copy,
            file_mode,
            make_source,
        } = mount;
        let set = [
            ("volume", volume.is_some()),
            ("subpath", !subpath.is_empty()),
            ("no_copy", *no_copy),
            ("file_mode", *file_mode != 0),
            ("make_source", *make_source),
        ];
        let set = set.into_iter().filter(|(_, is_set)| *is_set);
        fields.extend(set.map(|(field, _)| format!("mounts[{place}].{field}")));
    }
}

/// Returns whether options are set beyond those of the second release. Such an option needs no line here: until a
/// release lists it, it is sent only to managers that understand as much as this program.
fn options(options: &types::ContainerOptions, fields: &mut Vec<String>) -> bool {
    // Managers write the digest, and the socket is of a later release.
    let mut rest =
        types::ContainerOptions { image_digest: None, docker_socket: None, ..options.clone() };
    let set = [
        ("cap_add", was_set(&mut rest.cap_add)),
        ("cap_drop", was_set(&mut rest.cap_drop)),
        ("ulimits", was_set(&mut rest.ulimits)),
        ("sysctls", was_set(&mut rest.sysctls)),
        ("init", was_set(&mut rest.init)),
        ("devices", was_set(&mut rest.devices)),
        ("dns", was_set(&mut rest.dns)),
        ("dns_search", was_set(&mut rest.dns_search)),
        ("dns_options", was_set(&mut rest.dns_options)),
        ("hosts", was_set(&mut rest.hosts)),
        ("groups", was_set(&mut rest.groups)),
        ("tty", was_set(&mut rest.tty)),
        ("pids_limit", was_set(&mut rest.pids_limit)),
        ("oom_score_adj", was_set(&mut rest.oom_score_adj)),
        ("shm_size", was_set(&mut rest.shm_size_bytes)),
        ("tmpfs", was_set(&mut rest.tmpfs)),
        ("security_opts", was_set(&mut rest.security_opts)),
        ("privileged", was_set(&mut rest.privileged)),
        ("log", was_set(&mut rest.log)),
        ("networks", was_set(&mut rest.networks)),
        ("endpoint_mode", take(&mut rest.endpoint_mode) == i32::from(types::EndpointMode::Dnsrr)),
        ("keep_unhealthy", was_set(&mut rest.keep_unhealthy)),
    ];
    let times = rest.image_check.take().unwrap_or_default();
    let times = [
        ("image_check.interval", times.interval_ms.is_some()),
        ("image_check.timeout", times.timeout_ms.is_some()),
        ("image_check.retries", times.retries.is_some()),
        ("image_check.start_period", times.start_period_ms.is_some()),
        ("image_check.start_interval", times.start_interval_ms.is_some()),
    ];
    let set = set.into_iter().chain(times).filter(|(_, is_set)| *is_set);
    fields.extend(set.map(|(field, _)| format!("options.{field}")));
    fields.extend((0..take(&mut rest.files).len()).map(|place| format!("options.files[{place}]")));
    rest != types::ContainerOptions::default()
}

/// Resets a field, and returns whether it was set.
fn was_set<T: Default + PartialEq>(field: &mut T) -> bool {
    take(field) != T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(options: types::ContainerOptions) -> Vec<(u32, String)> {
        let container =
            types::ContainerSpec { options: Some(options.into()), ..Default::default() };
        let task = types::TaskSpec { container: Some(container), ..Default::default() };
        of_service(Some(&types::ServiceSpec { task: Some(task), ..Default::default() })).0
    }

    #[test]
    fn header_secret_of_an_alert_target_is_not_sent_to_managers_that_would_ignore_it() {
        let fields = |name: &str| {
            let target = pb::AlertTarget { header_secret: name.into(), ..Default::default() };
            in_create_alert_target(&pb::CreateAlertTargetRequest { target: Some(target) })
        };
        assert!(fields("").is_empty());
        assert!(fields("token").check(SERVES_DOCKER).is_err());
        fields("token").check(UNDERSTANDS).unwrap();
    }

    #[test]
    fn only_requests_with_routes_need_managers_that_know_them() {
        let mut update = pb::UpdateServiceRequest::default();
        in_update(&update).check(0).unwrap();
        update.routing = Some(types::Routing::default());
        assert_eq!(in_update(&update).check(QUEUES_CHANGES).unwrap_err().code, Code::OlderManager);
        in_update(&update).check(KNOWS_ROUTES).unwrap();
        let search = pb::LogsRequest { search: Some(Default::default()), ..Default::default() };
        for logs in [search, pb::LogsRequest { stack: "shop".into(), ..Default::default() }] {
            assert!(in_logs(&logs).check(MONITORS - 1).is_err());
            assert!(in_logs(&logs).check(MONITORS).is_ok());
        }
        let logs = pb::LogsRequest { route: "a.test".into(), ..Default::default() };
        in_logs(&logs).check(QUEUES_CHANGES).unwrap_err();
    }

    #[test]
    fn lease_is_not_sent_to_managers_that_would_ignore_it() {
        let mut update = pb::UpdateClusterRequest::default();
        in_update_cluster(&update).check(0).unwrap();
        update.lease_ms = Some(12_000);
        let refused = in_update_cluster(&update).check(SERVES_DOCKER).unwrap_err();
        assert_eq!(refused.code, Code::OlderManager);
        in_update_cluster(&update).check(CHANGES_LEASE).unwrap();
    }

    #[test]
    fn a_set_is_not_sent_to_managers_that_would_restore_one_member() {
        let mut restore = pb::RestoreVolumeRequest::default();
        in_restore_volume(&restore).check(PROTECTS_VOLUMES).unwrap();
        restore.partners.push(pb::SetMember::default());
        in_restore_volume(&restore).check(SERVES_DOCKER).unwrap_err();
        in_restore_volume(&restore).check(RESTORES_SETS).unwrap();
    }

    #[test]
    fn protection_and_live_imports_need_managers_that_know_them() {
        let plain = types::VolumeSpec { size_bytes: 1 << 30, ..Default::default() };
        let protected = types::VolumeSpec { protection: Some(Default::default()), ..plain.clone() };
        let all = |volume: &types::VolumeSpec| {
            let spec = Some(volume.clone());
            let mounts = vec![types::Mount { volume: spec.clone(), ..Default::default() }];
            let container = Some(types::ContainerSpec { mounts, ..Default::default() });
            let task = Some(types::TaskSpec { container, ..Default::default() });
            [
                in_create_volume(&pb::CreateVolumeRequest {
                    spec: spec.clone(),
                    ..Default::default()
                }),
                in_update_volume(&pb::UpdateVolumeRequest { spec, ..Default::default() }),
                of_service(Some(&types::ServiceSpec { task, ..Default::default() })),
            ]
        };
        all(&plain).iter().for_each(|newer| newer.check(SECOND_RELEASE).unwrap());
        let live = in_create_volume(&pb::CreateVolumeRequest { live: true, ..Default::default() });
        for newer in all(&protected).into_iter().chain([live]) {
            assert_eq!(newer.check(KNOWS_ROUTES).unwrap_err().code, Code::OlderManager);
            newer.check(PROTECTS_VOLUMES).unwrap();
        }
    }

    #[test]
    fn listed_options_need_only_the_second_release() {
        let harmless = types::ContainerOptions {
            image_digest: Some("sha256:1".into()),
            endpoint_mode: types::EndpointMode::Vip.into(),
            image_check: Some(types::CheckTimes::default()),
            ..Default::default()
        };
        assert_eq!(needs(harmless.clone()), []);
        let files = vec![types::FileUse::default()];
        let set = types::ContainerOptions { pids_limit: Some(0), files, ..harmless };
        let fields = ["options.pids_limit", "options.files[0]"];
        assert_eq!(needs(set), fields.map(|field| (SECOND_RELEASE, field.to_owned())));
    }
}
