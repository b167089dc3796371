//! The `--…-add` and `--…-rm` flags, which edit the list-valued settings of a service.

use cluster_client::Error;
use cluster_pb::types::v1 as pb;
use cluster_values::constraint::{constraint, constraint_to_remove, stored_spelling};
use cluster_values::environment;
use cluster_values::label::{Label, label};
use cluster_values::mount::mount;
use cluster_values::placement::{affinity, anti_affinity, generic_resource, preference};
use cluster_values::port::{PublishedPorts, format_port, publish};

use crate::commands::service::removal::{not_found_error, remove, remove_and_add};
use crate::flags;

#[derive(Clone, Debug, clap::Args)]
pub struct Lists {
    /// Publish a port or a range, or change its target; long form as with `service create --publish`
    #[arg(
        long,
        value_name = "[PUBLISHED:]TARGET[/PROTOCOL]",
        value_parser = publish,
        allow_hyphen_values = true
    )]
    publish_add: Vec<PublishedPorts>,

    /// Stop publishing a port: its target, or both as in 8080:80
    #[arg(long, value_name = "[PUBLISHED:]TARGET[/PROTOCOL]", value_parser = publish)]
    publish_rm: Vec<PublishedPorts>,

    /// Set an environment variable; KEY alone takes the value from your environment
    #[arg(long, value_name = "KEY[=VALUE]")]
    env_add: Vec<String>,

    /// Remove an environment variable
    #[arg(long, value_name = "KEY")]
    env_rm: Vec<String>,

    /// Add a mount, or replace the one with its target
    #[arg(long, value_name = "MOUNT", value_parser = mount)]
    mount_add: Vec<pb::Mount>,

    /// Remove the mount with this target
    #[arg(long, value_name = "TARGET")]
    mount_rm: Vec<String>,

    /// Set a label of the service
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label_add: Vec<Label>,

    /// Remove a label of the service
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,

    /// Set a label of each container
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    container_label_add: Vec<Label>,

    /// Remove a label of each container
    #[arg(long, value_name = "KEY")]
    container_label_rm: Vec<String>,
}

// Flags that edit the placement lists: constraints, preferences, affinities and generic resources. The struct's name is
// also a clap group id, which `--pause` and `--resume` refer to.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Placement")]
pub struct WishLists {
    /// Add a constraint
    #[arg(long, value_name = "CONSTRAINT", value_parser = constraint, allow_hyphen_values = true)]
    constraint_add: Vec<String>,

    /// Remove a constraint
    #[arg(long, value_name = "CONSTRAINT", value_parser = constraint_to_remove, allow_hyphen_values = true)]
    constraint_rm: Vec<String>,

    /// Also spread over this label, with the least weight, such as spread=node.labels.rack
    #[arg(long, value_name = "spread=KEY", value_parser = preference)]
    placement_pref_add: Vec<String>,

    /// Stop spreading over a label
    #[arg(long, value_name = "spread=KEY", value_parser = preference)]
    placement_pref_rm: Vec<String>,

    /// Add an affinity, or change its weight
    #[arg(long, value_name = "TARGET[,weight=N]", value_parser = affinity)]
    affinity_add: Vec<pb::Affinity>,

    /// Remove the affinity to this target
    #[arg(long, value_name = "TARGET", value_parser = affinity)]
    affinity_rm: Vec<pb::Affinity>,

    /// Add an anti-affinity, or change its weight
    #[arg(long, value_name = "TARGET[,weight=N]", value_parser = anti_affinity)]
    anti_affinity_add: Vec<pb::Affinity>,

    /// Remove the anti-affinity to this target
    #[arg(long, value_name = "TARGET", value_parser = anti_affinity)]
    anti_affinity_rm: Vec<pb::Affinity>,

    /// Reserve a generic resource, or change the number of it, such as gpu=1
    #[arg(long, value_name = "KIND=N", value_parser = generic_resource)]
    generic_resource_add: Vec<(String, u64)>,

    /// Stop reserving a generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

impl Lists {
    pub fn apply(&self, spec: &mut pb::ServiceSpec) -> Result<(), Error> {
        update_labels(&mut spec.labels, "--label-rm", &self.label_rm, &self.label_add)?;
        // The managers return host-mode ports in the task spec. Merge both lists, because one list is easier to edit.
        spec.ports.append(&mut spec.task.get_or_insert_default().host_ports);
        for removed in self.publish_rm.iter().flat_map(|removed| &removed.0) {
            unpublish_port(&mut spec.ports, removed)?;
        }
        for added in self.publish_add.iter().flat_map(|added| &added.0) {
            let port_key = |port: &pb::PortSpec| (port.published, port.protocol());
            let is_same =
                |port: &pb::PortSpec| port.published != 0 && port_key(port) == port_key(added);
            spec.ports.retain(|port| !is_same(port) && port != added);
            spec.ports.push(*added);
        }
        self.apply_container(spec.task.get_or_insert_default().container.get_or_insert_default())
    }

    fn apply_container(&self, container: &mut pb::ContainerSpec) -> Result<(), Error> {
        for key in &self.env_rm {
            remove("--env-rm", &mut container.env, key, |pair| environment::key_of(pair) == key)?;
        }
        let no_files: [&str; 0] = [];
        let lookup_env = |key: &str| std::env::var(key).ok();
        for pair in flags::build_environment(&no_files, &self.env_add, lookup_env, &mut Vec::new())?
        {
            environment::upsert_variable(&mut container.env, pair);
        }
        for target in &self.mount_rm {
            let is_same = |mount: &pb::Mount| mount.target == *target;
            remove("--mount-rm", &mut container.mounts, target, is_same)?;
        }
        for added in &self.mount_add {
            container.mounts.retain(|mount| mount.target != added.target);
            container.mounts.push(added.clone());
        }
        let (removed, added) = (&self.container_label_rm, &self.container_label_add);
        update_labels(&mut container.labels, "--container-label-rm", removed, added)
    }
}

impl WishLists {
    pub fn apply(&self, task: &mut pb::TaskSpec) -> Result<(), Error> {
        let constraints = &mut task.constraints;
        let removed: Vec<String> = self
            .constraint_rm
            .iter()
            .map(|removed| stored_spelling(constraints, removed))
            .collect();
        remove_and_add("--constraint-rm", constraints, &removed, &self.constraint_add)?;
        let spread_over = &mut task.spread_over;
        let (removed, added) = (&self.placement_pref_rm, &self.placement_pref_add);
        remove_and_add("--placement-pref-rm", spread_over, removed, added)?;
        for (flag, removed) in
            [("--affinity-rm", &self.affinity_rm), ("--anti-affinity-rm", &self.anti_affinity_rm)]
        {
            for target in removed {
                let name = format!("{}{}", target.service, target.node);
                remove(flag, &mut task.affinities, &name, |other| has_same_target(other, target))?;
            }
        }
        for added in self.affinity_add.iter().chain(&self.anti_affinity_add) {
            task.affinities.retain(|other| !has_same_target(other, added));
            task.affinities.push(added.clone());
        }
        for kind in &self.generic_resource_rm {
            if task.generic.remove(kind).is_none() {
                return Err(not_found_error("--generic-resource-rm", kind));
            }
        }
        task.generic.extend(self.generic_resource_add.iter().cloned());
        Ok(())
    }
}

/// Returns whether both are affinities, or both anti-affinities (negative weight), to the same service or node.
fn has_same_target(left: &pb::Affinity, right: &pb::Affinity) -> bool {
    (&left.service, &left.node, left.weight < 0) == (&right.service, &right.node, right.weight < 0)
}

/// Removes a published port. A single number means the target port. If several published ports map to that target, the
/// user must specify which to remove.
fn unpublish_port(ports: &mut Vec<pb::PortSpec>, removed: &pb::PortSpec) -> Result<(), Error> {
    let flag = "--publish-rm";
    let format_port = |port: &pb::PortSpec| format_port(port);
    let protocol = removed.protocol();
    let has_protocol = |port: &&pb::PortSpec| port.protocol() == protocol;
    if removed.published != 0 {
        let is_match = |port: &pb::PortSpec| {
            has_protocol(&port)
                && (port.published, port.target) == (removed.published, removed.target)
        };
        return remove(flag, ports, &format_port(removed), is_match);
    }
    let target = removed.target;
    let candidates = || ports.iter().filter(has_protocol);
    if let Some(published) = candidates().find(|port| port.published == target)
        && !candidates().any(|port| port.target == target)
    {
        // The number is a published port, not a target, so only suggest the right flag value. If a number were accepted
        // as either kind of port, repeating the command could remove a second port.
        let hint = format!("{flag} {} closes the published port {target}", format_port(published));
        return Err(not_found_error(flag, &target).hint(hint));
    }
    let mut mappings: Vec<String> =
        candidates().filter(|port| port.target == target).map(format_port).collect();
    mappings.dedup();
    match mappings.as_slice() {
        [] | [_] => {
            let is_match =
                |port: &pb::PortSpec| port.target == target && port.protocol() == protocol;
            remove(flag, ports, &format_port(removed), is_match)
        }
        several => Err(Error::usage(format!(
            "{flag}: several ports lead to {target}; write which one, such as {flag} {}",
            several.last().map_or("", String::as_str)
        ))
        .hint(format!("there are {}", several.join(", ")))),
    }
}

fn update_labels(
    labels: &mut std::collections::BTreeMap<String, String>,
    flag: &str,
    removed: &[String],
    added: &[Label],
) -> Result<(), Error> {
    for key in removed {
        if labels.remove(key).is_none() {
            return Err(not_found_error(flag, key));
        }
    }
    labels.extend(added.iter().cloned());
    Ok(())
}
