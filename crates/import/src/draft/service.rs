//! Converts the `ServiceSpec` of a Swarm service, except for the `deploy` section.

use cluster_compose::{YamlNode, YamlValue as Yaml};
use serde_json::Value;

use super::{
    DraftWriter, deploy, images, mounts, networks, not_imported_message, process, secrets,
    user_labels,
};
use crate::fields::{JsonFields, json_array, json_keys, json_str};
use crate::tree::{YamlMapBuilder, new_node, yaml_map};
use crate::{ApplicationMember, Severity};

/// Keys that Compose and the cluster support, but that `docker stack deploy` may reject.
const COMPOSE_ONLY_KEYS: [&str; 3] = ["group_add", "dns_opt", "oom_score_adj"];

pub fn convert_service(writer: &mut DraftWriter<'_>, member: &ApplicationMember) -> YamlNode {
    let mut spec = JsonFields::new("Spec", &member.json["Spec"]);
    let mut service = yaml_map();
    // `ForceUpdate` is only a counter of forced restarts.
    spec.skip(&["Name", "TaskTemplate.ForceUpdate"]);
    spec.skip_if_equal("TaskTemplate.Runtime", "container");
    spec.with_object("TaskTemplate.ContainerSpec", |container| {
        convert_process(writer, container, &mut service);
        convert_security(container, &mut service);
        convert_name_resolution(container, &mut service);
        let mounts =
            container.map_items("Mounts", |mount| mounts::convert_mount(writer, mount, None));
        mounts::add_mounts(mounts, &mut service);
        secrets::convert_references(writer, container, &mut service);
    });
    let driver = spec.take_string("TaskTemplate.LogDriver.Name");
    let options = spec.take_pairs("TaskTemplate.LogDriver.Options");
    service.nested("logging", &mut process::logging(&driver, options));
    service.list("ports", convert_ports(&mut spec, &member.json));
    networks::convert_service_networks(writer, member, &mut spec, &mut service);
    service.nested("deploy", &mut deploy::convert_deploy(writer, member, &mut spec));

    for key in COMPOSE_ONLY_KEYS.into_iter().filter(|key| service.contains_key(key)) {
        let text = "is honoured here; `docker stack deploy` may not know this key";
        writer.report(Severity::Note, &[key], text);
    }
    // For these fields 0 is a real setting, which the generic check for unconsumed fields would treat as unset.
    for field in ["TaskTemplate.Resources.SwapBytes", "TaskTemplate.Resources.MemorySwappiness"] {
        if let Some(number) = spec.take_i64(field) {
            writer.report(
                Severity::Difference,
                &[],
                not_imported_message(&format!("Spec.{field}"), &number.into()),
            );
        }
    }
    if matches!(json_str(&member.json["UpdateStatus"]["State"]), "updating" | "paused") {
        let text = "its last update has not finished, so some tasks run older settings than these";
        writer.report(Severity::Difference, &[], text);
    }
    writer.report_unconverted(&["services", &member.key], spec);
    service.build()
}

fn convert_process(
    writer: &mut DraftWriter<'_>,
    container: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    let name = container.take_string("Image");
    let image = writer.docker.image(&name);
    images::add_image(writer, &name, image);
    service.string("image", &name);
    match container.take_strings("Command").as_slice() {
        [word] if word.is_empty() => service.put("entrypoint", new_node(Yaml::List(Vec::new()))),
        words => service.strings("entrypoint", words),
    };
    service.strings("command", container.take_strings("Args"));
    process::convert_environment(writer, container.take_strings("Env"), image, false, service);
    service
        .string("working_dir", container.take_string("Dir"))
        .string("user", container.take_string("User"))
        .unique_strings("group_add", container.take_strings("Groups"))
        .pairs("labels", user_labels(container.take_pairs("Labels")))
        .flag("init", container.take_bool("Init"))
        .flag("tty", container.take_bool("TTY"))
        .flag("stdin_open", container.take_bool("OpenStdin"))
        .string("stop_signal", container.take_string("StopSignal"))
        .duration("stop_grace_period", container.take_i64("StopGracePeriod"))
        .nested("healthcheck", &mut container.with_object("Healthcheck", process::healthcheck));
    let mounts = json_array(container.peek("Mounts"));
    let is_mounted = |path: &str| {
        let has_target = |mount: &Value| {
            json_str(&mount["Target"]).trim_end_matches('/') == path.trim_end_matches('/')
        };
        mounts.iter().any(has_target)
    };
    for path in json_keys(&image["Config"]["Volumes"]).filter(|path| !is_mounted(path)) {
        let text = format!(
            "has a volume without a name at {path}; `--go` moves its data only if the task runs on this machine"
        );
        writer.report(Severity::Note, &["image"], text);
    }
}

fn convert_security(container: &mut JsonFields, service: &mut YamlMapBuilder) {
    container.skip_if_equal("Isolation", "default");
    service
        .flag("read_only", container.take_bool("ReadOnly"))
        .unique_strings("cap_add", container.take_strings("CapabilityAdd"))
        .unique_strings("cap_drop", container.take_strings("CapabilityDrop"))
        .pairs("sysctls", container.take_pairs("Sysctls"))
        .nested("ulimits", &mut process::ulimits(container))
        .number("oom_score_adj", container.take_nonzero("OomScoreAdj"))
        .unique_strings("security_opt", container.with_object("Privileges", security_options));
}

fn security_options(privileges: &mut JsonFields) -> Vec<String> {
    let mut options = Vec::new();
    if privileges.take_bool("NoNewPrivileges") {
        options.push("no-new-privileges".to_owned());
    }
    for (field, disabled_value, key) in
        [("Seccomp.Mode", "unconfined", "seccomp"), ("AppArmor.Mode", "disabled", "apparmor")]
    {
        privileges.skip_if_equal(field, "default");
        if privileges.peek(field) == disabled_value {
            privileges.skip(&[field]);
            options.push(format!("{key}=unconfined"));
        }
    }
    // The cluster does not use SELinux labels, so the other fields of `SELinuxContext` stay unconsumed and are
    // reported.
    if privileges.take_bool("SELinuxContext.Disable") {
        options.push("label=disable".to_owned());
    }
    options
}

fn convert_name_resolution(container: &mut JsonFields, service: &mut YamlMapBuilder) {
    // Each entry has the format of a line in /etc/hosts.
    let lines = container.take_strings("Hosts");
    let hosts = lines.iter().flat_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next().unwrap_or_default();
        words.map(move |name| format!("{name}:{address}"))
    });
    service
        .string("hostname", container.take_string("Hostname"))
        .unique_strings("extra_hosts", hosts.collect())
        .unique_strings("dns", container.take_strings("DNSConfig.Nameservers"))
        .unique_strings("dns_search", container.take_strings("DNSConfig.Search"))
        .unique_strings("dns_opt", container.take_strings("DNSConfig.Options"));
}

fn convert_ports(spec: &mut JsonFields, service: &Value) -> Vec<YamlNode> {
    let requested = json_array(spec.peek("EndpointSpec.Ports")).to_vec();
    // Keep the ports that the Swarm assigned automatically, because clients already use them.
    let mut assigned: Vec<&Value> = json_array(&service["Endpoint"]["Ports"]).iter().collect();
    assigned.retain(|port| !requested.contains(port));
    spec.map_items("EndpointSpec.Ports", |port| {
        let (target, protocol) = (port.take_i64("TargetPort"), port.take_string("Protocol"));
        let published = port.take_nonzero("PublishedPort").or_else(|| {
            let is_match = |candidate: &&Value| {
                candidate["TargetPort"].as_i64() == target && candidate["Protocol"] == *protocol
            };
            assigned.remove(assigned.iter().position(is_match)?)["PublishedPort"].as_i64()
        });
        port.skip_if_equal("PublishMode", "ingress");
        let mut entry = yaml_map();
        entry.number("target", target).number("published", published);
        entry.string("protocol", if protocol == "tcp" { "" } else { &protocol });
        Some(entry.string("mode", port.take_string("PublishMode")).build())
    })
}
