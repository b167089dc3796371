//! A three-way merge that applies only the client's changes to the stored spec.
//!
//! `stored` is the stored spec, `base` is the same spec after a round trip through Docker's format, and `new` is the
//! spec that the client sent. A field in which `new` equals `base` keeps its stored value. Settings that Docker cannot
//! represent are therefore preserved, and posting a spec back unchanged replaces no task.

use std::collections::BTreeMap;

use cluster_input::image_name;
use cluster_model::spec::DOCKER_API_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;

/// Copies each listed field from the new spec to the stored spec if it differs from the base spec.
macro_rules! take_changed {
    ($own:expr, $base:expr, $new:expr; $($field:ident),*) => {
        $(if $new.$field != $base.$field {
            $own.$field = $new.$field;
        })*
    };
}

/// Selects an optional field from all three specs, using the default where it is absent.
macro_rules! parts {
    ($own:expr, $base:expr, $new:expr; $field:ident) => {
        (
            $own.$field.get_or_insert_default(),
            $base.$field.unwrap_or_default(),
            $new.$field.unwrap_or_default(),
        )
    };
}

pub fn merge_service(
    stored: &mut pb::ServiceSpec,
    base: pb::ServiceSpec,
    mut new: pb::ServiceSpec,
) {
    // `DOCKER_API_LABEL` grants the service access to the Docker socket. Docker's clients see the label only if it was
    // set through the Docker API, and only then can they remove it.
    if !base.labels.contains_key(DOCKER_API_LABEL)
        && let Some((label, grant)) = stored.labels.remove_entry(DOCKER_API_LABEL)
    {
        new.labels.entry(label).or_insert(grant);
    }
    stored.labels = new.labels;
    take_changed!(stored, base, new; name, mode, replicas, max_concurrent);
    for (stored, base, new) in
        [parts!(stored, base, new; update), parts!(stored, base, new; rollback)]
    {
        take_changed!(stored, base, new; parallelism, delay_ms, monitor_ms, order, failure_action, max_failure_ratio_ppm);
    }
    merge_ports(&mut stored.ports, &base.ports, new.ports);
    let (stored, base, new) = parts!(stored, base, new; task);
    merge_task(stored, base, new);
}

fn merge_task(stored: &mut pb::TaskSpec, base: pb::TaskSpec, new: pb::TaskSpec) {
    take_changed!(stored, base, new; limits, reservations, force_update, spread_over, max_per_node, generic);
    if new.restart != base.restart {
        let max_delay_ms = stored.restart.and_then(|policy| policy.max_delay_ms);
        stored.restart =
            Some(pb::RestartPolicy { max_delay_ms, ..new.restart.unwrap_or_default() });
    }
    replace_list_if_changed(
        &mut stored.constraints,
        &base.constraints,
        new.constraints,
        String::clone,
    );
    merge_ports(&mut stored.host_ports, &base.host_ports, new.host_ports);
    {
        let (stored, base, new) = parts!(stored, base, new; health);
        take_changed!(stored, base, new; ignore_image, liveness);
    }
    let (stored, base, new) = parts!(stored, base, new; container);
    merge_container(stored, base, new);
}

fn merge_container(
    stored: &mut pb::ContainerSpec,
    base: pb::ContainerSpec,
    new: pb::ContainerSpec,
) {
    let mut entries = mount_entries(stored);
    merge_partial_list(
        &mut entries,
        &mount_entries(&base),
        mount_entries(&new),
        MountEntry::target,
        MountEntry::inherit_hidden_fields,
    );
    let options = stored.options.get_or_insert_default();
    (stored.mounts, options.tmpfs, options.docker_socket) = Default::default();
    for entry in entries {
        match entry {
            MountEntry::Mount(mount) => stored.mounts.push(*mount),
            MountEntry::Tmpfs(mount) => options.tmpfs.push(mount),
            MountEntry::Socket(socket) => options.docker_socket = Some(socket),
        }
    }
    // Compare parsed names, because Docker's CLI rewrites `web` as `web:latest` on every update. If the client only
    // dropped the digest, the stored image is kept here, and the managers resolve its tag again.
    if !is_same_image(&new.image, &base.image) && !is_same_image(&new.image, &stored.image) {
        (stored.image, options.image_digest) = (new.image, None);
    }
    take_changed!(stored, base, new; entrypoint, args, workdir, user, hostname, read_only, stop_signal);
    take_changed!(stored, base, new; stop_grace_period_ms, labels);
    replace_list_if_changed(&mut stored.env, &base.env, new.env, |pair| key_of(pair).to_owned());
    self::merge_options(
        options,
        *base.options.unwrap_or_default(),
        *new.options.unwrap_or_default(),
    );
}

pub fn is_same_image(left: &str, right: &str) -> bool {
    left == right || image_name::parse(left).is_ok_and(|left| image_name::parse(right) == Ok(left))
}

fn merge_options(
    stored: &mut pb::ContainerOptions,
    base: pb::ContainerOptions,
    new: pb::ContainerOptions,
) {
    take_changed!(stored, base, new; sysctls, init, dns, dns_search, dns_options, tty, pids_limit, oom_score_adj);
    take_changed!(stored, base, new; image_check, endpoint_mode);
    replace_list_if_changed(&mut stored.cap_add, &base.cap_add, new.cap_add, String::clone);
    replace_list_if_changed(&mut stored.cap_drop, &base.cap_drop, new.cap_drop, String::clone);
    replace_list_if_changed(&mut stored.groups, &base.groups, new.groups, String::clone);
    replace_list_if_changed(&mut stored.ulimits, &base.ulimits, new.ulimits, |limit| {
        limit.name.clone()
    });
    replace_list_if_changed(&mut stored.hosts, &base.hosts, new.hosts, |host| host.name.clone());
    replace_list_if_changed(&mut stored.networks, &base.networks, new.networks, |attachment| {
        attachment.network.clone()
    });
    let option_key = |option: &String| {
        let separator = if option.starts_with("label=") { ':' } else { '=' };
        option.split(separator).next().unwrap_or_default().to_owned()
    };
    merge_partial_list(
        &mut stored.security_opts,
        &base.security_opts,
        new.security_opts,
        option_key,
        |_, _| {},
    );
    let file_key = |file_use: &pb::FileUse| (file_use.target.clone(), file_use.variable.clone());
    merge_partial_list(&mut stored.files, &base.files, new.files, file_key, |new, stored| {
        if (new.kind, new.file) == (stored.kind, stored.file) {
            (new.version, new.pinned, new.writable) =
                (stored.version, stored.pinned, stored.writable);
        }
    });
    let (stored, base, new) = parts!(stored, base, new; log);
    take_changed!(stored, base, new; max_size_bytes, max_files, keep_off);
}

fn merge_ports(stored: &mut Vec<pb::PortSpec>, base: &[pb::PortSpec], new: Vec<pb::PortSpec>) {
    merge_partial_list(
        stored,
        base,
        new,
        |port| (port.published, port.protocol, port.target),
        |_, _| {},
    );
}

/// An entry of Docker's single mount list. Our spec stores the three kinds in separate fields.
#[derive(Clone, PartialEq)]
enum MountEntry {
    Mount(Box<pb::Mount>),
    Tmpfs(pb::TmpfsMount),
    Socket(pb::DockerSocket),
}

fn mount_entries(container: &pb::ContainerSpec) -> Vec<MountEntry> {
    let tmpfs = container.options.iter().flat_map(|options| &options.tmpfs).cloned();
    let mounts = container.mounts.iter().cloned().map(Box::new);
    let socket = container.options.as_ref().and_then(|options| options.docker_socket.clone());
    let all = mounts.map(MountEntry::Mount).chain(tmpfs.map(MountEntry::Tmpfs));
    all.chain(socket.map(MountEntry::Socket)).collect()
}

impl MountEntry {
    fn target(&self) -> String {
        match self {
            Self::Mount(mount) => mount.target.clone(),
            Self::Tmpfs(mount) => mount.target.clone(),
            Self::Socket(socket) => socket.target.clone(),
        }
    }

    /// Copies the fields that are not returned to Docker's clients from `stored`, if it mounts the same source.
    fn inherit_hidden_fields(&mut self, stored: &Self) {
        if let (Self::Mount(new), Self::Mount(stored)) = (self, stored)
            && (new.kind, &new.source, &new.subpath)
                == (stored.kind, &stored.source, &stored.subpath)
        {
            new.file_mode = stored.file_mode;
            new.make_source |= stored.make_source;
        }
    }
}

/// Whether two lists differ in more than their order. Docker's CLI sorts several of the spec's lists with every update.
fn differs_ignoring_order<T: PartialEq, K: Ord>(
    left: &[T],
    right: &[T],
    key: impl Fn(&T) -> K,
) -> bool {
    let [left, right] = [left, right].map(|list| {
        let mut list: Vec<&T> = list.iter().collect();
        list.sort_by_cached_key(|item| key(item));
        list
    });
    left != right
}

/// Merges a list that Docker can represent completely.
fn replace_list_if_changed<T: PartialEq, K: Ord>(
    stored: &mut Vec<T>,
    base: &[T],
    new: Vec<T>,
    key: impl Fn(&T) -> K,
) {
    if differs_ignoring_order(base, &new, key) {
        *stored = new;
    }
}

/// Merges a list with items or item fields that Docker cannot represent. `inherit` copies such fields from the stored
/// item to a changed item.
fn merge_partial_list<T: Clone + PartialEq, K: Ord>(
    stored: &mut Vec<T>,
    base: &[T],
    mut new: Vec<T>,
    key: impl Fn(&T) -> K,
    inherit: impl Fn(&mut T, &T),
) {
    if !differs_ignoring_order(base, &new, &key) {
        return;
    }
    let mut stored_only: BTreeMap<K, &T> = stored.iter().map(|item| (key(item), item)).collect();
    for item in &mut new {
        match stored_only.remove(&key(item)) {
            Some(existing) if base.contains(item) => item.clone_from(existing),
            Some(existing) => inherit(item, existing),
            None => {}
        }
    }
    for item in base {
        stored_only.remove(&key(item));
    }
    new.extend(stored.iter().filter(|item| stored_only.contains_key(&key(item))).cloned());
    // Keep the stored order, because reordering alone would replace the tasks.
    let positions: BTreeMap<K, usize> = stored.iter().map(&key).zip(0..).collect();
    new.sort_by_cached_key(|item| positions.get(&key(item)).copied().unwrap_or(usize::MAX));
    *stored = new;
}
