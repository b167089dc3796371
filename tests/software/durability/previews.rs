//! Runs the commands and the workflow of the guide to previews on `examples/guestbook`.

#[cfg(test)]
#[path = "../../it/roles/job_issuer.rs"]
mod job_issuer;

use std::fs;
use std::path::Path;

use cluster_lab::ExecTarget;
use cluster_tests::data::SftpServer;
use cluster_tests::{CommandOutput, install};
use serde_json::json;

use self::job_issuer::{API_HOST, MockIssuer};
use super::branches::visit;
use super::fixture::DataTestEnv;

const GUIDE: &str = include_str!("../../../docs/guides/previews.md");
const COMPOSE: &str = include_str!("../../../examples/guestbook/compose.yaml");
/// The test's image has the example's libraries, so that no builder is needed.
const WITHOUT_BUILD: &str = r#"
services:
  web: &app
    build: !reset null
    image: guestbook:1
    working_dir: /book
    command: [python3, -m, gunicorn, --bind=0.0.0.0:8000, "guestbook:app"]
    healthcheck: {disable: true}
    volumes: ["./guestbook.py:/book/guestbook.py:ro", "./migrate.py:/book/migrate.py:ro"]
  migrate:
    <<: *app
    build: !reset null
    command: [python3, migrate.py]
"#;
const BRANCH_HOST: &str = "pr-7-book.preview.internal";

/// Returns the guide's blocks in a language, with the names of the test.
fn blocks(language: &str) -> Vec<String> {
    let blocks = GUIDE.split("```").filter_map(|block| block.strip_prefix(language));
    let rename = |block: &str| {
        block
            .replace("ci.example.com", API_HOST)
            .replace(".example.com", ".internal")
            .replace(".example.net", ".internal")
            .replace("me/guestbook", "me/shop")
    };
    blocks.map(rename).collect()
}

/// Returns the script of the workflow's first step that contains `text`.
fn step(workflow: &str, text: &str) -> String {
    let mut scripts = workflow.split("\n      - ").filter_map(|step| step.split_once("run: "));
    let (_, script) = scripts.find(|(_, script)| script.contains(text)).expect(text);
    let lines = script.trim_start_matches('|').lines().enumerate();
    let lines = lines.take_while(|(index, line)| *index == 0 || line.starts_with("          "));
    Vec::from_iter(lines.map(|(_, line)| line)).join("\n")
}

#[track_caller]
fn stdout(output: CommandOutput) -> String {
    assert_eq!(output.code, 0, "{output:?}");
    output.stdout
}

#[test]
fn guide_gives_a_pull_request_of_the_guest_book_its_site() {
    let env = DataTestEnv::up("previews", 2, &["postgres", "guestbook"]);
    let (backups, issuer) = (SftpServer::start(env.lab()), MockIssuer::start(&env.cluster));
    env.configure_backups(&backups.target, &backups.credentials);
    let dir = env.lab().dir().join("guestbook");
    fs::create_dir(&dir).unwrap();
    for file in ["compose.yaml", "guestbook.py", "migrate.py"] {
        let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/guestbook");
        fs::copy(example.join(file), dir.join(file)).unwrap();
    }
    fs::write(dir.join("compose.override.yaml"), WITHOUT_BUILD).unwrap();
    fs::write(dir.join(".env"), "DOMAIN=book.internal\nDB_PASSWORD=production\n").unwrap();
    let [policy, workflow] = blocks("yaml machines\n").try_into().unwrap();
    assert!(COMPOSE.contains(&policy), "the guide shows another policy than the example has");

    let as_admin = |script: &str| {
        let script = format!(
            "cd {}; export PATH={}:$PATH CLUSTERCTL_CONTEXT_FILE={}\n{script}",
            dir.display(),
            install::bin_dir().display(),
            env.lab().client_context_file().display()
        );
        stdout(env.lab().exec_output(ExecTarget::Client, &["bash", "-ec", &script]).unwrap().into())
    };
    as_admin("clusterctl stack deploy");
    env.shell(
        "guestbook_db",
        "psql -U postgres -c \"INSERT INTO guests (name) VALUES ('Private')\"",
    );
    let trust = format!("--trust-issuer {} --trust-ca {} --trust-github", issuer.url, issuer.ca);
    let printed = as_admin(&blocks("sh machines\n").concat().replace("--trust-github", &trust));
    let digest = printed.trim().rsplit(' ').next().unwrap();

    fs::remove_file(dir.join(".env")).unwrap();
    let run = |variables: &str, text: &str| {
        let script = format!(
            "cd guestbook; export API_HOST={API_HOST} CA_DIGEST={digest} DOMAIN=book.internal PREVIEW_DOMAIN=preview.internal \
             RUNNER_TEMP=.. GITHUB_STEP_SUMMARY=../summary {variables}\n{}",
            step(&workflow, text)
        );
        issuer.run_step(&env.cluster, &script)
    };
    env.wait("the API host is served", || match run("", "--user ci") {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
    stdout(run("", "add-mask"));

    *issuer.job.lock().unwrap() = json!({"event_name": "pull_request", "ref": "refs/pull/7/merge"});
    let variables = "BRANCH=pr-7 DB_PASSWORD=preview";
    stdout(run(variables, "--user previews"));
    assert_eq!(stdout(run(variables, "branch.json")), format!("https://{BRANCH_HOST}\n"));
    let page = visit(&env, BRANCH_HOST);
    assert!(page.contains("Guest 1") && !page.contains("Private"), "{page}");
    assert!(visit(&env, "book.internal").contains("Private"));
    assert_ne!(run(variables, "add-mask").code, 0);
    stdout(run(variables, "stack rm"));
    assert_eq!(env.cluster.ctl_ok(&["stack", "ls", "--quiet"]), "guestbook\n");
}
