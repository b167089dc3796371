//! Lists the *reaches* of services: everything that they use outside their own stack.
//!
//! The specs are taken apart without `..`, so a new field does not compile until its reach is decided here.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::Allowance;
use super::ownership::belongs_to;
use crate::branch::{BranchPolicy, CONTAINER_LABEL};
use crate::command::{Command, NewVolume, ServiceChange};
use crate::ingress::{Route, RoutingSpec};
use crate::secrets::FileKind;
use crate::service::Service;
use crate::spec::{
    ATTACHED_LABEL, ContainerOptions, ContainerSpec, DOCKER_API_LABEL, MountKind, OPEN_STDIN_LABEL,
    PRIORITY_DEFAULT, PortSpec, ServiceSpec, TaskSpec,
};
use crate::state::State;
use crate::volume::VolumeSpec;

/// Stands in for the name of a service where the branch policy causes a reach.
pub(super) const POLICY_NAME: &str = "x-branches";
/// Workers keep their own records in container labels with this prefix.
const RESERVED_LABEL_PREFIX: &str = "cluster.";
const TMPFS_OPTIONS: [&str; 10] =
    ["", "size", "mode", "uid", "gid", "nr_inodes", "noexec", "nosuid", "nodev", "noatime"];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Allowable(Allowance),
    /// Access that equals an administrator's, with its description.
    AdminOnly(String),
}

impl fmt::Display for Reach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Allowable(allowance) => allowance.fmt(f),
            Self::AdminOnly(description) => f.write_str(description),
        }
    }
}

/// Returns the reaches of a stack's services, their remaining tasks and their queued changes. Each has the name of one
/// service that causes it. The branch policy has reaches too.
pub fn stack_reaches<'a>(state: &'a State, stack: &str) -> BTreeMap<Reach, &'a str> {
    let mut all = BTreeMap::new();
    for service in state.services().filter(|service| service.stack_name() == Some(stack)) {
        let reaches = service_reaches(state, service);
        all.extend(reaches.into_iter().map(|reach| (reach, service.spec.name.as_str())));
    }
    for queued in state.queue().filter(|queued| queued.is_waiting()) {
        let spec = queued.change.spec();
        if spec.stack_name() == Some(stack) {
            let routing = state.queued_routing(queued.name()).map(|routing| &**routing);
            let reaches = change_reaches(state, spec, routing, &queued.volumes);
            all.extend(reaches.into_iter().map(|reach| (reach, queued.name())));
        }
    }
    let policy = state.branch_policy(stack).map(|policy| policy_reaches(state, stack, policy));
    all.extend(policy.into_iter().flatten().map(|reach| (reach, POLICY_NAME)));
    all
}

/// Returns the access beyond a stack that its branch policy grants to its branches.
pub(super) fn policy_reaches(state: &State, stack: &str, policy: &BranchPolicy) -> BTreeSet<Reach> {
    let mut collector = ReachCollector::new(state, Some(stack));
    collector.add_routes(std::slice::from_ref(&policy.route));
    policy.data.values().for_each(|rule| collector.add_volume(&rule.volume));
    policy.shared_files.iter().for_each(|(kind, name)| collector.add_file(*kind, name));
    collector.reaches
}

/// Returns the reaches that a command would give to a service, and that the service does not have now.
pub fn new_reaches(state: &State, command: &Command) -> BTreeSet<Reach> {
    let (old, mut reaches) = match command {
        Command::WriteService(write) => {
            let (spec, routing) = (write.change.spec(), write.routing.as_ref());
            let old = match &write.change {
                ServiceChange::Create { .. } => None,
                ServiceChange::Update { id, .. } | ServiceChange::Replace { old: id, .. } => {
                    state.service(*id)
                }
            };
            (old, change_reaches(state, spec, routing, &write.volumes))
        }
        Command::RollBackService { id, to, .. } => {
            let Some(service) = state.service(*id) else { return BTreeSet::new() };
            let mut collector = ReachCollector::new(state, service.stack_name());
            if let Some(task) = to.or(service.previous).and_then(|to| service.task_spec(to)) {
                collector.add_task(task);
            }
            (Some(service), collector.reaches)
        }
        _ => return BTreeSet::new(),
    };
    for present in old.map(|old| service_reaches(state, old)).unwrap_or_default() {
        reaches.remove(&present);
    }
    reaches
}

/// Returns everything that a spec names outside itself, as if it belonged to no stack.
pub fn spec_reaches(spec: &ServiceSpec) -> BTreeSet<Reach> {
    let state = State::default();
    let mut collector = ReachCollector::new(&state, None);
    collector.add_service(spec);
    collector.reaches
}

fn service_reaches(state: &State, service: &Service) -> BTreeSet<Reach> {
    let mut collector = ReachCollector::new(state, service.stack_name());
    let tasks = state.tasks_of_service(service.id).filter(|task| !task.status.state.is_terminal());
    let mut revisions: BTreeSet<u32> = tasks.map(|task| task.revision).collect();
    if !service.removed {
        collector.add_service(&service.spec);
        collector.add_routes(service.routes());
        // An unfinished update may roll back by itself.
        let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
        revisions.extend(rollout.map(|rollout| rollout.from));
        revisions.remove(&service.revision);
    }
    revisions
        .iter()
        .filter_map(|revision| service.task_spec(*revision))
        .for_each(|task| collector.add_task(task));
    collector.reaches
}

pub(crate) fn change_reaches(
    state: &State,
    spec: &ServiceSpec,
    routing: Option<&RoutingSpec>,
    volumes: &[NewVolume],
) -> BTreeSet<Reach> {
    let mut collector = ReachCollector::new(state, spec.stack_name());
    collector.add_service(spec);
    collector.add_routes(routing.map_or(&[], |routing| &routing.routes));
    for new in
        volumes.iter().filter(|new| state.volume(&new.name).is_none() && mounts_storage(&new.spec))
    {
        collector.add(Allowance::Volume(new.name.clone()));
    }
    collector.reaches
}

/// Whether a volume's options mount a device, a directory of the node or a network share. The kernel ignores the type of
/// a bind mount, so the type `tmpfs` alone proves nothing.
pub(super) fn mounts_storage(spec: &VolumeSpec) -> bool {
    let is_tmpfs_option = |(key, value): (&String, &String)| match key.as_str() {
        "type" | "device" => value == "tmpfs",
        "o" => value
            .split(',')
            .all(|option| TMPFS_OPTIONS.contains(&option.split('=').next().unwrap_or_default())),
        _ => false,
    };
    spec.is_external()
        && !(spec.options.contains_key("type") && spec.options.iter().all(is_tmpfs_option))
}

struct ReachCollector<'a> {
    state: &'a State,
    stack: Option<&'a str>,
    reaches: BTreeSet<Reach>,
}

impl<'a> ReachCollector<'a> {
    fn new(state: &'a State, stack: Option<&'a str>) -> Self {
        Self { state, stack, reaches: BTreeSet::new() }
    }

    fn add(&mut self, allowance: Allowance) {
        self.reaches.insert(Reach::Allowable(allowance));
    }

    fn add_admin_only(&mut self, description: impl Into<String>) {
        self.reaches.insert(Reach::AdminOnly(description.into()));
    }

    fn is_outside(&self, name: &str, labels: Option<&BTreeMap<String, String>>) -> bool {
        !belongs_to(self.state, self.stack, name, labels)
    }

    fn add_service(&mut self, spec: &ServiceSpec) {
        let ServiceSpec {
            name: _,
            labels,
            mode: _,
            task,
            ports,
            update: _,
            rollback: _,
            disconnect: _,
            priority,
            max_unavailable: _,
            job: _,
        } = spec;
        if labels.contains_key(DOCKER_API_LABEL) {
            self.add_admin_only(format!("the label {DOCKER_API_LABEL}"));
        }
        if *priority > PRIORITY_DEFAULT {
            self.add(Allowance::Priority(*priority));
        }
        self.add_ports(ports);
        self.add_task(task);
    }

    fn add_ports(&mut self, ports: &[PortSpec]) {
        let chosen_by_user = ports.iter().filter(|port| port.published != 0);
        chosen_by_user.for_each(|port| self.add(Allowance::Port(port.published)));
    }

    fn add_routes(&mut self, routes: &[Route]) {
        for route in routes {
            let Route {
                host,
                path,
                port: _,
                strip: _,
                redirect: _,
                tls: _,
                protocol: _,
                timeout_ms: _,
                max_body_bytes: _,
                sticky: _,
                auth: _,
                allow: _,
                compress: _,
                request_headers: _,
                response_headers: _,
                forward_auth,
                dns_challenge,
                dns,
            } = route;
            // The type of challenge and the DNS records apply to all routes of the host.
            let affects_host = *dns_challenge || !crate::is_default(dns);
            self.add(Allowance::route(host, if affects_host { "" } else { path }));
            // Authentication requests skip the access rules of their service's own routes, and the visitor sees their
            // error responses.
            if let Some(name) = forward_auth.as_ref().map(|auth| &auth.service) {
                let service = self.state.service_named(name).and_then(|id| self.state.service(id));
                if self.is_outside(name, service.map(|service| &service.spec.labels)) {
                    self.add(Allowance::ForwardAuth(name.clone()));
                }
            }
        }
    }

    fn add_task(&mut self, task: &TaskSpec) {
        let TaskSpec {
            container,
            limits: _,
            reservations: _,
            restart: _,
            placement: _,
            force_update: _,
            generic: _,
            host_ports,
            health: _,
            drain_timeout_ms: _,
            min_version: _,
        } = task;
        let ContainerSpec {
            image: _,
            entrypoint: _,
            args: _,
            env: _,
            workdir: _,
            user: _,
            hostname: _,
            mounts,
            read_only: _,
            stop_signal: _,
            stop_grace_period_ms: _,
            labels,
            options,
        } = container;
        self.add_ports(host_ports);
        for key in labels.keys().filter(|key| key.starts_with(RESERVED_LABEL_PREFIX)) {
            if ![ATTACHED_LABEL, OPEN_STDIN_LABEL, CONTAINER_LABEL.0].contains(&key.as_str()) {
                self.add_admin_only(format!("the container label {key}"));
            }
        }
        for mount in mounts {
            match &mount.kind {
                MountKind::Bind { source } if source.contains("{{") => {
                    self.add_admin_only(format!(
                        "the bind mount {source}, which has a placeholder"
                    ));
                }
                MountKind::Bind { source } => self.add(Allowance::Bind(source.clone())),
                MountKind::Volume { name } => self.add_volume(name),
                MountKind::Tmpfs { .. } => {}
            }
        }
        self.add_options(options);
    }

    fn add_volume(&mut self, name: &str) {
        let is_outside = match self.state.volume(name) {
            Some(volume) => {
                mounts_storage(&volume.spec) || self.is_outside(name, Some(&volume.spec.labels))
            }
            None => self.state.is_legacy_volume(name) || self.is_outside(name, None),
        };
        if is_outside {
            self.add(Allowance::Volume(name.to_owned()));
        }
    }

    fn add_file(&mut self, kind: FileKind, name: &str) {
        if self.is_outside(name, self.state.file(kind, name).map(|file| &file.labels)) {
            self.add(Allowance::File(kind, name.to_owned()));
        }
    }

    fn add_options(&mut self, options: &ContainerOptions) {
        let ContainerOptions {
            image_digest: _,
            cap_add,
            cap_drop: _,
            ulimits: _,
            sysctls: _,
            init: _,
            devices,
            dns: _,
            dns_search: _,
            dns_options: _,
            networks: _,
            endpoint_mode: _,
            hosts: _,
            files,
            volume_mounts: _,
            groups: _,
            tty: _,
            pids_limit: _,
            oom_score_adj,
            shm_size_bytes: _,
            tmpfs: _,
            security_opts,
            privileged,
            log: _,
            image_check: _,
            keep_unhealthy: _,
            docker_socket,
            // Only a node's operator decides which program a runtime's name stands for.
            runtime: _,
            user_namespace: _,
        } = options;
        cap_add.iter().for_each(|name| self.add(Allowance::capability(name)));
        for device in devices {
            self.add(Allowance::Device(device.split(':').next().unwrap_or_default().to_owned()));
        }
        files.iter().for_each(|file| self.add_file(file.kind, &file.name));
        for option in security_opts
            .iter()
            .filter(|option| option.split('=').next() != Some("no-new-privileges"))
        {
            self.add_admin_only(format!("the security option {option}"));
        }
        let flags = [
            (*privileged, "privileged mode"),
            (*oom_score_adj < 0, "a negative OOM score"),
            (docker_socket.is_some(), "a Docker socket"),
            (options.uses_host_network(), "the network of the host"),
        ];
        flags
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .for_each(|(_, text)| self.add_admin_only(text));
        for (name, _) in options.attachments() {
            if self.is_outside(
                name,
                self.state.network_named(name).map(|network| &network.spec.labels),
            ) {
                self.add(Allowance::Network(name.to_owned()));
            }
        }
        if let Some(name) = options.network_owner() {
            let owner = self.state.service_named(name).and_then(|id| self.state.service(id));
            if self.is_outside(name, owner.map(|owner| &owner.spec.labels)) {
                self.add_admin_only(format!("the network of service {name}"));
            }
        }
    }
}
