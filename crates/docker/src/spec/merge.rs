//! Applies what a client changed to the stored spec, and nothing else.
//!
//! There are three specs: `own` is stored, `base` is what Docker's view of it reads as, `new` is what the client sent.
//! A field in which `new` equals `base` keeps its stored value. So all that Docker cannot see survives, and a spec that
//! is posted back replaces no task.

use std::collections::BTreeMap;

use cluster_input::image_name;
use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;

macro_rules! take_changed {
    ($own:expr, $base:expr, $new:expr; $($field:ident),*) => {
        $(if $new.$field != $base.$field {
            $own.$field = $new.$field;
        })*
    };
}

/// The three of a part that may be absent.
macro_rules! parts {
    ($own:expr, $base:expr, $new:expr; $field:ident) => {
        (
            $own.$field.get_or_insert_default(),
            $base.$field.unwrap_or_default(),
            $new.$field.unwrap_or_default(),
        )
    };
}

pub fn service(own: &mut pb::ServiceSpec, base: pb::ServiceSpec, mut new: pb::ServiceSpec) {
    // A grant is shown only if a client of Docker's API made it, and only then can such a client take it away.
    if !base.labels.contains_key(DOCKER_API_LABEL)
        && let Some((label, grant)) = own.labels.remove_entry(DOCKER_API_LABEL)
    {
        new.labels.entry(label).or_insert(grant);
    }
    own.labels = new.labels;
    take_changed!(own, base, new; name, mode, replicas, max_concurrent);
    for (own, base, new) in [parts!(own, base, new; update), parts!(own, base, new; rollback)] {
        take_changed!(own, base, new; parallelism, delay_ms, monitor_ms, order, failure_action, max_failure_ratio_ppm);
    }
    ports(&mut own.ports, &base.ports, new.ports);
    let (own, base, new) = parts!(own, base, new; task);
    task(own, base, new);
}

fn task(own: &mut pb::TaskSpec, base: pb::TaskSpec, new: pb::TaskSpec) {
    take_changed!(own, base, new; limits, reservations, force_update, spread_over, max_per_node, generic);
    if new.restart != base.restart {
        let max_delay_ms = own.restart.and_then(|policy| policy.max_delay_ms);
        own.restart = Some(pb::RestartPolicy { max_delay_ms, ..new.restart.unwrap_or_default() });
    }
    set(&mut own.constraints, &base.constraints, new.constraints, String::clone);
    ports(&mut own.host_ports, &base.host_ports, new.host_ports);
    {
        let (own, base, new) = parts!(own, base, new; health);
        take_changed!(own, base, new; ignore_image, liveness);
    }
    let (own, base, new) = parts!(own, base, new; container);
    container(own, base, new);
}

fn container(own: &mut pb::ContainerSpec, base: pb::ContainerSpec, new: pb::ContainerSpec) {
    let mut places = mounted(own);
    list(&mut places, &mounted(&base), mounted(&new), Mounted::target, Mounted::adopt);
    let options = own.options.get_or_insert_default();
    (own.mounts, options.tmpfs, options.docker_socket) = Default::default();
    for place in places {
        match place {
            Mounted::Mount(mount) => own.mounts.push(*mount),
            Mounted::Tmpfs(mount) => options.tmpfs.push(mount),
            Mounted::Socket(socket) => options.docker_socket = Some(socket),
        }
    }
    // Docker's CLI writes `web` as `web:latest` with every update. The same name without its digest is looked up again.
    if !is_same_image(&new.image, &base.image) && !is_same_image(&new.image, &own.image) {
        (own.image, options.image_digest) = (new.image, None);
    }
    take_changed!(own, base, new; entrypoint, args, workdir, user, hostname, read_only, stop_signal);
    take_changed!(own, base, new; stop_grace_period_ms, labels);
    set(&mut own.env, &base.env, new.env, |pair| key_of(pair).to_owned());
    self::options(options, *base.options.unwrap_or_default(), *new.options.unwrap_or_default());
}

pub fn is_same_image(one: &str, other: &str) -> bool {
    one == other || image_name::parse(one).is_ok_and(|one| image_name::parse(other) == Ok(one))
}

fn options(own: &mut pb::ContainerOptions, base: pb::ContainerOptions, new: pb::ContainerOptions) {
    take_changed!(own, base, new; sysctls, init, dns, dns_search, dns_options, tty, pids_limit, oom_score_adj);
    take_changed!(own, base, new; image_check, endpoint_mode);
    set(&mut own.cap_add, &base.cap_add, new.cap_add, String::clone);
    set(&mut own.cap_drop, &base.cap_drop, new.cap_drop, String::clone);
    set(&mut own.groups, &base.groups, new.groups, String::clone);
    set(&mut own.ulimits, &base.ulimits, new.ulimits, |limit| limit.name.clone());
    set(&mut own.hosts, &base.hosts, new.hosts, |host| host.name.clone());
    set(&mut own.networks, &base.networks, new.networks, |it| it.network.clone());
    let subject = |option: &String| {
        let end = if option.starts_with("label=") { ':' } else { '=' };
        option.split(end).next().unwrap_or_default().to_owned()
    };
    list(&mut own.security_opts, &base.security_opts, new.security_opts, subject, |_, _| {});
    let place = |using: &pb::FileUse| (using.target.clone(), using.variable.clone());
    list(&mut own.files, &base.files, new.files, place, |new, own| {
        if (new.kind, new.file) == (own.kind, own.file) {
            (new.version, new.pinned, new.writable) = (own.version, own.pinned, own.writable);
        }
    });
    let (own, base, new) = parts!(own, base, new; log);
    take_changed!(own, base, new; max_size_bytes, max_files, keep_off);
}

fn ports(own: &mut Vec<pb::PortSpec>, base: &[pb::PortSpec], new: Vec<pb::PortSpec>) {
    list(own, base, new, |port| (port.published, port.protocol, port.target), |_, _| {});
}

/// One list for Docker, three for us.
#[derive(Clone, PartialEq)]
enum Mounted {
    Mount(Box<pb::Mount>),
    Tmpfs(pb::TmpfsMount),
    Socket(pb::DockerSocket),
}

fn mounted(container: &pb::ContainerSpec) -> Vec<Mounted> {
    let tmpfs = container.options.iter().flat_map(|options| &options.tmpfs).cloned();
    let mounts = container.mounts.iter().cloned().map(Box::new);
    let socket = container.options.as_ref().and_then(|options| options.docker_socket.clone());
    let all = mounts.map(Mounted::Mount).chain(tmpfs.map(Mounted::Tmpfs));
    all.chain(socket.map(Mounted::Socket)).collect()
}

impl Mounted {
    fn target(&self) -> String {
        match self {
            Self::Mount(mount) => mount.target.clone(),
            Self::Tmpfs(mount) => mount.target.clone(),
            Self::Socket(socket) => socket.target.clone(),
        }
    }

    fn adopt(&mut self, own: &Self) {
        if let (Self::Mount(new), Self::Mount(own)) = (self, own)
            && (new.kind, &new.source, &new.subpath) == (own.kind, &own.source, &own.subpath)
        {
            new.file_mode = own.file_mode;
            new.make_source |= own.make_source;
        }
    }
}

/// Whether two lists differ in more than their order. Docker's CLI sorts several of them with every update.
fn differ<T: PartialEq, K: Ord>(one: &[T], other: &[T], key: impl Fn(&T) -> K) -> bool {
    let [one, other] = [one, other].map(|list| {
        let mut list: Vec<&T> = list.iter().collect();
        list.sort_by_cached_key(|item| key(item));
        list
    });
    one != other
}

/// A list of which Docker sees all.
fn set<T: PartialEq, K: Ord>(own: &mut Vec<T>, base: &[T], new: Vec<T>, key: impl Fn(&T) -> K) {
    if differ(base, &new, key) {
        *own = new;
    }
}

/// A list with items, or fields of items, that Docker does not see. A changed item can `adopt` from the stored one.
fn list<T: Clone + PartialEq, K: Ord>(
    own: &mut Vec<T>,
    base: &[T],
    mut new: Vec<T>,
    key: impl Fn(&T) -> K,
    adopt: impl Fn(&mut T, &T),
) {
    if !differ(base, &new, &key) {
        return;
    }
    let mut stored: BTreeMap<K, &T> = own.iter().map(|item| (key(item), item)).collect();
    for item in &mut new {
        match stored.remove(&key(item)) {
            Some(stored) if base.contains(item) => item.clone_from(stored),
            Some(stored) => adopt(item, stored),
            None => {}
        }
    }
    for item in base {
        stored.remove(&key(item));
    }
    new.extend(own.iter().filter(|item| stored.contains_key(&key(item))).cloned());
    // Another order alone would replace the tasks.
    let places: BTreeMap<K, usize> = own.iter().map(&key).zip(0..).collect();
    new.sort_by_cached_key(|item| places.get(&key(item)).copied().unwrap_or(usize::MAX));
    *own = new;
}
