//! `init` and `join` on real daemons, with a mock of systemd. Every mistake causes a clear
//! error, and leaves a state in which the correct command works.

use std::fs;
use std::io::Write as _;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;
use cluster_tests::fake_systemd::FakeSystemdHost;
use cluster_tests::manager::ctl;
use cluster_tests::{Cluster, CommandOutput};

/// Reserves a port. The socket stays bound without listening, so the kernel assigns the port to no other socket, and a
/// manager can still bind it.
pub fn free_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("SO_REUSEADDR");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let port = socket.local_addr().expect("the local address").port();
    std::mem::forget(socket);
    port
}

/// A simulated host whose manager listens on the loopback address.
pub struct ManagerHost {
    pub unit: FakeSystemdHost,
    address: String,
    pub name: &'static str,
}

impl ManagerHost {
    pub fn new(name: &'static str) -> Self {
        let unit = FakeSystemdHost::new("cluster-manager", "");
        Self { unit, address: format!("127.0.0.1:{}", free_port()), name }
    }

    pub fn args<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        let host_args =
            ["--advertise", &self.address, "--listen", &self.address, "--name", self.name];
        [args, &host_args].concat()
    }

    fn init(&self, args: &[&str]) -> CommandOutput {
        self.unit.run(&self.args(&[&["init"], args].concat()))
    }

    fn join(&self, token: &str, managers: &[&str]) -> CommandOutput {
        self.unit.run(&self.args(&[&["join", "--token", token], managers].concat()))
    }

    /// Bootstraps a cluster, and returns its join tokens for workers and for managers.
    fn bootstrap(&self) -> (String, String) {
        let result = self.init(&[]);
        assert_eq!(result.code, 0, "{result:?}");
        let token = |role: &str| {
            let line =
                result.stdout.lines().find(|line| line.contains(&format!("{role} join --token ")));
            let line = line.unwrap_or_else(|| panic!("no command for a {role}: {result:?}"));
            let words: Vec<&str> = line.split_whitespace().collect();
            assert_eq!(words.last(), Some(&self.address.as_str()));
            words[1].to_owned()
        };
        (token("cluster-worker"), token("cluster-manager"))
    }

    /// Asserts that a command failed with all `expected` texts and left no settings behind.
    fn assert_refused(&self, result: &CommandOutput, expected: &[&str]) {
        assert_eq!(result.code, 1, "{result:?}");
        for text in expected {
            assert!(
                result.stderr.contains(text),
                "stderr does not contain `{text}`: {}",
                result.stderr
            );
        }
        assert_eq!(self.unit.settings(), None);
    }
}

#[test]
fn host_bootstraps_a_cluster_and_another_joins() {
    let (first, second) = (ManagerHost::new("m1"), ManagerHost::new("m2"));
    let (worker_token, token) = first.bootstrap();
    let settings = first.unit.settings().expect("settings");
    assert!(settings.contains(&format!("CLUSTER_MANAGER_ADVERTISE={}", first.address)));
    assert!(!settings.contains("BOOTSTRAP"), "one-time settings were persisted: {settings}");

    // A second `init` changes nothing, and prints the join commands again.
    let again = first.init(&[]);
    assert_eq!(again.code, 0, "{again:?}");
    assert!(again.stderr.contains("already") && again.stdout.contains(&token), "{again:?}");
    assert_eq!(first.unit.calls().matches("start ").count(), 1);
    let other = first.unit.run(&["init", "--advertise", "127.0.0.1:1"]);
    assert_eq!(other.code, 1, "{other:?}");
    assert!(other.stderr.contains("127.0.0.1:1") && other.stderr.contains("already"), "{other:?}");
    let other = first.init(&["--cluster-name", "other"]);
    assert!(other.code == 1 && other.stderr.contains("`cluster`"), "{other:?}");

    let wrong = second.join(&worker_token, &[&first.address]);
    second.assert_refused(&wrong, &["--role manager"]);
    let joined = second.join(&token, &[&first.address]);
    assert_eq!(joined.code, 0, "{joined:?}");
    let settings = second.unit.settings().expect("settings");
    assert!(
        !settings.contains("TOKEN") && !settings.contains("JOIN"),
        "one-time settings were persisted: {settings}"
    );
    let secret = token.rsplit('-').next().expect("a secret");
    assert!(!joined.stdout.contains(secret) && !joined.stderr.contains(secret), "{joined:?}");
    assert_eq!(second.join(&token, &[&first.address]).code, 0);

    // If only the data directory is left, without settings or daemon, the same command resumes.
    second.unit.kill();
    fs::remove_file(second.unit.path("unit.env")).expect("removed");
    let rejoined = second.join(&token, &[&first.address]);
    assert_eq!(rejoined.code, 0, "{rejoined:?}");
    // A host that has joined a cluster cannot bootstrap another one.
    let init = second.init(&[]);
    assert!(init.code == 1 && init.stderr.contains("which it joined"), "{init:?}");

    // The token of another cluster does not move the host to that cluster.
    let third = ManagerHost::new("m3");
    let (_, foreign) = third.bootstrap();
    let moved = second.join(&foreign, &[&third.address]);
    assert_eq!(moved.code, 1, "{moved:?}");
    assert!(moved.stderr.contains("of another cluster"), "{moved:?}");
}

#[test]
fn join_failures_are_explained_and_rolled_back() {
    let first = ManagerHost::new("m1");
    let (_, token) = first.bootstrap();
    let second = ManagerHost::new("m2");

    // The manager's port is closed, or its host name does not resolve.
    let started = Instant::now();
    let result = second.join(&token, &["127.0.0.1:1"]);
    second.assert_refused(
        &result,
        &["managers", "127.0.0.1:1: Connection refused", "nothing was changed"],
    );
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
    let result = second.join(&token, &["no-such-host.invalid:7100"]);
    second.assert_refused(&result, &["no-such-host.invalid:7100"]);

    // Another protocol is served on the manager's port.
    let other = TcpListener::bind("127.0.0.1:0").expect("a port");
    let wrong = other.local_addr().expect("the local address").to_string();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = other.accept() {
            let _ = stream.write_all(b"SSH-2.0-something\r\n");
        }
    });
    let result = second.join(&token, &[&wrong]);
    second.assert_refused(&result, &[&wrong, "does not speak TLS"]);

    // The host's own port is in use.
    let taken = TcpListener::bind(&second.address).expect("the port");
    let result = second.join(&token, &[&first.address]);
    second.assert_refused(&result, &["port", "is held by", "--listen"]);
    // If the preflight check is skipped, the daemon's own error is shown and all changes are rolled back.
    let result = second.join(&token, &[&first.address, "--ignore-preflight", "port"]);
    second.assert_refused(&result, &["cannot listen on", "again"]);
    assert!(second.unit.calls().contains("disable"), "{}", second.unit.calls());
    drop(taken);

    // The data directory is read-only.
    let mount = format!(
        "mkdir -p {0} && mount -t tmpfs -o ro,size=900m tmpfs {0}",
        second.unit.data().display()
    );
    let result =
        second.unit.run_after(&mount, &second.args(&["join", "--token", &token, &first.address]));
    assert_eq!(result.code, 1, "{result:?}");
    assert!(
        result.stderr.contains("read-only") && result.stderr.contains("remount,rw"),
        "{result:?}"
    );

    // The name is taken by another node.
    let duplicate = ManagerHost::new("m1");
    let result = duplicate.join(&token, &[&first.address]);
    duplicate.assert_refused(&result, &["`m1` is already taken", "--name NAME"]);

    // After all these failures, the correct command still works.
    let result = second.join(&token, &[&first.address]);
    assert_eq!(result.code, 0, "{result:?}");
}

/// Follows the manual's procedure for a new host that replaces all lost managers.
#[test]
fn new_host_starts_from_a_restored_snapshot() {
    let (lost, new) = (ManagerHost::new("m1"), ManagerHost::new("m2"));
    lost.bootstrap();
    let snapshot = lost.unit.path("c.snapshot").display().to_string();
    let context = lost.unit.data().join("admin.json");
    let saved = ctl(&context, &["cluster", "snapshot", "save", &snapshot]);
    assert_eq!(saved.code, 0, "{saved:?}");
    lost.unit.kill();

    let data = new.unit.data().display().to_string();
    let restore = ["cluster", "snapshot", "restore", &snapshot, "--data-dir", &data, "--yes"];
    let advertise = ["--advertise", new.address.as_str()];
    let restored = ctl(Path::new("/nonexistent"), &[&restore[..], &advertise].concat());
    assert_eq!(restored.code, 0, "{restored:?}");
    let result = new.init(&[]);
    assert_eq!(result.code, 0, "{result:?}");
    let managers = ctl(&new.unit.data().join("admin.json"), &["manager", "ls"]);
    assert!(managers.stdout.contains(&new.address), "{managers:?}");
    assert!(!managers.stdout.contains(&lost.address), "{managers:?}");
    let settings = new.unit.settings().expect("settings");
    assert!(settings.contains(&format!("ADVERTISE={}", new.address)), "{settings}");
    assert!(!settings.contains("BOOTSTRAP"), "one-time settings were persisted: {settings}");
}

#[test]
fn init_detects_an_already_running_manager() {
    let first = ManagerHost::new("m1");
    first.bootstrap();
    // A second unit on the same host finds the data directory locked and the port in use.
    let second_unit = FakeSystemdHost::new("cluster-manager", "");
    let data = first.unit.data().display().to_string();
    let words = ["init", "--data-dir", &data];
    let mut argv =
        second_unit.command_line(&[&words[..1], &["--advertise", &first.address]].concat());
    let index = argv.iter().position(|word| word == "--data-dir").expect("the --data-dir flag") + 1;
    argv[index].clone_from(&data);
    let output = Command::new(&argv[0]).args(&argv[1..]).output().expect("the process starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("process") && stderr.contains("is not cluster-manager.service"),
        "{stderr}"
    );
    assert_eq!(second_unit.settings(), None);
}

#[test]
fn worker_joins_with_its_join_command() {
    let cluster = Cluster::without_images("enlist", 1, 0, |_| {});
    let run_dir = "/run/cluster-test-enlist";
    let unit = FakeSystemdHost::new(
        "cluster-worker",
        &format!("--run-dir {run_dir} --cgroup-parent /clustertest-enlist"),
    );
    let manager = format!("{}:7100", cluster.address("manager-1"));
    let token = cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--quiet"]);
    let join = |args: &[&str]| -> CommandOutput {
        let all = [&["join", "--token", token.trim(), "--label", "rack=a"], args].concat();
        cluster
            .lab()
            .exec_output(ExecTarget::Client, &unit.command_line(&all))
            .expect("the process starts")
            .into()
    };
    let wrong = join(&[&manager, "--name", "a b"]);
    assert!(wrong.code == 1 && wrong.stderr.contains("--name"), "{wrong:?}");

    // An unreachable address is named in the error, and the attempt times out quickly.
    let unreachable = manager.replace(".11:", ".250:");
    let started = Instant::now();
    let result = join(&[&unreachable, "--name", "joined"]);
    assert!(result.code == 1 && result.stderr.contains(&unreachable), "{result:?}");
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());

    // With read-only cgroups, the preflight check fails and no settings are left behind.
    let words = unit.command_line(&["join", "--token", token.trim(), &manager, "--name", "joined"]);
    let script = "for m in $(findmnt -rno TARGET -t cgroup,cgroup2); do mount -o remount,bind,ro $m; \
                  done && exec \"$@\"";
    let wrapper = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", script, "sh"];
    let words: Vec<String> = wrapper.iter().map(|word| (*word).to_owned()).chain(words).collect();
    let result: CommandOutput =
        cluster.lab().exec_output(ExecTarget::Client, &words).expect("the process starts").into();
    assert_eq!(result.code, 1, "{result:?}");
    assert!(result.stderr.contains("FAIL      cgroup"), "{}", result.stderr);
    assert_eq!(unit.settings(), None);

    let result = join(&[&manager, "--name", "joined"]);
    assert_eq!(result.code, 0, "{result:?}");
    assert!(result.stdout.contains("`joined`"), "{result:?}");
    let settings = unit.settings().expect("settings");
    assert!(settings.contains("CLUSTER_WORKER_LABEL=rack=a"), "{settings}");
    assert!(!settings.contains("TOKEN"), "{settings}");
    let nodes = cluster.ctl_ok(&["node", "ls"]);
    assert!(nodes.contains("joined"), "{nodes}");
    let again = join(&[&manager, "--name", "joined"]);
    assert!(again.code == 0 && again.stderr.contains("already"), "{again:?}");

    // Another host cannot join under the same name.
    let second = FakeSystemdHost::new("cluster-worker", &format!("--run-dir {run_dir}-2"));
    let words =
        ["join", "--token", token.trim(), &manager, "--name", "joined", "--mesh-port", "7201"];
    let result: CommandOutput = cluster
        .lab()
        .exec_output(ExecTarget::Client, &second.command_line(&words))
        .expect("the process starts")
        .into();
    assert_eq!(result.code, 1, "{result:?}");
    assert!(
        result.stderr.contains("joined") && result.stderr.contains("--name NAME"),
        "{}",
        result.stderr
    );
    assert_eq!(second.settings(), None);
    unit.kill();
    let _ = fs::remove_dir_all(run_dir);
}
