//! Converts a container's `HostConfig`.

use serde_json::Value;

use super::{DraftWriter, process};
use crate::fields::{JsonFields, json_array, json_keys, json_str, json_strings};
use crate::tree::{YamlMapBuilder, yaml_map};
use crate::{ApplicationMember, Severity};

/// Fields that map directly to a Compose key. There is one table for each value type.
const BOOL_FIELDS: [(&str, &str); 4] = [
    ("Init", "init"),
    ("OomKillDisable", "oom_kill_disable"),
    ("Privileged", "privileged"),
    ("ReadonlyRootfs", "read_only"),
];
const NUMBER_FIELDS: [(&str, &str); 9] = [
    ("CpuCount", "cpu_count"),
    ("CpuPercent", "cpu_percent"),
    ("CpuPeriod", "cpu_period"),
    ("CpuQuota", "cpu_quota"),
    ("CpuRealtimePeriod", "cpu_rt_period"),
    ("CpuRealtimeRuntime", "cpu_rt_runtime"),
    ("CpuShares", "cpu_shares"),
    ("OomScoreAdj", "oom_score_adj"),
    ("PidsLimit", "pids_limit"),
];
const STRING_FIELDS: [(&str, &str); 6] = [
    ("CgroupParent", "cgroup_parent"),
    ("CpusetCpus", "cpuset"),
    ("IpcMode", "ipc"),
    ("PidMode", "pid"),
    ("Runtime", "runtime"),
    ("UsernsMode", "userns_mode"),
];
const LIST_FIELDS: [(&str, &str); 8] = [
    ("CapAdd", "cap_add"),
    ("CapDrop", "cap_drop"),
    ("DeviceCgroupRules", "device_cgroup_rules"),
    ("Dns", "dns"),
    ("DnsOptions", "dns_opt"),
    ("DnsSearch", "dns_search"),
    ("ExtraHosts", "extra_hosts"),
    ("GroupAdd", "group_add"),
];
const DEFAULT_SHM_BYTES: i64 = 64 << 20;

pub fn convert_host_config(
    writer: &mut DraftWriter<'_>,
    host_config: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    skip_defaults(&writer.docker.info, host_config);
    let options = security_options(host_config);
    service.unique_strings("security_opt", options);
    for (field, key) in BOOL_FIELDS {
        service.flag(key, host_config.take_bool(field));
    }
    for (field, key) in NUMBER_FIELDS {
        service.number(key, host_config.take_nonzero(field));
    }
    for (field, key) in STRING_FIELDS {
        service.string(key, host_config.take_string(field));
    }
    for (field, key) in LIST_FIELDS {
        service.unique_strings(key, host_config.take_strings(field));
    }
    let restart = match (
        host_config.take_string("RestartPolicy.Name"),
        host_config.take_nonzero("RestartPolicy.MaximumRetryCount"),
    ) {
        (name, Some(count)) if name == "on-failure" => format!("{name}:{count}"),
        (name, _) => name,
    };
    let devices = host_config.map_items("Devices", |device| {
        device.skip_if_equal("CgroupPermissions", "rwm");
        let parts = ["PathOnHost", "PathInContainer", "CgroupPermissions"]
            .map(|field| device.take_string(field));
        Some(parts.join(":").trim_end_matches(':').to_owned())
    });
    service
        .string("restart", restart)
        .cpu_cores("cpus", host_config.take_nonzero("NanoCpus"))
        .bytes("mem_limit", host_config.take_nonzero("Memory"))
        .bytes("mem_reservation", host_config.take_nonzero("MemoryReservation"))
        .number("memswap_limit", host_config.take_nonzero("MemorySwap"))
        .number("mem_swappiness", host_config.take_i64("MemorySwappiness"))
        .bytes("shm_size", host_config.take_nonzero("ShmSize"))
        .unique_strings("devices", devices)
        .pairs("sysctls", host_config.take_pairs("Sysctls"))
        .pairs("storage_opt", host_config.take_pairs("StorageOpt"))
        .nested("ulimits", &mut process::ulimits(host_config))
        .nested(
            "logging",
            &mut process::logging(
                &host_config.take_string("LogConfig.Type"),
                host_config.take_pairs("LogConfig.Config"),
            ),
        )
        .nested("deploy", &mut device_requests(host_config));
}

/// Consumes the fields that hold the daemon's default values.
fn skip_defaults(info: &Value, host_config: &mut JsonFields) {
    host_config.skip(&["ConsoleSize", "ContainerIDFile"]);
    // With cgroup v2 the default is `private`, so `host` is an explicit choice and is reported.
    host_config.skip_if_equal("CgroupnsMode", "private");
    if info["CgroupVersion"] != "2" {
        host_config.skip_if_equal("CgroupnsMode", "host");
    }
    host_config.skip_if_equal("IpcMode", "private");
    host_config.skip_if_equal("IpcMode", "shareable");
    host_config.skip_if_equal("Isolation", "default");
    host_config.skip_if_equal("MemorySwappiness", -1);
    host_config.skip_if_equal("RestartPolicy.Name", "no");
    host_config.skip_if_equal("Runtime", "runc");
    host_config.skip_if_equal("Runtime", "io.containerd.runc.v2");
    host_config.skip_if_equal("ShmSize", DEFAULT_SHM_BYTES);
    let memory = host_config.peek("Memory").as_i64().unwrap_or(0);
    host_config.skip_if_equal("MemorySwap", memory.saturating_mul(2));
    if memory == 0 || info["SwapLimit"] == false {
        host_config.skip_if_equal("MemorySwap", -1);
    }
}

fn security_options(host_config: &mut JsonFields) -> Vec<String> {
    let mut options = host_config.take_strings("SecurityOpt");
    let is_empty = |field| host_config.peek(field).as_array().is_some_and(Vec::is_empty);
    if is_empty("MaskedPaths") && is_empty("ReadonlyPaths") {
        options.push("systempaths=unconfined".to_owned());
    }
    // Docker's default path lists grow with each release, so they cannot be compared exactly. A list counts as the
    // default if it has one well-known path and only paths below `/proc` and `/sys`.
    for (field, marker_path) in [("MaskedPaths", "/proc/kcore"), ("ReadonlyPaths", "/proc/sys")] {
        let paths = json_strings(host_config.peek(field));
        let is_kernel_path =
            |path: &String| path.starts_with("/proc/") || path.starts_with("/sys/");
        if paths.iter().any(|path| path == marker_path) && paths.iter().all(is_kernel_path) {
            host_config.skip(&[field]);
        }
    }
    options
}

fn device_requests(host_config: &mut JsonFields) -> YamlMapBuilder {
    let devices = host_config.map_items("DeviceRequests", |request| {
        let mut device = yaml_map();
        device
            .string("driver", request.take_string("Driver"))
            .strings("device_ids", request.take_strings("DeviceIDs"));
        match request.take_nonzero("Count") {
            Some(-1) => device.string("count", "all"),
            count => device.number("count", count),
        };
        // Compose cannot express alternative capability sets. Several sets are left in `request`, so that they are
        // later reported as not converted.
        if let [capability_set] = json_array(request.peek("Capabilities")) {
            device.strings("capabilities", json_strings(capability_set));
            request.skip(&["Capabilities"]);
        }
        Some(device.build())
    });
    let mut deploy = yaml_map();
    deploy.nested(
        "resources",
        yaml_map().nested("reservations", yaml_map().list("devices", devices)),
    );
    deploy
}

pub fn convert_ports(
    writer: &mut DraftWriter<'_>,
    member: &ApplicationMember,
    exposed: &Value,
    host_config: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    let bindings = host_config.take("PortBindings");
    let mut mappings: Vec<(&str, &str, &str)> = Vec::new();
    for port in json_keys(&bindings) {
        mappings.extend(
            json_array(&bindings[port]).iter().map(|binding| {
                (json_str(&binding["HostIp"]), json_str(&binding["HostPort"]), port)
            }),
        );
    }
    if host_config.take_bool("PublishAllPorts") {
        mappings.extend(
            json_keys(exposed)
                .filter(|port| json_array(&bindings[*port]).is_empty())
                .map(|port| ("", "", port)),
        );
    }
    let mut ports = Vec::new();
    for (address, published, port) in mappings {
        let target = port.trim_end_matches("/tcp");
        let published = if published == "0" { "" } else { published };
        ports.push(match address {
            "" | "0.0.0.0" | "::" if published.is_empty() => target.to_owned(),
            "" | "0.0.0.0" | "::" => format!("{published}:{target}"),
            _ if address.contains(':') => format!("[{address}]:{published}:{target}"),
            _ => format!("{address}:{published}:{target}"),
        });
        let assigned_port = json_str(&member.json["NetworkSettings"]["Ports"][port][0]["HostPort"]);
        if published.is_empty() && !assigned_port.is_empty() {
            let text = format!(
                "Docker chose port {assigned_port} for {port}; the cluster chooses another"
            );
            writer.report(Severity::Difference, &["ports"], text);
        }
    }
    service.unique_strings("ports", ports);
}

/// Converts container links. Entries of `network_links` have the form `NAME:ALIAS`, while links on the default bridge
/// have the form `/NAME:/CONTAINER/ALIAS`.
pub fn convert_links(
    writer: &DraftWriter<'_>,
    network_links: Vec<String>,
    host_config: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    let (mut internal, mut external) = (Vec::new(), Vec::new());
    for link in network_links.into_iter().chain(host_config.take_strings("Links")) {
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        let (name, alias) =
            (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or_default());
        match writer.application.members.iter().find(|member| member.name == name) {
            Some(member) if member.key == writer.service_key => {}
            Some(member) => internal.push(format!("{}:{alias}", member.key)),
            None => external.push(format!("{name}:{alias}")),
        }
    }
    internal.sort();
    external.sort();
    service.unique_strings("links", internal).unique_strings("external_links", external);
}
