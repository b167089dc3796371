//! `--…-add` and `--…-rm` of options of containers.

use cluster_client::Error;
use cluster_compose::values::container::{capability, host, network, sysctl, tmpfs, ulimit};
use cluster_compose::values::secrets::{config, secret, variable};
use cluster_model::network::{DEFAULT, is_reserved};
use cluster_pb::types::v1 as pb;

use super::lists::{missing, remove, replace};

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Container")]
pub struct Options {
    /// Add a Linux capability, or stop dropping it
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_add: Vec<String>,

    /// Drop a Linux capability, or stop adding it
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_drop: Vec<String>,

    /// Set a limit of each process
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = ulimit)]
    ulimit_add: Vec<pb::Ulimit>,

    /// Remove a limit
    #[arg(long, value_name = "NAME")]
    ulimit_rm: Vec<String>,

    /// Set a kernel setting of the container
    #[arg(long, value_name = "KEY=VALUE", value_parser = sysctl)]
    sysctl_add: Vec<(String, String)>,

    /// Remove a kernel setting
    #[arg(long, value_name = "KEY")]
    sysctl_rm: Vec<String>,

    /// Add a device
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device_add: Vec<String>,

    /// Remove a device
    #[arg(long, value_name = "DEVICE")]
    device_rm: Vec<String>,

    /// Add the service to a network, or set its aliases there
    #[arg(long, value_name = "NETWORK[,alias=NAME]", value_parser = network)]
    network_add: Vec<pb::NetworkAttachment>,

    /// Take the service out of a network
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,

    /// Add a secret, or set its place and version; without a version, the newest
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = secret)]
    secret_add: Vec<pb::FileUse>,

    /// Remove a secret
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,

    /// Add a variable with a secret as its value, or set its secret
    #[arg(long, value_name = "VARIABLE=SECRET", value_parser = variable)]
    env_secret_add: Vec<pb::FileUse>,

    /// Remove a variable that has a secret
    #[arg(long, value_name = "VARIABLE")]
    env_secret_rm: Vec<String>,

    /// Add a config, or set its place and version; without a version, the newest
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = config)]
    config_add: Vec<pb::FileUse>,

    /// Remove a config
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,

    /// Add a name server
    #[arg(long, value_name = "ADDRESS")]
    dns_add: Vec<String>,

    /// Remove a name server
    #[arg(long, value_name = "ADDRESS")]
    dns_rm: Vec<String>,

    /// Add a domain in which short names are looked up
    #[arg(long, value_name = "DOMAIN")]
    dns_search_add: Vec<String>,

    /// Remove a search domain
    #[arg(long, value_name = "DOMAIN")]
    dns_search_rm: Vec<String>,

    /// Add an option of resolv.conf
    #[arg(long, value_name = "OPTION")]
    dns_option_add: Vec<String>,

    /// Remove an option of resolv.conf
    #[arg(long, value_name = "OPTION")]
    dns_option_rm: Vec<String>,

    /// Set a name in /etc/hosts
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = host)]
    host_add: Vec<pb::HostEntry>,

    /// Remove a name from /etc/hosts
    #[arg(long, value_name = "NAME")]
    host_rm: Vec<String>,

    /// Add a group of the user
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,

    /// Remove a group of the user
    #[arg(long, value_name = "GROUP")]
    group_rm: Vec<String>,

    /// Mount memory at this path
    #[arg(long, value_name = "PATH[:OPTIONS]", value_parser = tmpfs)]
    tmpfs_add: Vec<pb::TmpfsMount>,

    /// Remove the memory mount at this path
    #[arg(long, value_name = "PATH")]
    tmpfs_rm: Vec<String>,

    /// Add a security option
    #[arg(long, value_name = "OPTION")]
    security_opt_add: Vec<String>,

    /// Remove a security option
    #[arg(long, value_name = "OPTION")]
    security_opt_rm: Vec<String>,
}

impl Options {
    pub fn apply(&self, container: &mut pb::ContainerSpec) -> Result<(), Error> {
        let options = container.options.get_or_insert_default();
        for added in &self.cap_add {
            move_to(added, &mut options.cap_drop, &mut options.cap_add);
        }
        for dropped in &self.cap_drop {
            move_to(dropped, &mut options.cap_add, &mut options.cap_drop);
        }
        for name in &self.ulimit_rm {
            remove("--ulimit-rm", &mut options.ulimits, name, |limit| limit.name == *name)?;
        }
        for added in &self.ulimit_add {
            options.ulimits.retain(|limit| limit.name != added.name);
            options.ulimits.push(added.clone());
        }
        for key in &self.sysctl_rm {
            if options.sysctls.remove(key).is_none() {
                return Err(missing("--sysctl-rm", key));
            }
        }
        options.sysctls.extend(self.sysctl_add.iter().cloned());
        for name in &self.host_rm {
            remove("--host-rm", &mut options.hosts, name, |host| host.name == *name)?;
        }
        for added in &self.host_add {
            options.hosts.retain(|host| host != added);
            options.hosts.push(added.clone());
        }
        self.change_networks(&mut options.networks)?;
        self.change_files(&mut options.files)?;
        for path in &self.tmpfs_rm {
            remove("--tmpfs-rm", &mut options.tmpfs, path, |mount| mount.target == *path)?;
        }
        for added in &self.tmpfs_add {
            options.tmpfs.retain(|mount| mount.target != added.target);
            options.tmpfs.push(added.clone());
        }
        let lists = [
            ("--device-rm", &mut options.devices, &self.device_rm, &self.device_add),
            ("--dns-rm", &mut options.dns, &self.dns_rm, &self.dns_add),
            ("--dns-search-rm", &mut options.dns_search, &self.dns_search_rm, &self.dns_search_add),
            (
                "--dns-option-rm",
                &mut options.dns_options,
                &self.dns_option_rm,
                &self.dns_option_add,
            ),
            ("--group-rm", &mut options.groups, &self.group_rm, &self.group_add),
            (
                "--security-opt-rm",
                &mut options.security_opts,
                &self.security_opt_rm,
                &self.security_opt_add,
            ),
        ];
        lists.into_iter().try_for_each(|(flag, list, gone, new)| replace(flag, list, gone, new))
    }

    fn change_files(&self, files: &mut Vec<pb::FileUse>) -> Result<(), Error> {
        let gone = [
            ("--secret-rm", pb::FileKind::Secret, &self.secret_rm),
            ("--config-rm", pb::FileKind::Config, &self.config_rm),
        ];
        for (flag, kind, names) in gone {
            for name in names {
                let is_it = |using: &pb::FileUse| {
                    using.kind() == kind && using.name == *name && using.variable.is_empty()
                };
                remove(flag, files, name, is_it)?;
            }
        }
        for name in &self.env_secret_rm {
            remove("--env-secret-rm", files, name, |using| using.variable == *name)?;
        }
        for added in self.secret_add.iter().chain(&self.config_add) {
            let is_it = |using: &pb::FileUse| {
                (using.kind, &using.name) == (added.kind, &added.name) && using.variable.is_empty()
            };
            files.retain(|using| !is_it(using));
            files.push(added.clone());
        }
        for added in &self.env_secret_add {
            files.retain(|using| using.variable != added.variable);
            files.push(added.clone());
        }
        Ok(())
    }

    /// A service that names no network is in `default`, and stays there when it is added to another.
    fn change_networks(&self, networks: &mut Vec<pb::NetworkAttachment>) -> Result<(), Error> {
        if self.network_add.is_empty() && self.network_rm.is_empty() {
            return Ok(());
        }
        let usual = pb::NetworkAttachment { network: DEFAULT.to_owned(), aliases: Vec::new() };
        if networks.is_empty() {
            networks.push(usual.clone());
        }
        for name in &self.network_rm {
            remove("--network-rm", networks, name, |one| one.network == *name)?;
        }
        if self.network_add.iter().chain(&*networks).any(|one| is_reserved(&one.network)) {
            // It stands for no network, so whatever comes takes its place.
            networks.retain(|one| !is_reserved(&one.network));
            if self.network_add.iter().any(|one| is_reserved(&one.network)) {
                networks.clear();
            }
        }
        for added in &self.network_add {
            match networks.iter_mut().find(|one| one.network == added.network) {
                Some(known) => known.clone_from(added),
                None => networks.push(added.clone()),
            }
        }
        if networks.is_empty() {
            let message = "--network-rm: a service is always in a network";
            return Err(Error::usage(message).hint("add it to another one with --network-add"));
        }
        if *networks == [usual] {
            networks.clear();
        }
        Ok(())
    }
}

/// A capability is added or dropped. To take back what was said before leaves neither.
fn move_to(capability: &str, from: &mut Vec<String>, to: &mut Vec<String>) {
    if from.iter().any(|other| other == capability) {
        from.retain(|other| other != capability);
    } else if !to.iter().any(|other| other == capability) {
        to.push(capability.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_stays_in_the_default_network_when_it_joins_another() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            options: Options,
        }
        let apply = |before: &[&str], words: &[&str]| {
            let line = <Line as clap::Parser>::try_parse_from([&["x"], words].concat()).unwrap();
            let mut container = pb::ContainerSpec::default();
            let networks = before.iter().map(|name| pb::NetworkAttachment {
                network: (*name).to_owned(),
                aliases: Vec::new(),
            });
            container.options.get_or_insert_default().networks = networks.collect();
            let applied = line.options.apply(&mut container);
            let after = container.options.unwrap_or_default().networks;
            applied.map(|()| after.into_iter().map(|one| one.network).collect::<Vec<_>>())
        };
        assert_eq!(apply(&[], &["--network-add", "back"]).unwrap(), ["default", "back"]);
        assert_eq!(apply(&["default", "back"], &["--network-rm", "default"]).unwrap(), ["back"]);
        assert!(apply(&["default", "back"], &["--network-rm", "back"]).unwrap().is_empty());
        assert_eq!(apply(&["back"], &["--network-add", "host"]).unwrap(), ["host"]);
        assert_eq!(apply(&["host"], &["--network-add", "back"]).unwrap(), ["back"]);
        assert!(apply(&["back"], &["--network-rm", "back"]).is_err());
        assert!(apply(&[], &["--network-rm", "back"]).is_err());
    }
}
