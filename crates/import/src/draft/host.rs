//! A container's `HostConfig`.

use serde_json::Value;

use super::{Writer, process};
use crate::fields::{Fields, items, keys, text, texts};
use crate::tree::{Block, block};
use crate::{Member, Weight};

/// Fields that a key takes as they are, by their types.
const FLAGS: [(&str, &str); 4] = [
    ("Init", "init"),
    ("OomKillDisable", "oom_kill_disable"),
    ("Privileged", "privileged"),
    ("ReadonlyRootfs", "read_only"),
];
const NUMBERS: [(&str, &str); 9] = [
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
const TEXTS: [(&str, &str); 6] = [
    ("CgroupParent", "cgroup_parent"),
    ("CpusetCpus", "cpuset"),
    ("IpcMode", "ipc"),
    ("PidMode", "pid"),
    ("Runtime", "runtime"),
    ("UsernsMode", "userns_mode"),
];
const LISTS: [(&str, &str); 8] = [
    ("CapAdd", "cap_add"),
    ("CapDrop", "cap_drop"),
    ("DeviceCgroupRules", "device_cgroup_rules"),
    ("Dns", "dns"),
    ("DnsOptions", "dns_opt"),
    ("DnsSearch", "dns_search"),
    ("ExtraHosts", "extra_hosts"),
    ("GroupAdd", "group_add"),
];
const SHM_SIZE_DEFAULT: i64 = 64 << 20;

pub fn write(writer: &mut Writer<'_>, host: &mut Fields, service: &mut Block) {
    skip_defaults(&writer.docker.info, host);
    let options = security_options(host);
    service.set("security_opt", options);
    for (field, key) in FLAGS {
        service.flag(key, host.flag(field));
    }
    for (field, key) in NUMBERS {
        service.number(key, host.amount(field));
    }
    for (field, key) in TEXTS {
        service.text(key, host.text(field));
    }
    for (field, key) in LISTS {
        service.set(key, host.texts(field));
    }
    let restart =
        match (host.text("RestartPolicy.Name"), host.amount("RestartPolicy.MaximumRetryCount")) {
            (name, Some(count)) if name == "on-failure" => format!("{name}:{count}"),
            (name, _) => name,
        };
    let devices = host.each("Devices", |device| {
        device.skip_default("CgroupPermissions", "rwm");
        let parts =
            ["PathOnHost", "PathInContainer", "CgroupPermissions"].map(|field| device.text(field));
        Some(parts.join(":").trim_end_matches(':').to_owned())
    });
    service
        .text("restart", restart)
        .cores("cpus", host.amount("NanoCpus"))
        .bytes("mem_limit", host.amount("Memory"))
        .bytes("mem_reservation", host.amount("MemoryReservation"))
        .number("memswap_limit", host.amount("MemorySwap"))
        .number("mem_swappiness", host.number("MemorySwappiness"))
        .bytes("shm_size", host.amount("ShmSize"))
        .set("devices", devices)
        .pairs("sysctls", host.pairs("Sysctls"))
        .pairs("storage_opt", host.pairs("StorageOpt"))
        .block("ulimits", &mut process::ulimits(host))
        .block(
            "logging",
            &mut process::logging(&host.text("LogConfig.Type"), host.pairs("LogConfig.Config")),
        )
        .block("deploy", &mut device_requests(host));
}

/// What the daemon fills in where the user says nothing.
fn skip_defaults(info: &Value, host: &mut Fields) {
    host.skip(&["ConsoleSize", "ContainerIDFile"]);
    // Programs that asked for more than the default of cgroup v2 are told.
    host.skip_default("CgroupnsMode", "private");
    if info["CgroupVersion"] != "2" {
        host.skip_default("CgroupnsMode", "host");
    }
    host.skip_default("IpcMode", "private");
    host.skip_default("IpcMode", "shareable");
    host.skip_default("Isolation", "default");
    host.skip_default("MemorySwappiness", -1);
    host.skip_default("RestartPolicy.Name", "no");
    host.skip_default("Runtime", "runc");
    host.skip_default("Runtime", "io.containerd.runc.v2");
    host.skip_default("ShmSize", SHM_SIZE_DEFAULT);
    let memory = host.peek("Memory").as_i64().unwrap_or(0);
    host.skip_default("MemorySwap", memory.saturating_mul(2));
    if memory == 0 || info["SwapLimit"] == false {
        host.skip_default("MemorySwap", -1);
    }
}

fn security_options(host: &mut Fields) -> Vec<String> {
    let mut options = host.texts("SecurityOpt");
    let is_empty = |field| host.peek(field).as_array().is_some_and(Vec::is_empty);
    if is_empty("MaskedPaths") && is_empty("ReadonlyPaths") {
        options.push("systempaths=unconfined".to_owned());
    }
    // Docker's own lists grow from release to release.
    for (field, always) in [("MaskedPaths", "/proc/kcore"), ("ReadonlyPaths", "/proc/sys")] {
        let paths = texts(host.peek(field));
        let is_of_kernel = |path: &String| path.starts_with("/proc/") || path.starts_with("/sys/");
        if paths.iter().any(|path| path == always) && paths.iter().all(is_of_kernel) {
            host.skip(&[field]);
        }
    }
    options
}

fn device_requests(host: &mut Fields) -> Block {
    let devices = host.each("DeviceRequests", |request| {
        let mut device = block();
        device
            .text("driver", request.text("Driver"))
            .texts("device_ids", request.texts("DeviceIDs"));
        match request.amount("Count") {
            Some(-1) => device.text("count", "all"),
            count => device.number("count", count),
        };
        // Alternatives have no form in a file, and are reported.
        if let [only] = items(request.peek("Capabilities")) {
            device.texts("capabilities", texts(only));
            request.skip(&["Capabilities"]);
        }
        Some(device.done())
    });
    let mut deploy = block();
    deploy.block("resources", block().block("reservations", block().list("devices", devices)));
    deploy
}

pub fn ports(
    writer: &mut Writer<'_>,
    member: &Member,
    exposed: &Value,
    host: &mut Fields,
    service: &mut Block,
) {
    let bindings = host.take("PortBindings");
    let mut wanted: Vec<(&str, &str, &str)> = Vec::new();
    for port in keys(&bindings) {
        wanted.extend(
            items(&bindings[port])
                .iter()
                .map(|it| (text(&it["HostIp"]), text(&it["HostPort"]), port)),
        );
    }
    if host.flag("PublishAllPorts") {
        wanted.extend(
            keys(exposed)
                .filter(|port| items(&bindings[*port]).is_empty())
                .map(|port| ("", "", port)),
        );
    }
    let mut ports = Vec::new();
    for (address, published, port) in wanted {
        let target = port.trim_end_matches("/tcp");
        let published = if published == "0" { "" } else { published };
        ports.push(match address {
            "" | "0.0.0.0" | "::" if published.is_empty() => target.to_owned(),
            "" | "0.0.0.0" | "::" => format!("{published}:{target}"),
            _ if address.contains(':') => format!("[{address}]:{published}:{target}"),
            _ => format!("{address}:{published}:{target}"),
        });
        let chosen = text(&member.json["NetworkSettings"]["Ports"][port][0]["HostPort"]);
        if published.is_empty() && !chosen.is_empty() {
            let text =
                format!("Docker chose port {chosen} for {port}; the cluster chooses another");
            writer.remark(Weight::Difference, &["ports"], text);
        }
    }
    service.set("ports", ports);
}

/// `of_networks` are `NAME:ALIAS`; those of the default bridge are `/NAME:/OWN/ALIAS`.
pub fn links(
    writer: &Writer<'_>,
    of_networks: Vec<String>,
    host: &mut Fields,
    service: &mut Block,
) {
    let (mut own, mut foreign) = (Vec::new(), Vec::new());
    for link in of_networks.into_iter().chain(host.texts("Links")) {
        let (name, alias) = link.split_once(':').unwrap_or((&link, &link));
        let (name, alias) =
            (name.trim_start_matches('/'), alias.rsplit('/').next().unwrap_or_default());
        match writer.application.members.iter().find(|member| member.name == name) {
            Some(member) if member.key == writer.key => {}
            Some(member) => own.push(format!("{}:{alias}", member.key)),
            None => foreign.push(format!("{name}:{alias}")),
        }
    }
    own.sort();
    foreign.sort();
    service.set("links", own).set("external_links", foreign);
}
