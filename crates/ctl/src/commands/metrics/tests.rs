//! Tests of the `metrics` commands, mainly of how repeated runs of `metrics config` treat existing files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use cluster_identity::metrics_auth::digest;
use cluster_pb::control::v1::update_scraping_request::Change;
use cluster_pb::control::v1::{
    GetScrapingRequest, GetScrapingResponse, MetricsToken, UpdateScrapingRequest,
    UpdateScrapingResponse,
};
use cluster_wire::{ApiError, Code};

use crate::testing::fake::ManagerScript;
use crate::testing::{CliOutput, run};

/// The fake managers' scraping state, which persists between commands.
#[derive(Clone)]
struct FakeCluster(Arc<Mutex<GetScrapingResponse>>);

impl FakeCluster {
    fn new(id: &str) -> Self {
        Self(Arc::new(Mutex::new(GetScrapingResponse {
            cluster_id: id.into(),
            ca_certificate: format!("CA of {id}\n"),
            managers: vec!["10.0.0.1:7105".into(), "[fd00::2]:7205".into()],
            ..Default::default()
        })))
    }

    fn script(&self) -> ManagerScript {
        let (reader, writer) = (self.clone(), self.clone());
        ManagerScript::default()
            .with_handler(move |_: &GetScrapingRequest| Ok(reader.0.lock().unwrap().clone()))
            .with_handler(move |request: &UpdateScrapingRequest| {
                let mut state = writer.0.lock().unwrap();
                if let Some(Change::NewToken(new)) = request.change.clone() {
                    let token = MetricsToken { sha256: new.sha256, ..Default::default() };
                    let replaced = state.token.replace(token);
                    assert_eq!(replaced.clone().unwrap_or_default().sha256, new.replaces);
                    let with_expiry = |token| MetricsToken { ends_at_ms: new.grace_ms, ..token };
                    state.previous.extend(replaced.map(with_expiry));
                }
                Ok(UpdateScrapingResponse {})
            })
    }

    fn run_config(&self, dir: &Path, extra_args: &[&str]) -> CliOutput {
        let args = ["metrics", "config", "--out", dir.to_str().unwrap()];
        run(self.script(), &[&args, extra_args].concat()).0
    }

    fn has_token(&self, token: &str) -> bool {
        let current = self.0.lock().unwrap().token.clone();
        current.is_some_and(|current| current.sha256 == digest(token.trim().as_bytes()))
    }
}

fn read_file(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap()
}

fn file_mode(dir: &Path, name: &str) -> u32 {
    fs::metadata(dir.join(name)).unwrap().permissions().mode() & 0o777
}

#[test]
fn second_run_keeps_token_and_updates_managers() {
    let (cluster, root) = (FakeCluster::new("c1"), tempfile::tempdir().unwrap());
    let dir = root.path().join("new/prometheus");
    let output = cluster.run_config(&dir, &[]);
    assert_eq!(output.out.trim(), dir.join("cluster.yml").to_str().unwrap(), "{output:?}");
    let token = read_file(&dir, "token");
    assert!(cluster.has_token(&token) && !output.err.contains(token.trim()));
    assert_eq!((file_mode(&dir, "token"), file_mode(&dir, "ca.pem")), (0o600, 0o644));
    assert!(read_file(&dir, "cluster.yml").contains("url: https://[fd00::2]:7205/targets\n"));

    cluster.0.lock().unwrap().managers.pop();
    cluster.0.lock().unwrap().older_workers = (1..=7).map(|n| format!("w{n}")).collect();
    let output = cluster.run_config(&dir, &[]);
    assert!(output.code == 0 && output.err.contains("w1, w2, w3, w4, w5 and 2 more"), "{output:?}");
    assert!(read_file(&dir, "token") == token && cluster.has_token(&token));
    assert!(!read_file(&dir, "cluster.yml").contains("fd00"));
}

#[test]
fn new_directory_needs_the_token_or_a_rotation() {
    let cluster = FakeCluster::new("c1");
    let [first_dir, copied_dir, rotated_dir] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [first_dir, copied_dir, rotated_dir] =
        [first_dir.path(), copied_dir.path(), rotated_dir.path()];
    cluster.run_config(first_dir, &[]);
    let output = cluster.run_config(copied_dir, &[]);
    assert!(output.code == 1 && output.err.contains("--rotate"), "{output:?}");
    assert!(
        cluster.has_token(&read_file(first_dir, "token"))
            && !copied_dir.join("cluster.yml").exists()
    );
    fs::copy(first_dir.join("token"), copied_dir.join("token")).unwrap();
    assert_eq!(cluster.run_config(copied_dir, &[]).code, 0);
    assert_eq!(read_file(copied_dir, "cluster.yml"), read_file(first_dir, "cluster.yml"));

    let output = cluster.run_config(rotated_dir, &["--rotate"]);
    assert!(output.code == 0 && output.err.contains("a previous token ends in"), "{output:?}");
    assert!(cluster.has_token(&read_file(rotated_dir, "token")));
    let output = cluster.run_config(first_dir, &[]);
    assert!(output.code == 0 && output.err.contains("was replaced and ends in"), "{output:?}");
}

#[test]
fn rotation_keeps_mode_and_writes_only_registered_tokens() {
    let (cluster, dir) = (FakeCluster::new("c1"), tempfile::tempdir().unwrap());
    let dir = dir.path();
    cluster.run_config(dir, &[]);
    fs::set_permissions(dir.join("token"), Permissions::from_mode(0o640)).unwrap();
    let rejecting = cluster.script().with_failure::<UpdateScrapingRequest, UpdateScrapingResponse>(
        ApiError::new(Code::InvalidField, "no"),
    );
    let args = ["metrics", "config", "--rotate", "--out", dir.to_str().unwrap()];
    assert_eq!(run(rejecting, &args).0.code, 1);
    assert!(cluster.has_token(&read_file(dir, "token")));
    assert_eq!(fs::read_dir(dir).unwrap().count(), 3, "nothing is left behind");

    let old_token = read_file(dir, "token");
    assert_eq!(cluster.run_config(dir, &["--rotate"]).code, 0);
    assert!(cluster.has_token(&read_file(dir, "token")) && !cluster.has_token(&old_token));
    assert_eq!(file_mode(dir, "token"), 0o640);
}

#[test]
fn foreign_files_are_never_replaced() {
    let cluster = FakeCluster::new("c1");
    let other_dir = tempfile::tempdir().unwrap();
    FakeCluster::new("c2").run_config(other_dir.path(), &[]);
    assert_eq!(cluster.run_config(other_dir.path(), &["--rotate"]).code, 1);
    assert_eq!(read_file(other_dir.path(), "ca.pem"), "CA of c2\n");
    for name in ["cluster.yml", "ca.pem", "token"] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), "mine").unwrap();
        let output = cluster.run_config(dir.path(), &["--rotate"]);
        assert!(
            output.code == 1 && output.err.contains("was not written for this cluster"),
            "{output:?}"
        );
        assert_eq!(read_file(dir.path(), name), "mine");
    }
    assert_eq!(cluster.0.lock().unwrap().token, None);
}

#[test]
fn only_a_rotation_prints_a_token() {
    let cluster = FakeCluster::new("c1");
    let (output, _manager) = run(cluster.script(), &["metrics", "token"]);
    assert!(output.out.starts_with("there is no token"), "{output:?}");
    let (output, _manager) = run(cluster.script(), &["metrics", "token", "--rotate"]);
    assert!(cluster.has_token(&output.out), "{output:?}");
    let (output, manager) = run(cluster.script(), &["metrics", "token", "--grace", "0s"]);
    assert!(output.out.contains("only its hash"), "{output:?}");
    assert_eq!(manager.received::<UpdateScrapingRequest>()[0].change, Some(Change::GraceMs(0)));
}
