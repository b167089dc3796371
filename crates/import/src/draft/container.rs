//! Converts a standalone container, or the replicas of a Compose service. Settings inherited from the image are
//! omitted.

use cluster_compose::{YamlNode, YamlValue as Yaml};
use serde_json::Value;

use super::{DraftWriter, host_config, images, mounts, networks, process, user_labels};
use crate::fields::{JsonFields, json_keys, json_str, json_strings};
use crate::tree::{YamlMapBuilder, map_entries, new_node, yaml_map};
use crate::{ApplicationMember, Severity};

/// Fields that record how the creating client attached its streams, or that apply only to builds or to Windows.
const IGNORED_FIELDS: [&str; 7] =
    ["AttachStdin", "AttachStdout", "AttachStderr", "StdinOnce", "ArgsEscaped", "OnBuild", "Shell"];

/// Converts the containers that share a service key into one Compose service.
pub fn convert_replicas(writer: &mut DraftWriter<'_>, replicas: &[ApplicationMember]) -> YamlNode {
    let running: Vec<&ApplicationMember> =
        replicas.iter().filter(|member| !member.is_stopped()).collect();
    let first = running.first().copied().unwrap_or(&replicas[0]);
    let mut service = convert_container(writer, first);
    let first_node = service.clone().build();
    for other in running.iter().skip(1) {
        let other_node = convert_container(writer, other).build();
        let differing_keys = |a: &YamlNode, b: &YamlNode| -> Vec<String> {
            let is_same = |key, node: &YamlNode| {
                b.map().and_then(|b| b.get(key)).is_some_and(|value| value.has_same_value(node))
            };
            map_entries(Some(a))
                .filter(|(key, node)| !is_same(key, node))
                .map(|(key, _)| key.to_owned())
                .collect()
        };
        let mut keys =
            [differing_keys(&first_node, &other_node), differing_keys(&other_node, &first_node)]
                .concat();
        keys.sort();
        keys.dedup();
        if !keys.is_empty() {
            let (other, first, keys) = (&other.name, &first.name, keys.join(", "));
            writer.report(
                Severity::Difference,
                &[],
                format!("{other} differs from {first} in {keys}; all replicas get the same"),
            );
        }
    }
    let restart_policy = json_str(&first.json["HostConfig"]["RestartPolicy"]["Name"]);
    let has_completed = first.json["State"]["Status"] == "exited"
        && first.json["State"]["ExitCode"] == 0
        && ["", "no", "on-failure"].contains(&restart_policy);
    match running.len() {
        // A fully stopped application is imported only if the user requests it by name, so assume that it should run.
        0 if writer.application.is_stopped() => {}
        0 if has_completed => {
            if !service.contains_key("restart") {
                service.string("restart", "no");
            }
            writer.report(
                Severity::Difference,
                &[],
                "has completed on Docker, and runs once more here",
            );
        }
        0 => {
            service.number("scale", Some(0));
            writer.report_generated_only(Severity::Note, &["scale"], "is stopped on Docker");
        }
        1 => {}
        count => drop(service.number("scale", Some(count))),
    }
    if running.len() <= 1 {
        service.string("container_name", &first.name);
    }
    service.build()
}

fn convert_container(writer: &mut DraftWriter<'_>, member: &ApplicationMember) -> YamlMapBuilder {
    let image = writer.docker.container_image(&member.json);
    if !image.is_null() && image["Id"] != member.json["Image"] {
        let text = "Docker no longer has the image that the container runs; the one that has its name now moves";
        writer.report(Severity::Difference, &["image"], text);
    }
    let mut config = JsonFields::new("Config", &member.json["Config"]);
    let mut host_fields = JsonFields::new("HostConfig", &member.json["HostConfig"]);
    let mut service = yaml_map();
    config.skip(&IGNORED_FIELDS);
    service
        .string("image", images::pin_container_image(writer, &config.take_string("Image"), image));
    convert_process(&mut config, &image["Config"], &mut service);
    process::convert_environment(writer, config.take_strings("Env"), image, true, &mut service);
    let mut labels = user_labels(config.take_pairs("Labels"));
    labels.retain(|(key, value)| image["Config"]["Labels"][key] != **value);
    service.pairs("labels", labels);
    service.nested("depends_on", &mut convert_depends_on(writer, member));

    let network_mode = if config.take_bool("NetworkDisabled") {
        "none"
    } else {
        json_str(host_fields.peek("NetworkMode"))
    }
    .to_owned();
    host_fields.skip(&["NetworkMode"]);
    // Unless the user set a hostname, Docker uses the container's short ID or the hostname of the network namespace's
    // owner.
    let hostname = config.take_string("Hostname");
    let is_user_set = member.id.get(..12) != Some(&hostname)
        && !network_mode.starts_with("container:")
        && !(network_mode == "host" && hostname == writer.docker.hostname());
    service.string("hostname", if is_user_set { &hostname } else { "" });
    service
        .string("domainname", config.take_string("Domainname"))
        .string("mac_address", config.take_string("MacAddress"));
    let links = networks::convert_container_networks(writer, member, &network_mode, &mut service);
    host_config::convert_links(writer, links, &mut host_fields, &mut service);
    let exposed = config.take("ExposedPorts");
    host_config::convert_ports(writer, member, &exposed, &mut host_fields, &mut service);
    let is_extra_port = |port: &&str| {
        image["Config"]["ExposedPorts"][*port].is_null()
            && member.json["HostConfig"]["PortBindings"].get(*port).is_none()
    };
    service.strings("expose", json_keys(&exposed).filter(is_extra_port));

    // The container's top-level `Mounts` list already includes these volumes.
    config.skip(&["Volumes"]);
    mounts::add_mounts(
        mounts::convert_container_mounts(writer, member, &mut host_fields),
        &mut service,
    );
    host_config::convert_host_config(writer, &mut host_fields, &mut service);
    writer.report_unconverted(&["services", &member.key], config);
    writer.report_unconverted(&["services", &member.key], host_fields);
    service
}

fn convert_process(config: &mut JsonFields, image_config: &Value, service: &mut YamlMapBuilder) {
    let (mut entrypoint, command) = (config.take_strings("Entrypoint"), config.take_strings("Cmd"));
    if entrypoint == [""] {
        entrypoint.clear();
    }
    // Setting an entrypoint is the only way to clear the image's command.
    let drops_command = command.is_empty() && !json_strings(&image_config["Cmd"]).is_empty();
    if entrypoint != json_strings(&image_config["Entrypoint"]) || drops_command {
        service
            .put("entrypoint", new_node(Yaml::List(Vec::new())))
            .strings("entrypoint", entrypoint);
    }
    if service.contains_key("entrypoint") || command != json_strings(&image_config["Cmd"]) {
        service.strings("command", command);
    }
    for field in ["WorkingDir", "User", "StopSignal", "Healthcheck"] {
        config.skip_if_equal(field, image_config[field].clone());
    }
    if json_str(&image_config["WorkingDir"]).is_empty() {
        config.skip_if_equal("WorkingDir", "/");
    }
    // Compose cannot express a timeout of -1 (wait forever). That value is left in `config`, so that it is later
    // reported as a setting that was not converted.
    let timeout = config.peek("StopTimeout").as_u64().and_then(|_| config.take_i64("StopTimeout"));
    service
        .string("working_dir", config.take_string("WorkingDir"))
        .string("user", config.take_string("User"))
        .flag("tty", config.take_bool("Tty"))
        .flag("stdin_open", config.take_bool("OpenStdin"))
        .string("stop_signal", config.take_string("StopSignal"))
        .string(
            "stop_grace_period",
            timeout.map(|seconds| format!("{seconds}s")).unwrap_or_default(),
        )
        .nested("healthcheck", &mut config.with_object("Healthcheck", process::healthcheck));
}

/// Builds `depends_on` from the label in which Compose 2 records dependencies as `db:service_healthy:false,…`.
fn convert_depends_on(writer: &DraftWriter<'_>, member: &ApplicationMember) -> YamlMapBuilder {
    let mut depends_on = yaml_map();
    let service_keys = writer.application.service_keys();
    for entry in
        json_str(&member.json["Config"]["Labels"]["com.docker.compose.depends_on"]).split(',')
    {
        let mut parts = entry.split(':');
        if let Some(key) =
            parts.next().filter(|key| service_keys.contains(key) && *key != member.key)
        {
            depends_on.nested(
                key,
                yaml_map().string("condition", parts.next().unwrap_or("service_started")),
            );
        }
    }
    depends_on
}
