//! Options of containers that may come several times.

use cluster_compose::values::container::{capability, host, network, sysctl, tmpfs, ulimit};
use cluster_compose::values::secrets::{config, secret, variable};
use cluster_pb::types::v1 as pb;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Container")]
pub struct Options {
    /// Add a Linux capability, such as NET_ADMIN; or ALL
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_add: Vec<String>,

    /// Drop a capability that containers have by default; or ALL
    #[arg(long, value_name = "CAPABILITY", value_parser = capability)]
    cap_drop: Vec<String>,

    /// Limit of each process, such as nofile=65536; -1: none
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = ulimit)]
    ulimit: Vec<pb::Ulimit>,

    /// Kernel setting of the container, such as net.core.somaxconn=1024
    #[arg(long, value_name = "KEY=VALUE", value_parser = sysctl)]
    sysctl: Vec<(String, String)>,

    /// A device of the node, or one of its CDI files, such as vendor.com/gpu=0
    #[arg(long, value_name = "PATH[:PATH[:rwm]]")]
    device: Vec<String>,

    /// Network that the service shares with others, such as back,alias=db (default: `default`); none: no
    /// network at all; host: the node's own; service:vpn: that of a container of service vpn
    #[arg(long, value_name = "NETWORK[,alias=NAME]", value_parser = network)]
    network: Vec<pb::NetworkAttachment>,

    /// Secret that the container finds as a file: NAME (in /run/secrets), or
    /// source=NAME,target=/etc/key,uid=33,mode=0400; NAME@3 stays at version 3
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = secret)]
    secret: Vec<pb::FileUse>,

    /// Environment variable with a secret as its value, such as PGPASSWORD=db-password
    #[arg(long, value_name = "VARIABLE=SECRET", value_parser = variable)]
    env_secret: Vec<pb::FileUse>,

    /// Config that the container finds as a file, as with --secret (default target: /NAME)
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = config)]
    config: Vec<pb::FileUse>,

    /// Name server (default: the node's)
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,

    /// Domain in which short names are looked up
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,

    /// Option of resolv.conf, such as ndots:1
    #[arg(long, value_name = "OPTION")]
    dns_option: Vec<String>,

    /// Name for /etc/hosts; host-gateway: the node's address
    #[arg(long, visible_alias = "add-host", value_name = "NAME:ADDRESS", value_parser = host)]
    host: Vec<pb::HostEntry>,

    /// Additional group of the user
    #[arg(long, visible_alias = "group-add", value_name = "GROUP")]
    group: Vec<String>,

    /// Mount memory at this path
    #[arg(long, value_name = "PATH[:OPTIONS]", value_parser = tmpfs)]
    tmpfs: Vec<pb::TmpfsMount>,

    /// no-new-privileges, seccomp=unconfined, apparmor=PROFILE, label=…
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
}

impl Options {
    pub fn apply(&self, container: &mut pb::ContainerSpec) {
        let options = container.options.get_or_insert_default();
        options.cap_add.clone_from(&self.cap_add);
        options.cap_drop.clone_from(&self.cap_drop);
        options.ulimits.clone_from(&self.ulimit);
        options.sysctls = self.sysctl.iter().cloned().collect();
        options.devices.clone_from(&self.device);
        options.networks.clone_from(&self.network);
        let files = self.secret.iter().chain(&self.env_secret).chain(&self.config);
        options.files = files.cloned().collect();
        options.dns.clone_from(&self.dns);
        options.dns_search.clone_from(&self.dns_search);
        options.dns_options.clone_from(&self.dns_option);
        options.hosts.clone_from(&self.host);
        options.groups.clone_from(&self.group);
        options.tmpfs.clone_from(&self.tmpfs);
        options.security_opts.clone_from(&self.security_opt);
    }
}
