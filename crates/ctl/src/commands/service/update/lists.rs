//! `--…-add` and `--…-rm`: what a service has several of.

use cluster_client::Error;
use cluster_pb::types::v1 as pb;
use cluster_values::constraint::{constraint, existing, name_in};
use cluster_values::environment;
use cluster_values::label::{Label, label};
use cluster_values::mount::mount;
use cluster_values::placement::{affinity, anti_affinity, generic, preference};
use cluster_values::port::{Published, publish, written};

use crate::commands::service::removal::{missing, remove, replace};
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
    publish_add: Vec<Published>,

    /// Stop publishing a port: its target, or both as in 8080:80
    #[arg(long, value_name = "[PUBLISHED:]TARGET[/PROTOCOL]", value_parser = publish)]
    publish_rm: Vec<Published>,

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

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Placement")]
pub struct WishLists {
    /// Add a constraint
    #[arg(long, value_name = "CONSTRAINT", value_parser = constraint, allow_hyphen_values = true)]
    constraint_add: Vec<String>,

    /// Remove a constraint
    #[arg(long, value_name = "CONSTRAINT", value_parser = existing, allow_hyphen_values = true)]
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
    #[arg(long, value_name = "KIND=N", value_parser = generic)]
    generic_resource_add: Vec<(String, u64)>,

    /// Stop reserving a generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

impl Lists {
    pub fn apply(&self, spec: &mut pb::ServiceSpec) -> Result<(), Error> {
        relabel(&mut spec.labels, "--label-rm", &self.label_rm, &self.label_add)?;
        // Ports of the host mode are read back as the task's; one list is easier to change.
        spec.ports.append(&mut spec.task.get_or_insert_default().host_ports);
        for gone in self.publish_rm.iter().flat_map(|gone| &gone.0) {
            close(&mut spec.ports, gone)?;
        }
        for added in self.publish_add.iter().flat_map(|added| &added.0) {
            let number = |port: &pb::PortSpec| (port.published, port.protocol());
            let same = |port: &pb::PortSpec| port.published != 0 && number(port) == number(added);
            spec.ports.retain(|port| !same(port) && port != added);
            spec.ports.push(*added);
        }
        self.apply_container(spec.task.get_or_insert_default().container.get_or_insert_default())
    }

    fn apply_container(&self, container: &mut pb::ContainerSpec) -> Result<(), Error> {
        for key in &self.env_rm {
            remove("--env-rm", &mut container.env, key, |pair| environment::key_of(pair) == key)?;
        }
        let no_files: [&str; 0] = [];
        let own = |key: &str| std::env::var(key).ok();
        for pair in flags::environment(&no_files, &self.env_add, own, &mut Vec::new())? {
            environment::put(&mut container.env, pair);
        }
        for target in &self.mount_rm {
            let same = |mount: &pb::Mount| mount.target == *target;
            remove("--mount-rm", &mut container.mounts, target, same)?;
        }
        for added in &self.mount_add {
            container.mounts.retain(|mount| mount.target != added.target);
            container.mounts.push(added.clone());
        }
        let (gone, new) = (&self.container_label_rm, &self.container_label_add);
        relabel(&mut container.labels, "--container-label-rm", gone, new)
    }
}

impl WishLists {
    pub fn apply(&self, task: &mut pb::TaskSpec) -> Result<(), Error> {
        let constraints = &mut task.constraints;
        let gone: Vec<String> =
            self.constraint_rm.iter().map(|gone| name_in(constraints, gone)).collect();
        replace("--constraint-rm", constraints, &gone, &self.constraint_add)?;
        let spread_over = &mut task.spread_over;
        let (gone, new) = (&self.placement_pref_rm, &self.placement_pref_add);
        replace("--placement-pref-rm", spread_over, gone, new)?;
        for (flag, gone) in
            [("--affinity-rm", &self.affinity_rm), ("--anti-affinity-rm", &self.anti_affinity_rm)]
        {
            for target in gone {
                let shown = format!("{}{}", target.service, target.node);
                remove(flag, &mut task.affinities, &shown, |other| same_target(other, target))?;
            }
        }
        for added in self.affinity_add.iter().chain(&self.anti_affinity_add) {
            task.affinities.retain(|other| !same_target(other, added));
            task.affinities.push(added.clone());
        }
        for kind in &self.generic_resource_rm {
            if task.generic.remove(kind).is_none() {
                return Err(missing("--generic-resource-rm", kind));
            }
        }
        task.generic.extend(self.generic_resource_add.iter().cloned());
        Ok(())
    }
}

/// The weight does not matter, its sign does.
fn same_target(one: &pb::Affinity, other: &pb::Affinity) -> bool {
    (&one.service, &one.node, one.weight < 0) == (&other.service, &other.node, other.weight < 0)
}

/// A single number is a target. Several ports may lead to it: which of them goes must be said.
fn close(ports: &mut Vec<pb::PortSpec>, gone: &pb::PortSpec) -> Result<(), Error> {
    let flag = "--publish-rm";
    let pair = |port: &pb::PortSpec| written(port);
    let protocol = gone.protocol();
    let of_protocol = |port: &&pb::PortSpec| port.protocol() == protocol;
    if gone.published != 0 {
        let is_it = |port: &pb::PortSpec| {
            of_protocol(&port) && (port.published, port.target) == (gone.published, gone.target)
        };
        return remove(flag, ports, &pair(gone), is_it);
    }
    let number = gone.target;
    let known = || ports.iter().filter(of_protocol);
    if let Some(published) = known().find(|port| port.published == number)
        && !known().any(|port| port.target == number)
    {
        // Only a hint: repeating the same command must not close another port.
        let hint = format!("{flag} {} closes the published port {number}", pair(published));
        return Err(missing(flag, &number).hint(hint));
    }
    let mut leading: Vec<String> = known().filter(|port| port.target == number).map(pair).collect();
    leading.dedup();
    match leading.as_slice() {
        [] | [_] => {
            let is_it = |port: &pb::PortSpec| port.target == number && port.protocol() == protocol;
            remove(flag, ports, &written(gone), is_it)
        }
        several => Err(Error::usage(format!(
            "{flag}: several ports lead to {number}; write which one, such as {flag} {}",
            several.last().map_or("", String::as_str)
        ))
        .hint(format!("there are {}", several.join(", ")))),
    }
}

fn relabel(
    labels: &mut std::collections::BTreeMap<String, String>,
    flag: &str,
    gone: &[String],
    new: &[Label],
) -> Result<(), Error> {
    for key in gone {
        if labels.remove(key).is_none() {
            return Err(missing(flag, key));
        }
    }
    labels.extend(new.iter().cloned());
    Ok(())
}
