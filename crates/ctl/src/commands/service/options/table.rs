//! The table of container options. `--help` and `service inspect` list them in this order.

use clap::ArgAction;
use cluster_input::duration;
use cluster_model::runtime::{USERNS_AUTO, USERNS_HOST};
use cluster_model::spec::{ContainerOptions, EndpointMode, ExtraHost, TmpfsSpec, Ulimit};
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{bytes, pids};
use cluster_values::container::{LogOption, host, log_option, network, sysctl, tmpfs, ulimit};
use cluster_values::secrets::{config, env_secret, secret};

use super::edit;
use super::input::{
    CapabilityInput, HealthFlag, ListInput, OptionInput, SwitchInput, ValueInput, flag,
};
use crate::text::format_bytes as size;

pub struct OptionRow {
    /// The field's name in errors, without the `options.` prefix.
    pub field: &'static str,
    pub input: &'static dyn OptionInput,
    /// Returns the values that `service inspect` shows: none if the option is unset, and one empty string for an
    /// enabled switch.
    pub inspect_values: fn(&ContainerOptions) -> Vec<String>,
}

pub const CONTAINER_OPTIONS: &[OptionRow] = &[
    OptionRow {
        field: "init",
        input: &SwitchInput {
            flag: flag(
                "init",
                "BOOL",
                "Run an init process that forwards signals and reaps zombies",
            ),
            field: |options| &mut options.init,
        },
        inspect_values: |options| show_switch(options.init),
    },
    OptionRow {
        field: "tty",
        input: &SwitchInput {
            flag: flag("tty", "BOOL", "Give the process a terminal").customized(|arg| arg.short('t')),
            field: |options| &mut options.tty,
        },
        inspect_values: |options| show_switch(options.tty),
    },
    OptionRow {
        field: "privileged",
        input: &SwitchInput {
            flag: flag(
                "privileged",
                "BOOL",
                "All capabilities and devices; only on nodes whose worker allows it",
            ),
            field: |options| &mut options.privileged,
        },
        inspect_values: |options| show_switch(options.privileged),
    },
    OptionRow {
        field: "runtime",
        input: &ValueInput {
            flag: flag("runtime", "NAME", "Container runtime: builtin (default), runc, crun, runsc, or another one of the nodes"),
            parse: |text| if text.is_empty() { Err("write a name such as builtin or runsc".to_owned()) } else { any_string(text) },
            set: |options, name| options.runtime = name,
        },
        inspect_values: |options| show_optional(options.runtime.as_ref()),
    },
    OptionRow {
        field: "userns",
        input: &ValueInput {
            flag: flag("userns", "MODE", "auto: root in the container is not root on the node; host (default): it is"),
            parse: |text| match text {
                USERNS_AUTO | USERNS_HOST => any_string(text),
                _ => Err("write auto or host".to_owned()),
            },
            set: |options, mode| options.userns = mode,
        },
        inspect_values: |options| show_if(options.user_namespace, USERNS_AUTO),
    },
    OptionRow {
        field: "cap_add",
        input: &CapabilityInput {
            create_flag: flag(
                "cap-add",
                "CAPABILITY",
                "Add a Linux capability, such as NET_ADMIN; or ALL",
            ),
            update_help: "Add a Linux capability, or stop dropping it",
            fields: |options| (&mut options.cap_add, &mut options.cap_drop),
        },
        inspect_values: |options| show_list(&options.cap_add),
    },
    OptionRow {
        field: "cap_drop",
        input: &CapabilityInput {
            create_flag: flag(
                "cap-drop",
                "CAPABILITY",
                "Drop a capability that containers have by default; or ALL",
            ),
            update_help: "Drop a Linux capability, or stop adding it",
            fields: |options| (&mut options.cap_drop, &mut options.cap_add),
        },
        inspect_values: |options| show_list(&options.cap_drop),
    },
    OptionRow {
        field: "ulimits",
        input: &ListInput {
            create_flag: flag(
                "ulimit",
                "NAME=SOFT[:HARD]",
                "Limit of each process, such as nofile=65536; -1: none",
            ),
            add_flag: flag("ulimit-add", "NAME=SOFT[:HARD]", "Set a limit of each process"),
            remove_flag: flag("ulimit-rm", "NAME", "Remove a limit"),
            parse: ulimit,
            field: |options| &mut options.ulimits,
            edit: |list, edit| edit.apply_by_name(list, |limit| &limit.name),
        },
        inspect_values: |options| options.ulimits.iter().map(show_ulimit).collect(),
    },
    OptionRow {
        field: "sysctls",
        input: &ListInput {
            create_flag: flag(
                "sysctl",
                "KEY=VALUE",
                "Kernel setting of the container, such as net.core.somaxconn=1024",
            ),
            add_flag: flag("sysctl-add", "KEY=VALUE", "Set a kernel setting of the container"),
            remove_flag: flag("sysctl-rm", "KEY", "Remove a kernel setting"),
            parse: sysctl,
            field: |options| &mut options.sysctls,
            edit: edit::map_entries,
        },
        inspect_values: |options| options.sysctls.iter().map(|(key, value)| format!("{key}={value}")).collect(),
    },
    OptionRow {
        field: "devices",
        input: &ListInput {
            create_flag: flag(
                "device",
                "PATH[:PATH[:rwm]]",
                "A device of the node, or one of its CDI files, such as vendor.com/gpu=0",
            ),
            add_flag: flag("device-add", "PATH[:PATH[:rwm]]", "Add a device"),
            remove_flag: flag("device-rm", "DEVICE", "Remove a device"),
            parse: any_string,
            field: |options| &mut options.devices,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.devices),
    },
    OptionRow {
        field: "networks",
        input: &ListInput {
            create_flag: flag(
                "network",
                "NETWORK[,alias=NAME]",
                "Network that the service shares with others, such as back,alias=db (default: \
                 `default`); none: no network at all; host: the node's own; service:vpn: that of \
                 a container of service vpn",
            ),
            add_flag: flag(
                "network-add",
                "NETWORK[,alias=NAME]",
                "Add the service to a network, or set its aliases there",
            ),
            remove_flag: flag("network-rm", "NETWORK", "Take the service out of a network"),
            parse: network,
            field: |options| &mut options.networks,
            edit: edit::networks,
        },
        inspect_values: shown_separately,
    },
    OptionRow {
        field: "files",
        input: &ListInput {
            create_flag: flag(
                "secret",
                "NAME[,target=PATH]",
                "Secret that the container finds as a file: NAME (in /run/secrets), or \
                 source=NAME,target=/etc/key,uid=33,mode=0400; NAME@3 stays at version 3",
            ),
            add_flag: flag(
                "secret-add",
                "NAME[,target=PATH]",
                "Add a secret, or set its target and version; without a version, the newest",
            ),
            remove_flag: flag("secret-rm", "NAME", "Remove a secret"),
            parse: secret,
            field: |options| &mut options.files,
            edit: |list, edit| edit::files(pb::FileKind::Secret, list, edit),
        },
        inspect_values: shown_separately,
    },
    OptionRow {
        field: "files",
        input: &ListInput {
            create_flag: flag(
                "env-secret",
                "VARIABLE=SECRET",
                "Environment variable with a secret as its value, such as PGPASSWORD=db-password",
            ),
            add_flag: flag(
                "env-secret-add",
                "VARIABLE=SECRET",
                "Add a variable with a secret as its value, or set its secret",
            ),
            remove_flag: flag("env-secret-rm", "VARIABLE", "Remove a variable that has a secret"),
            parse: env_secret,
            field: |options| &mut options.files,
            edit: |list, edit| edit.apply_by_name(list, |file| &file.variable),
        },
        inspect_values: shown_separately,
    },
    OptionRow {
        field: "files",
        input: &ListInput {
            create_flag: flag(
                "config",
                "NAME[,target=PATH]",
                "Config that the container finds as a file, as with --secret (default target: \
                 /NAME)",
            ),
            add_flag: flag(
                "config-add",
                "NAME[,target=PATH]",
                "Add a config, or set its target and version; without a version, the newest",
            ),
            remove_flag: flag("config-rm", "NAME", "Remove a config"),
            parse: config,
            field: |options| &mut options.files,
            edit: |list, edit| edit::files(pb::FileKind::Config, list, edit),
        },
        inspect_values: shown_separately,
    },
    OptionRow {
        field: "dns",
        input: &ListInput {
            create_flag: flag("dns", "ADDRESS", "Name server (default: the node's)"),
            add_flag: flag("dns-add", "ADDRESS", "Add a name server"),
            remove_flag: flag("dns-rm", "ADDRESS", "Remove a name server"),
            parse: any_string,
            field: |options| &mut options.dns,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.dns),
    },
    OptionRow {
        field: "dns_search",
        input: &ListInput {
            create_flag: flag("dns-search", "DOMAIN", "Domain in which short names are looked up"),
            add_flag: flag(
                "dns-search-add",
                "DOMAIN",
                "Add a domain in which short names are looked up",
            ),
            remove_flag: flag("dns-search-rm", "DOMAIN", "Remove a search domain"),
            parse: any_string,
            field: |options| &mut options.dns_search,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.dns_search),
    },
    OptionRow {
        field: "dns_options",
        input: &ListInput {
            create_flag: flag("dns-option", "OPTION", "Option of resolv.conf, such as ndots:1"),
            add_flag: flag("dns-option-add", "OPTION", "Add an option of resolv.conf"),
            remove_flag: flag("dns-option-rm", "OPTION", "Remove an option of resolv.conf"),
            parse: any_string,
            field: |options| &mut options.dns_options,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.dns_options),
    },
    OptionRow {
        field: "endpoint_mode",
        input: &ValueInput {
            flag: flag(
                "endpoint-mode",
                "MODE",
                "What the service's name resolves to: vip, one address for all tasks, or dnsrr, the \
                 tasks' own addresses (default: vip)",
            )
            .customized(|arg| arg.value_parser(["vip", "dnsrr"]).ignore_case(true)),
            parse: any_string,
            set: set_endpoint_mode,
        },
        inspect_values: |options| show_if(options.endpoint_mode == EndpointMode::Dnsrr, "dnsrr"),
    },
    OptionRow {
        field: "hosts",
        input: &ListInput {
            create_flag: flag(
                "host",
                "NAME:ADDRESS",
                "Name for /etc/hosts; host-gateway: the node's address",
            )
            .customized(|arg| arg.visible_alias("add-host")),
            add_flag: flag("host-add", "NAME:ADDRESS", "Set a name in /etc/hosts"),
            remove_flag: flag("host-rm", "NAME", "Remove a name from /etc/hosts"),
            parse: host,
            field: |options| &mut options.hosts,
            edit: edit::hosts,
        },
        inspect_values: |options| options.hosts.iter().map(show_host).collect(),
    },
    OptionRow {
        field: "groups",
        input: &ListInput {
            create_flag: flag("group", "GROUP", "Additional group of the user")
                .customized(|arg| arg.visible_alias("group-add")),
            add_flag: flag("group-add", "GROUP", "Add a group of the user"),
            remove_flag: flag("group-rm", "GROUP", "Remove a group of the user"),
            parse: any_string,
            field: |options| &mut options.groups,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.groups),
    },
    OptionRow {
        field: "pids_limit",
        input: &ValueInput {
            flag: flag(
                "limit-pids",
                "N",
                "Maximum number of processes and threads of a task; 0: no limit",
            )
            .customized(|arg| arg.allow_hyphen_values(true)),
            parse: pids,
            set: |options, max| options.pids_limit = Some(max),
        },
        inspect_values: |options| show_optional(options.pids_limit),
    },
    OptionRow {
        field: "oom_score_adj",
        input: &ValueInput {
            flag: flag(
                "oom-score-adj",
                "N",
                "-1000 to 1000: when memory runs out, the kernel kills tasks with a high value \
                 first",
            )
            .customized(|arg| arg.allow_hyphen_values(true)),
            parse: |text| text.parse::<i32>().map_err(|error| error.to_string()),
            set: |options, score| options.oom_score_adj = score,
        },
        inspect_values: |options| show_if(options.oom_score_adj != 0, options.oom_score_adj),
    },
    OptionRow {
        field: "shm_size",
        input: &ValueInput {
            flag: flag("shm-size", "BYTES", "Size of /dev/shm (default: 64M)"),
            parse: bytes,
            set: |options, size| options.shm_size_bytes = size,
        },
        inspect_values: |options| show_if(options.shm_size_bytes != 0, size(options.shm_size_bytes)),
    },
    OptionRow {
        field: "tmpfs",
        input: &ListInput {
            create_flag: flag("tmpfs", "PATH[:OPTIONS]", "Mount memory at this path"),
            add_flag: flag("tmpfs-add", "PATH[:OPTIONS]", "Mount memory at this path"),
            remove_flag: flag("tmpfs-rm", "PATH", "Remove the memory mount at this path"),
            parse: tmpfs,
            field: |options| &mut options.tmpfs,
            edit: |list, edit| edit.apply_by_name(list, |mount| &mount.target),
        },
        inspect_values: |options| options.tmpfs.iter().map(show_tmpfs).collect(),
    },
    OptionRow {
        field: "security_opts",
        input: &ListInput {
            create_flag: flag(
                "security-opt",
                "OPTION",
                "no-new-privileges, seccomp=unconfined, apparmor=PROFILE, label=…",
            ),
            add_flag: flag("security-opt-add", "OPTION", "Add a security option"),
            remove_flag: flag("security-opt-rm", "OPTION", "Remove a security option"),
            parse: any_string,
            field: |options| &mut options.security_opts,
            edit: edit::strings,
        },
        inspect_values: |options| show_list(&options.security_opts),
    },
    OptionRow {
        field: "log",
        input: &ValueInput {
            flag: flag(
                "log-opt",
                "KEY=VALUE",
                "Limits of each task's log: max-size=10m, max-file=3; keep=off: no copy on another node",
            )
            .customized(|arg| arg.action(ArgAction::Append)),
            parse: log_option,
            set: set_log_option,
        },
        inspect_values: show_log,
    },
    OptionRow {
        field: "image_check.interval",
        input: &HealthFlag("health-interval"),
        inspect_values: |options| show_optional(options.image_check.interval_ms.map(duration::format_exact)),
    },
    OptionRow {
        field: "image_check.timeout",
        input: &HealthFlag("health-timeout"),
        inspect_values: |options| show_optional(options.image_check.timeout_ms.map(duration::format_exact)),
    },
    OptionRow {
        field: "image_check.retries",
        input: &HealthFlag("health-retries"),
        inspect_values: |options| show_optional(options.image_check.retries),
    },
    OptionRow {
        field: "image_check.start_period",
        input: &HealthFlag("health-start-period"),
        inspect_values: |options| show_optional(options.image_check.start_period_ms.map(duration::format_exact)),
    },
    OptionRow {
        field: "image_check.start_interval",
        input: &HealthFlag("health-start-interval"),
        inspect_values: |options| show_optional(options.image_check.start_interval_ms.map(duration::format_exact)),
    },
    OptionRow {
        field: "keep_unhealthy",
        input: &HealthFlag("keep-unhealthy"),
        inspect_values: |options| show_switch(options.keep_unhealthy),
    },
];

fn any_string(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

fn set_endpoint_mode(options: &mut pb::ContainerOptions, mode: String) {
    // The managers return the default mode, `vip`, as `Unspecified`, so it is stored in that form here too.
    options.set_endpoint_mode(if mode.eq_ignore_ascii_case("dnsrr") {
        pb::EndpointMode::Dnsrr
    } else {
        pb::EndpointMode::Unspecified
    });
}

fn set_log_option(options: &mut pb::ContainerOptions, option: LogOption) {
    let log = options.log.get_or_insert_default();
    match option {
        LogOption::MaxSize(bytes) => log.max_size_bytes = bytes,
        LogOption::MaxFile(max_files) => log.max_files = max_files,
        LogOption::Keep(is_kept) => log.keep_off = !is_kept,
    }
}

fn show_optional(value: Option<impl ToString>) -> Vec<String> {
    value.iter().map(ToString::to_string).collect()
}

fn show_if(is_set: bool, value: impl ToString) -> Vec<String> {
    show_optional(is_set.then_some(value))
}

fn show_switch(is_on: bool) -> Vec<String> {
    show_if(is_on, "")
}

fn show_list(values: &[String]) -> Vec<String> {
    show_if(!values.is_empty(), values.join(","))
}

/// Returns no values, because `service inspect` shows networks, secrets and configs in separate rows.
fn shown_separately(_: &ContainerOptions) -> Vec<String> {
    Vec::new()
}

fn show_ulimit(ulimit: &Ulimit) -> String {
    let limit = |limit: Option<u64>| limit.map_or("unlimited".to_owned(), |n| n.to_string());
    format!("{}={}:{}", ulimit.name, limit(ulimit.soft), limit(ulimit.hard))
}

fn show_host(host: &ExtraHost) -> String {
    format!("{}:{}", host.name, host.address)
}

fn show_tmpfs(mount: &TmpfsSpec) -> String {
    format!("{}:{}", mount.target, mount.options.join(",")).trim_end_matches(':').to_owned()
}

fn show_log(options: &ContainerOptions) -> Vec<String> {
    let (bytes, files) = (options.log.max_size_bytes, options.log.max_files);
    let max_size = show_if(bytes != 0, format!("max-size={}", size(bytes)));
    let keep = show_if(options.log.keep_off, "keep=off");
    [max_size, show_if(files != 0, format!("max-file={files}")), keep].concat()
}
