//! Fields of requests that managers of an earlier release do not know. They would silently ignore them, so such requests
//! are not sent to them.

use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1 as types;
use cluster_wire::releases::REPLACES_SERVICES;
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
    Newer(fields)
}

pub fn in_update(request: &pb::UpdateServiceRequest) -> Newer {
    of_service(request.spec.as_ref())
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
    ports("ports", &spec.ports, &mut fields);
    if let Some(task) = &spec.task {
        ports("host_ports", &task.host_ports, &mut fields);
        if let Some(container) = &task.container {
            mounts(&container.mounts, &mut fields);
            container.options.iter().for_each(|of| options(of, &mut fields));
        }
    }
    Newer(fields.into_iter().map(|field| (SECOND_RELEASE, field)).collect())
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

/// Every field is named, here and below, so that nobody forgets the next one.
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

fn options(options: &types::ContainerOptions, fields: &mut Vec<String>) {
    let types::ContainerOptions {
        // Managers write it.
        image_digest: _,
        cap_add,
        cap_drop,
        ulimits,
        sysctls,
        init,
        devices,
        dns,
        dns_search,
        dns_options,
        hosts,
        groups,
        tty,
        pids_limit,
        oom_score_adj,
        shm_size_bytes,
        tmpfs,
        security_opts,
        privileged,
        log,
        image_check: times,
        networks,
        endpoint_mode: _,
        files,
        keep_unhealthy,
    } = options;
    let set = [
        ("cap_add", !cap_add.is_empty()),
        ("cap_drop", !cap_drop.is_empty()),
        ("ulimits", !ulimits.is_empty()),
        ("sysctls", !sysctls.is_empty()),
        ("init", *init),
        ("devices", !devices.is_empty()),
        ("dns", !dns.is_empty()),
        ("dns_search", !dns_search.is_empty()),
        ("dns_options", !dns_options.is_empty()),
        ("hosts", !hosts.is_empty()),
        ("groups", !groups.is_empty()),
        ("tty", *tty),
        ("pids_limit", pids_limit.is_some()),
        ("oom_score_adj", *oom_score_adj != 0),
        ("shm_size", *shm_size_bytes != 0),
        ("tmpfs", !tmpfs.is_empty()),
        ("security_opts", !security_opts.is_empty()),
        ("privileged", *privileged),
        ("log", log.is_some()),
        ("networks", !networks.is_empty()),
        ("endpoint_mode", options.endpoint_mode() == types::EndpointMode::Dnsrr),
        ("keep_unhealthy", *keep_unhealthy),
    ];
    let times = times.unwrap_or_default();
    let times = [
        ("image_check.interval", times.interval_ms.is_some()),
        ("image_check.timeout", times.timeout_ms.is_some()),
        ("image_check.retries", times.retries.is_some()),
        ("image_check.start_period", times.start_period_ms.is_some()),
        ("image_check.start_interval", times.start_interval_ms.is_some()),
    ];
    let set = set.into_iter().chain(times).filter(|(_, is_set)| *is_set);
    fields.extend(set.map(|(field, _)| format!("options.{field}")));
    fields.extend((0..files.len()).map(|place| format!("options.files[{place}]")));
}
