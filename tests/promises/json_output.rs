//! Lists the fields and types of `--output json`, and the enum-like strings that `clusterctl` prints as values.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, Output};
use std::sync::Arc;

use cluster_tests::released;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands;
use crate::fake_manager::{FakeManager, ProtoDescriptors, TEXT};
use crate::fixtures::{LAB, ReleaseFixtures};
use crate::lists::{BuildArtifacts, LineSet};

/// The origin of the string values in a command's output.
#[derive(Clone, Copy, PartialEq)]
enum ValueOrigin {
    /// The values are keywords of `clusterctl`, and must stay stable.
    Keywords,
    /// The values come from the host, from a file, or from two objects that are compared.
    External,
}

/// Each command that supports `--output json`, with arguments for a test invocation.
const COMMANDS: &[(&str, &str, ValueOrigin)] = &[
    ("alert ls", "", ValueOrigin::Keywords),
    ("cluster ca info", "", ValueOrigin::Keywords),
    ("cluster info", "", ValueOrigin::Keywords),
    ("cluster snapshot inspect", "SNAPSHOT", ValueOrigin::External),
    ("cluster token", "--role worker", ValueOrigin::Keywords),
    ("config inspect", "text", ValueOrigin::Keywords),
    ("config ls", "", ValueOrigin::Keywords),
    ("context ls", "", ValueOrigin::External),
    ("context show", "", ValueOrigin::External),
    ("context users", "", ValueOrigin::Keywords),
    ("doctor", "", ValueOrigin::External),
    ("events", "", ValueOrigin::Keywords),
    ("explain", "text", ValueOrigin::Keywords),
    ("image ls", "", ValueOrigin::Keywords),
    ("import docker", "--host DOCKER --dir FOLDER", ValueOrigin::External),
    ("lab ls", "", ValueOrigin::External),
    ("lab status", "--name LAB", ValueOrigin::External),
    ("log-target ls", "", ValueOrigin::Keywords),
    ("manager ls", "", ValueOrigin::Keywords),
    ("network inspect", "text", ValueOrigin::Keywords),
    ("network ls", "", ValueOrigin::Keywords),
    ("node drain", "text --dry-run", ValueOrigin::Keywords),
    ("node inspect", "text", ValueOrigin::Keywords),
    ("node ls", "", ValueOrigin::Keywords),
    ("node ps", "text", ValueOrigin::Keywords),
    ("node top", "", ValueOrigin::Keywords),
    ("proposal ls", "--all", ValueOrigin::Keywords),
    ("proposal show", "1", ValueOrigin::Keywords),
    ("registry ls", "", ValueOrigin::Keywords),
    ("route ls", "", ValueOrigin::Keywords),
    ("secret inspect", "text", ValueOrigin::Keywords),
    ("secret ls", "", ValueOrigin::Keywords),
    ("service create", "--dry-run --name text web:1", ValueOrigin::Keywords),
    ("service diff", "text --from 1 --to 2", ValueOrigin::External),
    ("service history", "text", ValueOrigin::Keywords),
    ("service inspect", "text", ValueOrigin::Keywords),
    ("service ls", "", ValueOrigin::Keywords),
    ("service ps", "text", ValueOrigin::Keywords),
    ("service rollback", "--with-data --yes --detach text", ValueOrigin::Keywords),
    ("stack deploy", "--dry-run -c COMPOSE text", ValueOrigin::Keywords),
    ("stack diff", "-c COMPOSE text", ValueOrigin::External),
    ("stack inspect", "text", ValueOrigin::Keywords),
    ("stack ls", "", ValueOrigin::Keywords),
    ("stack ps", "text", ValueOrigin::Keywords),
    ("stack services", "text", ValueOrigin::Keywords),
    ("top", "", ValueOrigin::Keywords),
    ("top", "text", ValueOrigin::Keywords),
    ("user ls", "", ValueOrigin::Keywords),
    ("volume backup", "--detach text", ValueOrigin::Keywords),
    ("volume backups", "text", ValueOrigin::Keywords),
    ("volume finish", "--detach text", ValueOrigin::Keywords),
    ("volume inspect", "text", ValueOrigin::Keywords),
    ("volume ls", "", ValueOrigin::Keywords),
    ("volume restore", "--yes --detach text", ValueOrigin::Keywords),
    ("volume takeover", "--yes --detach text/text", ValueOrigin::Keywords),
    ("volume verify", "--detach text", ValueOrigin::Keywords),
];

/// Commands that print the same JSON as `snapshot inspect` or `service create`.
const SAME_OUTPUT: [&str; 4] =
    ["cluster snapshot save", "config update", "secret update", "service update"];

pub fn lines(build: &BuildArtifacts) -> LineSet {
    let command_lines = commands::lines(build);
    let json_command = |line: &str| {
        let line = line.strip_prefix("clusterctl ")?.strip_suffix(" --output=json")?;
        Some(line.to_owned())
    };
    let json_commands: Vec<String> =
        command_lines.iter().filter_map(|line| json_command(line)).collect();
    for name in json_commands.iter().filter(|name| !SAME_OUTPUT.contains(&name.as_str())) {
        let covered = COMMANDS.iter().any(|(command, ..)| command == name);
        assert!(covered, "clusterctl {name} prints JSON: add a call of it to COMMANDS");
    }
    let env = start_environment();
    let mut lines = LineSet::new();
    for &(command, arguments, origin) in COMMANDS {
        // Earlier releases have fewer commands.
        if json_commands.iter().any(|name| name == command) {
            add_command_lines(build, &env, (command, arguments), origin, &mut lines);
        }
    }
    lines
}

/// Adds the lines for a command's output against each fake manager. At least one manager must make it print JSON.
fn add_command_lines(
    build: &BuildArtifacts,
    env: &FakeEnvironment,
    (command, arguments): (&str, &str),
    origin: ValueOrigin,
    lines: &mut LineSet,
) {
    let compose = env.dir.path().join("compose.yaml");
    std::fs::write(&compose, "services: {text: {image: 'web:1', networks: {}}}\n")
        .expect("the file is written");
    let arguments = arguments
        .replace("SNAPSHOT", &env.dir.path().join("cluster.snapshot").display().to_string())
        .replace("LAB", LAB)
        .replace("DOCKER", &format!("unix://{}", env.dir.path().join(DOCKER_SOCKET).display()))
        .replace("FOLDER", &env.dir.path().join("import").display().to_string())
        .replace("COMPOSE", &compose.display().to_string());
    let invocation = format!("{command} --output json {arguments}");
    let mut failed = Vec::new();
    for context in env.managers.keys() {
        let output = run_clusterctl(build, &env.dir, context, &invocation);
        // `events` prints one object per line.
        let documents = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        match documents.collect::<Result<Vec<Value>, _>>() {
            Ok(all) if all.len() == 1 || (command == "events" && !all.is_empty()) => {
                all.iter().for_each(|document| add_field_lines(command, document, origin, lines));
            }
            _ => failed.push(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }
    assert!(
        failed.len() < env.managers.len(),
        "clusterctl {invocation} printed no JSON: {failed:?}"
    );
}

/// A user's home directory with a lab, and with a context for each fake manager.
struct FakeEnvironment {
    dir: TempDir,
    managers: BTreeMap<String, FakeManager>,
}

fn start_environment() -> FakeEnvironment {
    let dir = tempfile::tempdir().expect("a directory");
    let release = ReleaseFixtures::named("0.1.0");
    released::unpack(&release.file("lab.tar.gz"), dir.path());
    // Commands are split at spaces, which the checkout's path may contain.
    std::fs::copy(release.snapshot_path(), dir.path().join("cluster.snapshot")).expect("a copy");
    let definitions = Arc::new(ProtoDescriptors::current());
    let mut managers = BTreeMap::new();
    for variant in 0..=definitions.variant_count() {
        let file = dir.path().join(format!("context-{variant}"));
        let all = definitions.clone();
        let handler = move |rpc: &str| {
            Ok(if variant == all.variant_count() {
                all.minimal_response(rpc)
            } else {
                all.full_response(rpc, variant)
            })
        };
        let manager = FakeManager::start(&file, Arc::new(handler));
        managers.insert(file.display().to_string(), manager);
    }
    serve_docker(UnixListener::bind(dir.path().join(DOCKER_SOCKET)).expect("a socket"));
    FakeEnvironment { dir, managers }
}

const DOCKER_SOCKET: &str = "docker.sock";

/// Serves a mock Docker API with a stopped container, and a running container with a setting that Compose files cannot
/// express.
fn serve_docker(listener: UnixListener) {
    let container = |name: &str, is_running: bool| {
        let host = json!({"UTSMode": "host"});
        json!({"Name": name, "State": {"Running": is_running}, "Config": {"Image": "web:1"}, "HostConfig": host})
    };
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let body = match head.first().and_then(|line| line.split(' ').nth(1)) {
                Some("/containers/json?all=1") => json!([{"Id": "a"}, {"Id": "b"}]),
                Some("/containers/a/json") => container("/a", true),
                Some("/containers/b/json") => container("/b", false),
                _ => json!({}),
            };
            write!(socket, "HTTP/1.0 200 OK\r\n\r\n{body}").expect("a response");
        }
    });
}

fn run_clusterctl(build: &BuildArtifacts, env: &TempDir, context: &str, args: &str) -> Output {
    let clusterctl = |args: &[&str]| {
        let mut command = Command::new(build.bin_dir.join("clusterctl"));
        command.args(args).env_clear().env("HOME", env.path()).env("CLUSTER_LAB_DIR", env.path());
        command.output().expect("clusterctl runs")
    };
    let args: Vec<&str> = args.split_whitespace().collect();
    if args[0] == "context" {
        // The import may fail because the context already exists, which is fine.
        clusterctl(&["context", "import", context]);
        return clusterctl(&args);
    }
    clusterctl(&[&["--context-file", context, "--timeout", "5s"], &args[..]].concat())
}

/// Adds a line for each field, with its type.
fn add_field_lines(path: &str, value: &Value, origin: ValueOrigin, lines: &mut LineSet) {
    let kind = match value {
        Value::Object(fields) => {
            fields.iter().for_each(|(name, value)| {
                add_field_lines(&format!("{path} .{name}"), value, origin, lines)
            });
            "object"
        }
        Value::Array(all) => {
            all.iter()
                .for_each(|value| add_field_lines(&format!("{path} []"), value, origin, lines));
            "list"
        }
        Value::String(text) if origin == ValueOrigin::Keywords && is_keyword(text) => {
            lines.insert(format!("{path} = {text:?}"));
            "text"
        }
        Value::String(_) => "text",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    lines.insert(format!("{path}: {kind}"));
}

/// Returns whether `text` is a keyword of `clusterctl`. Every string from a fake manager is [`TEXT`].
fn is_keyword(text: &str) -> bool {
    !text.contains(TEXT)
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.contains(['/', ' ', ':'])
}

#[test]
fn fields_types_and_keywords_become_lines() {
    let mut lines = LineSet::new();
    let document = serde_json::json!({ "id": "text", "order": "stop-first", "ports": [{ "target": 1 }], "run": null });
    add_field_lines("x", &document, ValueOrigin::Keywords, &mut lines);
    let all: Vec<_> = lines.iter().map(String::as_str).collect();
    let fields = [
        "x .id: text",
        "x .order = \"stop-first\"",
        "x .order: text",
        "x .ports [] .target: number",
    ];
    assert_eq!(all[..4], fields);
    assert_eq!(all[4..], ["x .ports []: object", "x .ports: list", "x .run: null", "x: object"]);
}
