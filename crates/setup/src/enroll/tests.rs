//! Enrollment tests. A fake `systemctl` script records its arguments and, on `start`, runs shell code that the test
//! provides. It reads the unit's state from the files `load`, `active` and `sub`, and copies the environment file to
//! `seen-env` on `start`. The files `identity` and `member` stand for the daemon's enrollment state.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use cluster_daemon::DataDirLock;
use tempfile::TempDir;

use super::*;

const SYSTEMCTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit 9
echo "$*" >> calls
case "$1" in
show) echo "LoadState=$(cat load)"; echo "ActiveState=$(cat active)"; echo "SubState=$(cat sub)"
      echo "StatusText=busy"; echo "MainPID=0"; echo "InvocationID=i1"; echo "NRestarts=0";;
start) cp env seen-env; . ./on-start;;
disable) echo inactive > active;;
esac
"#;
const JOURNALCTL: &str = "#!/bin/sh\necho \"error: port 7101 is taken\"\n";

struct FakeHost {
    dir: TempDir,
    node_name: &'static str,
}

impl FakeHost {
    /// Creates a host on which `systemctl start` runs the shell code `on_start`.
    fn new(on_start: &str) -> Self {
        let host = Self { dir: tempfile::tempdir().unwrap(), node_name: "w1" };
        for (name, text) in [("systemctl", SYSTEMCTL), ("journalctl", JOURNALCTL)] {
            fs::write(host.path(name), text).unwrap();
            fs::set_permissions(host.path(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let files =
            [("load", "loaded"), ("active", "inactive"), ("sub", "dead"), ("on-start", on_start)];
        for (name, text) in files {
            fs::write(host.path(name), text).unwrap();
        }
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn has_file(&self, name: &str) -> bool {
        self.path(name).exists()
    }

    fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    fn settings(&self) -> Option<EnvSettings> {
        env_file::read(&self.path("env")).unwrap().map(|text| env_file::parse(&text))
    }

    fn enroll(&self) -> Result<EnrollOutcome, EnrollError> {
        self.enroll_with_timeout(Duration::from_secs(20))
    }

    fn enroll_with_timeout(&self, timeout: Duration) -> Result<EnrollOutcome, EnrollError> {
        let read_state = || match (self.has_file("member"), self.has_file("identity")) {
            (true, _) => EnrollState::Member,
            (false, true) => EnrollState::Joining,
            _ => EnrollState::Unenrolled,
        };
        let plan = EnrollPlan {
            unit: "cluster-worker",
            command: "cluster-worker join",
            env_file: &self.path("env"),
            defaults_file: &self.path("defaults"),
            data_dir: &self.path("data"),
            persistent_settings: pairs(&[("CLUSTER_WORKER_NAME", self.node_name)]),
            explicit_settings: pairs(&[("CLUSTER_WORKER_NAME", self.node_name)]),
            other_one_time_names: &["CLUSTER_WORKER_JOIN"],
            one_time_settings: pairs(&[("CLUSTER_JOIN_TOKEN", "secret")]),
            read_state: &read_state,
            ready_timeout: timeout,
        };
        let systemd = SystemdClient::with_binaries(self.path("systemctl"), self.path("journalctl"));
        enroll(&plan, &systemd, &mut |_| {})
    }
}

fn pairs(settings: &[(&str, &str)]) -> EnvSettings {
    settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

const BECOME_READY: &str = "touch identity member; echo active > active; echo running > sub";

#[test]
fn enrollment_starts_unit_and_removes_token() {
    let mut host = FakeHost::new(BECOME_READY);
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::Enrolled);
    let env_at_start = fs::read_to_string(host.path("seen-env")).unwrap();
    assert!(
        env_at_start.contains("CLUSTER_JOIN_TOKEN=secret"),
        "the unit must get the token: {env_at_start}"
    );
    assert_eq!(host.settings(), Some(pairs(&[("CLUSTER_WORKER_NAME", "w1")])));
    assert!(host.calls().contains("enable cluster-worker.service"));

    let start_count = host.calls().matches("start ").count();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::AlreadyMember);
    assert_eq!(host.calls().matches("start ").count(), start_count, "nothing was started again");

    host.node_name = "w2";
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("CLUSTER_WORKER_NAME=w1 and not w2"), "{error}");
}

#[test]
fn failed_start_rolls_back_and_reports_log() {
    let host = FakeHost::new("echo failed > active");
    let error = host.enroll().unwrap_err();
    assert!(matches!(error, EnrollError::RolledBack { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("port 7101 is taken"), "{text}");
    assert!(text.contains("`cluster-worker join` again"), "{text}");
    assert_eq!(host.settings(), None);
    assert!(host.calls().contains("disable --now cluster-worker.service"));
    // The command can be retried after the rollback.
    fs::write(host.path("on-start"), BECOME_READY).unwrap();
    fs::write(host.path("active"), "inactive").unwrap();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::Enrolled);
}

#[test]
fn failed_dependency_is_reported_with_its_log() {
    let host = FakeHost::new("");
    let systemctl = r#"#!/bin/sh
case "$*" in
"show cluster-worker.service --property Requires") echo "Requires=sysinit.target cluster-containers.service"; exit;;
"show sysinit.target "*) echo ActiveState=active; exit;;
"show cluster-containers.service "*) echo ActiveState=activating; echo SubState=auto-restart; exit;;
esac
"#;
    fs::write(host.path("systemctl"), SYSTEMCTL.replace("#!/bin/sh\n", systemctl)).unwrap();
    let journalctl = "#!/bin/sh\ncase \"$*\" in *-containers*) echo no cgroup;; *) echo Dependency failed;; esac\n";
    fs::write(host.path("journalctl"), journalctl).unwrap();
    let error = host.enroll().unwrap_err().to_string();
    let expected = "  Dependency failed\n  It needs cluster-containers.service, which is activating (auto-restart) and \
                said:\n  no cgroup\n";
    assert!(error.contains(expected), "{error}");
}

#[test]
fn auto_restarting_unit_fails_immediately() {
    let host = FakeHost::new("echo activating > active; echo auto-restart > sub");
    assert!(matches!(host.enroll(), Err(EnrollError::RolledBack { .. })));
}

#[test]
fn unready_daemon_with_certificate_keeps_running() {
    let host = FakeHost::new("touch identity; echo activating > active; echo start > sub");
    let error = host.enroll_with_timeout(Duration::from_millis(500)).unwrap_err();
    assert!(matches!(error, EnrollError::NotReady { .. }), "{error}");
    assert!(!host.calls().contains("disable"));
    let settings = host.settings().unwrap();
    assert!(
        settings.iter().any(|(name, _)| name == "CLUSTER_JOIN_TOKEN"),
        "the token is still needed"
    );
    // A second run finds that the host is a member and only removes the token.
    fs::write(host.path("member"), "").unwrap();
    fs::write(host.path("active"), "active").unwrap();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::AlreadyMember);
    assert_eq!(host.settings(), Some(pairs(&[("CLUSTER_WORKER_NAME", "w1")])));
}

#[test]
fn settings_of_interrupted_attempt_are_replaced() {
    let host = FakeHost::new(BECOME_READY);
    let stale = pairs(&[("CLUSTER_JOIN_TOKEN", "stale"), ("CLUSTER_WORKER_NAME", "old")]);
    env_file::write(&host.path("env"), "cluster-worker join", &stale).unwrap();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::Enrolled);
    assert_eq!(host.settings(), Some(pairs(&[("CLUSTER_WORKER_NAME", "w1")])));
}

#[test]
fn rollback_restores_user_written_env_file() {
    let host = FakeHost::new("echo failed > active");
    fs::write(host.path("env"), "MINE=1\n").unwrap();
    assert!(host.enroll().is_err());
    assert_eq!(host.settings(), Some(pairs(&[("MINE", "1")])));
}

#[test]
fn failed_preconditions_leave_host_unchanged() {
    let host = FakeHost::new(BECOME_READY);
    fs::write(host.path("load"), "not-found").unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("install the package cluster-worker"), "{error}");

    fs::write(host.path("load"), "loaded").unwrap();
    fs::write(host.path("defaults"), "CLUSTER_WORKER_NAME=other\n").unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("CLUSTER_WORKER_NAME=other"), "{error}");
    fs::remove_file(host.path("defaults")).unwrap();

    let lock = DataDirLock::acquire(&host.path("data")).unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
    drop(lock);

    fs::write(host.path("active"), "active").unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("systemctl stop cluster-worker"), "{error}");
    assert!(!host.has_file("env") && !host.has_file("seen-env"), "nothing was written or started");
}

#[test]
fn rollback_restores_member_settings() {
    let host = FakeHost::new("echo failed > active");
    let settings = pairs(&[("CLUSTER_WORKER_NAME", "w1"), ("CLUSTER_WORKER_LABEL", "rack=a")]);
    env_file::write(&host.path("env"), "cluster-worker join", &settings).unwrap();
    assert!(matches!(host.enroll(), Err(EnrollError::RolledBack { .. })));
    assert_eq!(host.settings(), Some(settings));
}

#[test]
fn conflicting_token_in_defaults_is_rejected_and_redacted() {
    let host = FakeHost::new(BECOME_READY);
    fs::write(host.path("defaults"), "CLUSTER_JOIN_TOKEN=older\n").unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("CLUSTER_JOIN_TOKEN") && error.contains(REDACTED), "{error}");
    assert!(!error.contains("older") && !error.contains("secret"), "{error}");
    assert!(!host.has_file("seen-env"), "nothing was started");
}

#[test]
fn conflicting_data_dir_in_defaults_is_rejected() {
    let host = FakeHost::new(BECOME_READY);
    fs::write(host.path("defaults"), "CLUSTER_WORKER_DATA_DIR=/elsewhere\n").unwrap();
    let error = host.enroll().unwrap_err().to_string();
    assert!(error.contains("CLUSTER_WORKER_DATA_DIR=/elsewhere"), "{error}");
}

#[test]
fn unit_with_pending_restart_is_stopped_first() {
    let host = FakeHost::new(BECOME_READY);
    fs::write(host.path("identity"), "").unwrap();
    fs::write(host.path("active"), "activating").unwrap();
    fs::write(host.path("sub"), "auto-restart").unwrap();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::Enrolled);
    let calls = host.calls();
    assert!(calls.find("stop ") < calls.find("start ") && calls.contains("stop "), "{calls}");
}

#[test]
fn defaults_file_overrides_member_setting() {
    let mut host = FakeHost::new(BECOME_READY);
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::Enrolled);
    host.node_name = "w2";
    fs::write(host.path("defaults"), "CLUSTER_WORKER_NAME=w2\n").unwrap();
    assert_eq!(host.enroll().unwrap(), EnrollOutcome::AlreadyMember);
}

#[test]
fn error_reports_token_left_in_env_file() {
    let host = FakeHost::new("touch identity; echo failed > active");
    let error = host.enroll().unwrap_err();
    assert!(matches!(&error, EnrollError::NotReady { env_file: Some(_), .. }), "{error:?}");
    assert!(error.to_string().contains("take the join token out of"), "{error}");
    // The token is removed if the host is already a member.
    let host = FakeHost::new("touch identity member; echo failed > active");
    let error = host.enroll().unwrap_err();
    assert!(matches!(&error, EnrollError::NotReady { env_file: None, .. }), "{error:?}");
    assert_eq!(host.settings(), Some(pairs(&[("CLUSTER_WORKER_NAME", "w1")])));
}

/// The certificate arrives while the rollback is stopping the unit.
#[test]
fn certificate_received_during_rollback_is_kept() {
    let host = FakeHost::new(
        "if [ -e identity ]; then echo active > active; else echo failed > active; fi",
    );
    let script = SYSTEMCTL.replace("disable) ", "disable) touch identity; ");
    fs::write(host.path("systemctl"), script).unwrap();
    let error = host.enroll().unwrap_err();
    assert!(matches!(&error, EnrollError::NotReady { .. }), "{error:?}");
    let calls = host.calls();
    assert_eq!(calls.matches("enable cluster").count(), 2, "{calls}");
    assert!(host.settings().is_some());
}

#[test]
fn queued_start_job_is_not_a_failure() {
    let state = |has_queued_job| UnitState {
        active_state: "inactive".into(),
        has_queued_job,
        ..Default::default()
    };
    assert!(has_start_failed(&state(false), INACTIVE_TIMEOUT * 2));
    assert!(!has_start_failed(&state(true), INACTIVE_TIMEOUT * 2));
}
