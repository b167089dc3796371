//! Fields and types of `--output json`, and the words that `clusterctl` chooses for values.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, Output};
use std::sync::Arc;

use cluster_tests::released;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::commands;
use crate::everything::{Definitions, FakeManager, TEXT};
use crate::kept::{LAB, Release};
use crate::lists::{Lines, Source};

/// Where the words in an answer come from.
#[derive(Clone, Copy, PartialEq)]
enum Words {
    /// `clusterctl` chose them: they are promised.
    Chosen,
    /// They are those of this machine, of a file, or of two things that are compared.
    Found,
}

/// Each command with `--output json`, and arguments for it.
const COMMANDS: &[(&str, &str, Words)] = &[
    ("alert ls", "", Words::Chosen),
    ("cluster ca info", "", Words::Chosen),
    ("cluster info", "", Words::Chosen),
    ("cluster snapshot inspect", "SNAPSHOT", Words::Found),
    ("cluster token", "--role worker", Words::Chosen),
    ("config inspect", "text", Words::Chosen),
    ("config ls", "", Words::Chosen),
    ("context ls", "", Words::Found),
    ("context show", "", Words::Found),
    ("context users", "", Words::Chosen),
    ("doctor", "", Words::Found),
    ("events", "", Words::Chosen),
    ("explain", "text", Words::Chosen),
    ("image ls", "", Words::Chosen),
    ("import docker", "--host DOCKER --dir FOLDER", Words::Found),
    ("lab ls", "", Words::Found),
    ("lab status", "--name LAB", Words::Found),
    ("log-target ls", "", Words::Chosen),
    ("manager ls", "", Words::Chosen),
    ("network inspect", "text", Words::Chosen),
    ("network ls", "", Words::Chosen),
    ("node drain", "text --dry-run", Words::Chosen),
    ("node inspect", "text", Words::Chosen),
    ("node ls", "", Words::Chosen),
    ("node ps", "text", Words::Chosen),
    ("node top", "", Words::Chosen),
    ("registry ls", "", Words::Chosen),
    ("route ls", "", Words::Chosen),
    ("secret inspect", "text", Words::Chosen),
    ("secret ls", "", Words::Chosen),
    ("service create", "--dry-run --name text web:1", Words::Chosen),
    ("service diff", "text --from 1 --to 2", Words::Found),
    ("service history", "text", Words::Chosen),
    ("service inspect", "text", Words::Chosen),
    ("service ls", "", Words::Chosen),
    ("service ps", "text", Words::Chosen),
    ("service rollback", "--with-data --yes --detach text", Words::Chosen),
    ("stack deploy", "--dry-run -c COMPOSE text", Words::Chosen),
    ("stack diff", "-c COMPOSE text", Words::Found),
    ("stack inspect", "text", Words::Chosen),
    ("stack ls", "", Words::Chosen),
    ("stack ps", "text", Words::Chosen),
    ("stack services", "text", Words::Chosen),
    ("top", "", Words::Chosen),
    ("top", "text", Words::Chosen),
    ("volume backup", "--detach text", Words::Chosen),
    ("volume backups", "text", Words::Chosen),
    ("volume finish", "--detach text", Words::Chosen),
    ("volume inspect", "text", Words::Chosen),
    ("volume ls", "", Words::Chosen),
    ("volume restore", "--yes --detach text", Words::Chosen),
    ("volume takeover", "--yes --detach text/text", Words::Chosen),
    ("volume verify", "--detach text", Words::Chosen),
];

/// They print what others do: `snapshot inspect`, and `service create`.
const ALIKE: [&str; 4] =
    ["cluster snapshot save", "config update", "secret update", "service update"];

pub fn lines(source: &Source) -> Lines {
    let known = commands::lines(source);
    let printing = |line: &str| {
        let line = line.strip_prefix("clusterctl ")?.strip_suffix(" --output=json")?;
        Some(line.to_owned())
    };
    let printing: Vec<String> = known.iter().filter_map(|line| printing(line)).collect();
    for name in printing.iter().filter(|name| !ALIKE.contains(&name.as_str())) {
        let covered = COMMANDS.iter().any(|(command, ..)| command == name);
        assert!(covered, "clusterctl {name} prints JSON: add a call of it to COMMANDS");
    }
    let home = home();
    let mut lines = Lines::new();
    for &(command, arguments, words) in COMMANDS {
        // Releases before have fewer.
        if printing.iter().any(|name| name == command) {
            of_command(source, &home, (command, arguments), words, &mut lines);
        }
    }
    lines
}

/// What a command prints of each manager's answers; one of them at least must suit it.
fn of_command(
    source: &Source,
    home: &Home,
    (command, arguments): (&str, &str),
    words: Words,
    lines: &mut Lines,
) {
    let snapshot = Release::named("0.1.0").snapshot();
    let compose = home.folder.path().join("compose.yaml");
    std::fs::write(&compose, "services: {text: {image: 'web:1', networks: {}}}\n")
        .expect("written");
    let arguments = arguments
        .replace("SNAPSHOT", &snapshot)
        .replace("LAB", LAB)
        .replace("DOCKER", &format!("unix://{}", home.folder.path().join(DOCKER).display()))
        .replace("FOLDER", &home.folder.path().join("import").display().to_string())
        .replace("COMPOSE", &compose.display().to_string());
    let call = format!("{command} --output json {arguments}");
    let mut failed = Vec::new();
    for context in home.managers.keys() {
        let ran = run(source, &home.folder, context, &call);
        // `events` prints an object on each line.
        let answers = serde_json::Deserializer::from_slice(&ran.stdout).into_iter();
        match answers.collect::<Result<Vec<Value>, _>>() {
            Ok(all) if all.len() == 1 || (command == "events" && !all.is_empty()) => {
                all.iter().for_each(|answer| walk(command, answer, words, lines));
            }
            _ => failed.push(String::from_utf8_lossy(&ran.stderr).into_owned()),
        }
    }
    assert!(failed.len() < home.managers.len(), "clusterctl {call} printed no JSON: {failed:?}");
}

/// A user who knows some clusters and has a lab.
struct Home {
    folder: TempDir,
    managers: BTreeMap<String, FakeManager>,
}

fn home() -> Home {
    let folder = tempfile::tempdir().expect("a folder");
    released::unpack(&Release::named("0.1.0").file("lab.tar.gz"), folder.path());
    let definitions = Arc::new(Definitions::today());
    let mut managers = BTreeMap::new();
    for turn in 0..=definitions.turns() {
        let file = folder.path().join(format!("context-{turn}"));
        let all = definitions.clone();
        let answer = move |call: &str| {
            Ok(match turn == all.turns() {
                true => all.bare_answer(call),
                false => all.answer(call, turn),
            })
        };
        let manager = FakeManager::start(&file, Arc::new(answer));
        managers.insert(file.display().to_string(), manager);
    }
    serve_docker(UnixListener::bind(folder.path().join(DOCKER)).expect("a socket"));
    Home { folder, managers }
}

const DOCKER: &str = "docker.sock";

/// A Docker with a stopped container, and one that has a setting which no file can say.
fn serve_docker(listener: UnixListener) {
    let container = |name: &str, runs: bool| {
        let host = json!({"UTSMode": "host"});
        json!({"Name": name, "State": {"Running": runs}, "Config": {"Image": "web:1"}, "HostConfig": host})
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
            write!(socket, "HTTP/1.0 200 OK\r\n\r\n{body}").expect("an answer");
        }
    });
}

fn run(source: &Source, home: &TempDir, context: &str, words: &str) -> Output {
    let clusterctl = |words: &[&str]| {
        let mut command = Command::new(source.programs.join("clusterctl"));
        command
            .args(words)
            .env_clear()
            .env("HOME", home.path())
            .env("CLUSTER_LAB_DIR", home.path());
        command.output().expect("clusterctl runs")
    };
    let words: Vec<&str> = words.split_whitespace().collect();
    if words[0] == "context" {
        // What is there already is good enough.
        clusterctl(&["context", "import", context]);
        return clusterctl(&words);
    }
    clusterctl(&[&["--context-file", context, "--timeout", "5s"], &words[..]].concat())
}

/// A line for each field, with its type.
fn walk(path: &str, value: &Value, words: Words, lines: &mut Lines) {
    let kind = match value {
        Value::Object(fields) => {
            fields
                .iter()
                .for_each(|(name, value)| walk(&format!("{path} .{name}"), value, words, lines));
            "object"
        }
        Value::Array(all) => {
            all.iter().for_each(|value| walk(&format!("{path} []"), value, words, lines));
            "list"
        }
        Value::String(text) if words == Words::Chosen && is_word(text) => {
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

/// Chosen by `clusterctl`: what managers say is [`TEXT`] everywhere.
fn is_word(text: &str) -> bool {
    !text.contains(TEXT)
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.contains(['/', ' ', ':'])
}

#[test]
fn fields_types_and_words_become_lines() {
    let mut lines = Lines::new();
    let answer = serde_json::json!({ "id": "text", "order": "stop-first", "ports": [{ "target": 1 }], "run": null });
    walk("x", &answer, Words::Chosen, &mut lines);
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
