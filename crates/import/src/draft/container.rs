//! The containers of one service of Compose, or a single one: their `Config`, without what the image says itself.

use cluster_compose::{Node, Value as Yaml};
use serde_json::Value;

use super::{Writer, host, images, mounts, networks, own_labels, process};
use crate::fields::{Fields, keys, text, texts};
use crate::tree::{Block, block, entries, node};
use crate::{Member, Weight};

/// What the client that created it did with its streams, and what only builds and Windows read.
const NO_SETTINGS: [&str; 7] =
    ["AttachStdin", "AttachStdout", "AttachStderr", "StdinOnce", "ArgsEscaped", "OnBuild", "Shell"];

pub fn write(writer: &mut Writer<'_>, replicas: &[Member]) -> Node {
    let running: Vec<&Member> = replicas.iter().filter(|member| !member.is_stopped()).collect();
    let first = running.first().copied().unwrap_or(&replicas[0]);
    let mut service = one(writer, first);
    let written = service.clone().done();
    for other in running.iter().skip(1) {
        let theirs = one(writer, other).done();
        let differs = |a: &Node, b: &Node| -> Vec<String> {
            let is_same = |key, node: &Node| {
                b.map().and_then(|b| b.get(key)).is_some_and(|it| it.says_as(node))
            };
            entries(Some(a))
                .filter(|(key, node)| !is_same(key, node))
                .map(|(key, _)| key.to_owned())
                .collect()
        };
        let mut keys = [differs(&written, &theirs), differs(&theirs, &written)].concat();
        keys.sort();
        keys.dedup();
        if !keys.is_empty() {
            let (other, first, keys) = (&other.name, &first.name, keys.join(", "));
            writer.remark(
                Weight::Difference,
                &[],
                format!("{other} differs from {first} in {keys}; all replicas get the same"),
            );
        }
    }
    let policy = text(&first.json["HostConfig"]["RestartPolicy"]["Name"]);
    let has_completed = first.json["State"]["Status"] == "exited"
        && first.json["State"]["ExitCode"] == 0
        && ["", "no", "on-failure"].contains(&policy);
    match running.len() {
        // Whoever names a stopped application wants it to run.
        0 if writer.application.is_stopped() => {}
        0 if has_completed => {
            if !service.has("restart") {
                service.text("restart", "no");
            }
            writer.remark(
                Weight::Difference,
                &[],
                "has completed on Docker, and runs once more here",
            );
        }
        0 => {
            service.number("scale", Some(0));
            writer.remark_on_tree(Weight::Note, &["scale"], "is stopped on Docker");
        }
        1 => {}
        count => drop(service.number("scale", Some(count))),
    }
    if running.len() <= 1 {
        service.text("container_name", &first.name);
    }
    service.done()
}

fn one(writer: &mut Writer<'_>, member: &Member) -> Block {
    let image = writer.docker.image_of(&member.json);
    if !image.is_null() && image["Id"] != member.json["Image"] {
        let text = "Docker no longer has the image that the container runs; the one that has its name now moves";
        writer.remark(Weight::Difference, &["image"], text);
    }
    let mut config = Fields::new("Config", &member.json["Config"]);
    let mut host = Fields::new("HostConfig", &member.json["HostConfig"]);
    let mut service = block();
    config.skip(&NO_SETTINGS);
    service.text("image", images::of_container(writer, &config.text("Image"), image));
    program(&mut config, &image["Config"], &mut service);
    process::environment(writer, config.texts("Env"), image, true, &mut service);
    let mut labels = own_labels(config.pairs("Labels"));
    labels.retain(|(key, value)| image["Config"]["Labels"][key] != **value);
    service.pairs("labels", labels);
    service.block("depends_on", &mut dependencies(writer, member));

    let mode = if config.flag("NetworkDisabled") { "none" } else { text(host.peek("NetworkMode")) }
        .to_owned();
    host.skip(&["NetworkMode"]);
    // Unless the user gave one, it is the container's id, or the name of whoever owns the network.
    let hostname = config.text("Hostname");
    let is_given = member.id.get(..12) != Some(&hostname)
        && !mode.starts_with("container:")
        && !(mode == "host" && hostname == writer.docker.hostname());
    service.text("hostname", if is_given { &hostname } else { "" });
    service
        .text("domainname", config.text("Domainname"))
        .text("mac_address", config.text("MacAddress"));
    let links = networks::of_container(writer, member, &mode, &mut service);
    host::links(writer, links, &mut host, &mut service);
    let exposed = config.take("ExposedPorts");
    host::ports(writer, member, &exposed, &mut host, &mut service);
    let is_own = |port: &&str| {
        image["Config"]["ExposedPorts"][*port].is_null()
            && member.json["HostConfig"]["PortBindings"].get(*port).is_none()
    };
    service.texts("expose", keys(&exposed).filter(is_own));

    // `Mounts` at the top has these.
    config.skip(&["Volumes"]);
    mounts::add(mounts::of_container(writer, member, &mut host), &mut service);
    host::write(writer, &mut host, &mut service);
    writer.remark_on_rest(&["services", &member.key], config);
    writer.remark_on_rest(&["services", &member.key], host);
    service
}

fn program(config: &mut Fields, image: &Value, service: &mut Block) {
    let (mut entrypoint, command) = (config.texts("Entrypoint"), config.texts("Cmd"));
    if entrypoint == [""] {
        entrypoint.clear();
    }
    // Giving an entrypoint is the only way to get rid of the image's command.
    let drops_command = command.is_empty() && !texts(&image["Cmd"]).is_empty();
    if entrypoint != texts(&image["Entrypoint"]) || drops_command {
        service.put("entrypoint", node(Yaml::List(Vec::new()))).texts("entrypoint", entrypoint);
    }
    if service.has("entrypoint") || command != texts(&image["Cmd"]) {
        service.texts("command", command);
    }
    for field in ["WorkingDir", "User", "StopSignal", "Healthcheck"] {
        config.skip_default(field, image[field].clone());
    }
    if text(&image["WorkingDir"]).is_empty() {
        config.skip_default("WorkingDir", "/");
    }
    // -1, for ever, has no form in a file, and is reported.
    let timeout = config.peek("StopTimeout").as_u64().and_then(|_| config.number("StopTimeout"));
    service
        .text("working_dir", config.text("WorkingDir"))
        .text("user", config.text("User"))
        .flag("tty", config.flag("Tty"))
        .flag("stdin_open", config.flag("OpenStdin"))
        .text("stop_signal", config.text("StopSignal"))
        .text("stop_grace_period", timeout.map(|seconds| format!("{seconds}s")).unwrap_or_default())
        .block("healthcheck", &mut config.within("Healthcheck", process::healthcheck));
}

/// Compose 2 notes them in a label, as `db:service_healthy:false,…`.
fn dependencies(writer: &Writer<'_>, member: &Member) -> Block {
    let mut all = block();
    let keys = writer.application.keys();
    for one in text(&member.json["Config"]["Labels"]["com.docker.compose.depends_on"]).split(',') {
        let mut parts = one.split(':');
        if let Some(key) = parts.next().filter(|key| keys.contains(key) && *key != member.key) {
            all.block(key, block().text("condition", parts.next().unwrap_or("service_started")));
        }
    }
    all
}
