//! A Swarm's service: its `ServiceSpec`, except what goes below `deploy`.

use cluster_compose::{Node, Value as Yaml};
use serde_json::Value;

use super::{Writer, deploy, images, mounts, networks, not_carried, own_labels, process, secrets};
use crate::fields::{Fields, items, keys, text};
use crate::tree::{Block, block, node};
use crate::{Member, Weight};

/// Compose has them, and so do we.
const UNKNOWN_TO_STACKS: [&str; 3] = ["group_add", "dns_opt", "oom_score_adj"];

pub fn write(writer: &mut Writer<'_>, member: &Member) -> Node {
    let mut spec = Fields::new("Spec", &member.json["Spec"]);
    let mut service = block();
    // `ForceUpdate` counts restarts.
    spec.skip(&["Name", "TaskTemplate.ForceUpdate"]);
    spec.skip_default("TaskTemplate.Runtime", "container");
    spec.within("TaskTemplate.ContainerSpec", |container| {
        program(writer, container, &mut service);
        rights(container, &mut service);
        names(container, &mut service);
        let mounts = container.each("Mounts", |mount| mounts::write(writer, mount, None));
        mounts::add(mounts, &mut service);
        secrets::write(writer, container, &mut service);
    });
    let driver = spec.text("TaskTemplate.LogDriver.Name");
    let options = spec.pairs("TaskTemplate.LogDriver.Options");
    service.block("logging", &mut process::logging(&driver, options));
    service.list("ports", ports(&mut spec, &member.json));
    networks::of_service(writer, member, &mut spec, &mut service);
    service.block("deploy", &mut deploy::write(writer, member, &mut spec));

    for key in UNKNOWN_TO_STACKS.into_iter().filter(|key| service.has(key)) {
        let text = "is honoured here; `docker stack deploy` may not know this key";
        writer.remark(Weight::Note, &[key], text);
    }
    // Here 0 is a setting, too.
    for field in ["TaskTemplate.Resources.SwapBytes", "TaskTemplate.Resources.MemorySwappiness"] {
        if let Some(number) = spec.number(field) {
            writer.remark(
                Weight::Difference,
                &[],
                not_carried(&format!("Spec.{field}"), &number.into()),
            );
        }
    }
    if matches!(text(&member.json["UpdateStatus"]["State"]), "updating" | "paused") {
        let text = "its last update has not finished, so some tasks run older settings than these";
        writer.remark(Weight::Difference, &[], text);
    }
    writer.remark_on_rest(&["services", &member.key], spec);
    service.done()
}

fn program(writer: &mut Writer<'_>, container: &mut Fields, service: &mut Block) {
    let name = container.text("Image");
    let image = writer.docker.image(&name);
    images::add(writer, &name, image);
    service.text("image", &name);
    match container.texts("Command").as_slice() {
        [only] if only.is_empty() => service.put("entrypoint", node(Yaml::List(Vec::new()))),
        words => service.texts("entrypoint", words),
    };
    service.texts("command", container.texts("Args"));
    process::environment(writer, container.texts("Env"), image, false, service);
    service
        .text("working_dir", container.text("Dir"))
        .text("user", container.text("User"))
        .set("group_add", container.texts("Groups"))
        .pairs("labels", own_labels(container.pairs("Labels")))
        .flag("init", container.flag("Init"))
        .flag("tty", container.flag("TTY"))
        .flag("stdin_open", container.flag("OpenStdin"))
        .text("stop_signal", container.text("StopSignal"))
        .duration("stop_grace_period", container.number("StopGracePeriod"))
        .block("healthcheck", &mut container.within("Healthcheck", process::healthcheck));
    let mounts = items(container.peek("Mounts"));
    let is_mounted = |path: &str| {
        let same = |mount: &Value| {
            text(&mount["Target"]).trim_end_matches('/') == path.trim_end_matches('/')
        };
        mounts.iter().any(same)
    };
    for path in keys(&image["Config"]["Volumes"]).filter(|path| !is_mounted(path)) {
        let text = format!(
            "has a volume without a name at {path}; `--go` moves its data only if the task runs on this machine"
        );
        writer.remark(Weight::Note, &["image"], text);
    }
}

fn rights(container: &mut Fields, service: &mut Block) {
    container.skip_default("Isolation", "default");
    service
        .flag("read_only", container.flag("ReadOnly"))
        .set("cap_add", container.texts("CapabilityAdd"))
        .set("cap_drop", container.texts("CapabilityDrop"))
        .pairs("sysctls", container.pairs("Sysctls"))
        .block("ulimits", &mut process::ulimits(container))
        .number("oom_score_adj", container.amount("OomScoreAdj"))
        .set("security_opt", container.within("Privileges", security_options));
}

fn security_options(privileges: &mut Fields) -> Vec<String> {
    let mut options = Vec::new();
    if privileges.flag("NoNewPrivileges") {
        options.push("no-new-privileges".to_owned());
    }
    for (field, off, key) in
        [("Seccomp.Mode", "unconfined", "seccomp"), ("AppArmor.Mode", "disabled", "apparmor")]
    {
        privileges.skip_default(field, "default");
        if privileges.peek(field) == off {
            privileges.skip(&[field]);
            options.push(format!("{key}=unconfined"));
        }
    }
    // There are no SELinux labels here, so the other fields of the context are reported.
    if privileges.flag("SELinuxContext.Disable") {
        options.push("label=disable".to_owned());
    }
    options
}

fn names(container: &mut Fields, service: &mut Block) {
    // Each is a line of /etc/hosts.
    let lines = container.texts("Hosts");
    let hosts = lines.iter().flat_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next().unwrap_or_default();
        words.map(move |name| format!("{name}:{address}"))
    });
    service
        .text("hostname", container.text("Hostname"))
        .set("extra_hosts", hosts.collect())
        .set("dns", container.texts("DNSConfig.Nameservers"))
        .set("dns_search", container.texts("DNSConfig.Search"))
        .set("dns_opt", container.texts("DNSConfig.Options"));
}

fn ports(spec: &mut Fields, service: &Value) -> Vec<Node> {
    let wanted = items(spec.peek("EndpointSpec.Ports")).to_vec();
    // Clients know the ports that the Swarm chose, so they stay.
    let mut chosen: Vec<&Value> = items(&service["Endpoint"]["Ports"]).iter().collect();
    chosen.retain(|port| !wanted.contains(port));
    spec.each("EndpointSpec.Ports", |port| {
        let (target, protocol) = (port.number("TargetPort"), port.text("Protocol"));
        let published = port.amount("PublishedPort").or_else(|| {
            let is_it =
                |it: &&Value| it["TargetPort"].as_i64() == target && it["Protocol"] == *protocol;
            chosen.remove(chosen.iter().position(is_it)?)["PublishedPort"].as_i64()
        });
        port.skip_default("PublishMode", "ingress");
        let mut written = block();
        written.number("target", target).number("published", published);
        written.text("protocol", if protocol == "tcp" { "" } else { &protocol });
        Some(written.text("mode", port.text("PublishMode")).done())
    })
}
