//! `cluster init`, `node add` and contexts over SSH, with real managers. The servers are simulated, and so is apt: the
//! virtual machines install real packages.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::data::ProcessGroupGuard;
use cluster_tests::file_server::serve_release;
use cluster_tests::{CommandOutput, install, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::init_and_join::{ManagerHost, free_port};

/// A mock of ssh. Each server is a directory next to the script, whose programs take precedence. Its mount namespace
/// appears to run systemd, and keeps uploads off this machine.
const MOCK_SSH: &str = r#"#!/bin/sh
here=$(dirname "$0")
while [ "$1" != -- ]; do shift; done
host=$2; shift 2
echo "$host: $*" >> "$here/ssh-calls"
[ -d "$here/$host" ] || { echo "ssh: connect to host $host: No route to host" >&2; exit 255; }
PATH="$here/$host:/usr/bin:/bin" exec unshare --mount sh -c \
    "mount -t tmpfs run /run && mkdir -p /run/systemd/system && mount --bind $here/$host/cache /var/cache && $*"
"#;

/// A mock of apt-get, for which a package is a file with the content of its program.
const MOCK_APT: &str = r#"#!/bin/sh
here=$(dirname "$0")
[ ! -e "$here/apt-fails" ] || [ "$1" = update ] || { echo "E: Unmet dependencies"; exit 100; }
for file; do
    case $file in ./*.deb) name=${file#./}; install -m 755 "$here/${name%%_*}.installed" "$here/${name%%_*}";; esac
done
"#;

fn write_script(path: &Path, text: &str) {
    fs::write(path, text).expect("a script");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("executable");
}

/// A user's machine, with its contexts, its `ssh` and a directory of packages.
struct Laptop(TempDir);

impl Laptop {
    fn new() -> Self {
        let laptop = Self(tempfile::tempdir().expect("a directory"));
        write_script(&laptop.path("ssh"), MOCK_SSH);
        fs::create_dir(laptop.path("packages")).expect("a directory");
        for package in ["cluster-manager", "clusterctl"] {
            fs::write(laptop.path(&format!("packages/{package}_1-1_amd64.deb")), package)
                .expect("a package");
        }
        laptop
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Creates the server `root@NAME`, on which no package is installed, and returns its directory.
    fn add_server(&self, machine: &ManagerHost) -> PathBuf {
        let dir = self.path(&format!("root@{}", machine.name));
        fs::create_dir_all(dir.join("cache")).expect("a server");
        // `cluster-manager` is a wrapper that adds the server's options.
        let words = machine.unit.command_line(&machine.args(&["VERB"]));
        let words: Vec<_> = words.iter().map(|word| format!("'{word}'")).collect();
        let manager = format!(
            "verb=$1; shift; exec {} \"$verb\" {} \"$@\"",
            words[..3].join(" "),
            words[4..].join(" ")
        );
        let admin_file = machine.unit.data().join("admin.json");
        for (program, script) in [
            ("cluster-manager.installed", manager.as_str()),
            ("clusterctl.installed", ""),
            ("cat", &format!("exec /bin/cat ${{1:+{}}}", admin_file.display())),
            ("uname", &format!("echo {}", machine.name)),
            ("dpkg", "echo amd64"),
            ("dpkg-query", "exit 1"),
        ] {
            write_script(&dir.join(program), &format!("#!/bin/sh\n{script}\n"));
        }
        write_script(&dir.join("apt-get"), MOCK_APT);
        dir
    }

    fn ctl(&self, line: &str) -> CommandOutput {
        let path =
            format!("{}:{}", self.0.path().display(), std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new(install::bin_dir().join("clusterctl"));
        command.args(line.split(' ')).current_dir(self.0.path()).stdin(Stdio::null());
        command
            .env("CLUSTERCTL_CONFIG", self.path("config"))
            .env("PATH", path)
            .env("no_proxy", "*");
        command.output().expect("clusterctl starts").into()
    }

    fn assert_result(&self, line: &str, code: i32, expected: &[&str]) {
        let result = self.ctl(line);
        assert_eq!(result.code, code, "{line}: {result:?}");
        for text in expected {
            assert!(
                result.stderr.contains(text) || result.stdout.contains(text),
                "{line}: no `{text}` in {result:?}"
            );
        }
    }
}

#[test]
fn unsuitable_server_stops_init_before_any_change() {
    let (laptop, machines) = (Laptop::new(), [ManagerHost::new("m1"), ManagerHost::new("m2")]);
    let first = laptop.add_server(&machines[0]);
    let init = "cluster init --managers-only --ssh root@m1 root@m2";
    let with_packages = format!("{init} --packages packages");
    let assert_unchanged = |line: &str, code, expected: &str| {
        laptop.assert_result(line, code, &[expected, "nothing was changed"]);
        assert!(!first.join("cluster-manager").exists() && !laptop.path("config").exists());
        assert_eq!(fs::read_dir(first.join("cache")).expect("a directory").count(), 0);
    };
    assert_unchanged(&with_packages, 3, "No route to host");
    let second = laptop.add_server(&machines[1]);
    assert_unchanged(init, 1, "root@m1 lacks the packages cluster-manager, clusterctl");
    assert_unchanged(
        "cluster init --ssh root@m1 --packages packages",
        1,
        "has no package cluster-worker",
    );
    write_script(
        &second.join("sudo"),
        "#!/bin/sh\necho sudo: a password is required >&2; exit 1\n",
    );
    for (program, output, expected) in [
        ("id", "1000", "root@m2: this user cannot become root"),
        (
            "dpkg",
            "arm64",
            "root@m2: the machine is arm64, but packages has cluster-manager only for amd64",
        ),
        ("uname", "m1", "has the host name `m1`"),
    ] {
        write_script(&second.join(program), &format!("#!/bin/sh\necho {output}\n"));
        assert_unchanged(&with_packages, 1, expected);
        fs::remove_file(second.join(program)).expect("the mock is removed");
        laptop.add_server(&machines[1]);
    }
    let url = serve_release(&laptop.path("packages"));
    fs::write(laptop.path("packages/clusterctl_1-1_amd64.deb"), "damaged").expect("a file");
    assert_unchanged(&format!("{init} --packages {url}"), 1, "does not match SHA256SUMS");
}

#[test]
fn one_server_grows_to_three_and_failed_commands_resume() {
    let (laptop, machines) = (Laptop::new(), ["m1", "m2", "m3"].map(ManagerHost::new));
    let servers = machines.each_ref().map(|machine| laptop.add_server(machine));
    let url = serve_release(&laptop.path("packages"));
    let init = format!("cluster init --managers-only --ssh root@m1 --packages {url}");
    laptop.assert_result(
        &init,
        0,
        &["root@m1: installing cluster-manager, clusterctl", "done: 1 manager, 0 workers"],
    );
    // A call as in 0.3.0, on a server that has only the manager's package.
    laptop.assert_result(
        "cluster init --ssh root@m1",
        0,
        &["root@m1 will run no tasks", "done: 1 manager, 0 workers"],
    );

    let add = "node add --role manager root@m2 root@m3 --packages packages";
    fs::write(servers[2].join("apt-fails"), "").expect("a file");
    laptop.assert_result(
        add,
        1,
        &["root@m3: installing the packages failed", "Unmet dependencies", "same command again"],
    );
    fs::remove_file(servers[2].join("apt-fails")).expect("the file is removed");
    for _ in 0..2 {
        laptop.assert_result(add, 0, &["root@m3 is a manager"]);
    }
    laptop.assert_result("manager ls", 0, &["m1", "m2", "m3"]);
    laptop.assert_result(
        "context show",
        0,
        &["root@m1, root@m2, root@m3 (if a direct connection fails)"],
    );
    let calls = fs::read_to_string(laptop.path("ssh-calls")).expect("calls");
    assert!(!calls.contains("CLUSTER-1-"), "no token on a command line: {calls}");

    laptop.assert_result(
        &format!("{add} --node-address m2=192.0.2.2"),
        2,
        &["name one of root@m2"],
    );
    // The server is a member with another address, so its daemon refuses the one that it is given.
    let result = laptop.ctl(&format!("{add} --node-address root@m2=192.0.2.2"));
    let calls = fs::read_to_string(laptop.path("ssh-calls")).expect("calls");
    let with_address: Vec<_> = calls.lines().filter(|call| call.contains("=192.0.2.2")).collect();
    assert!(result.code != 0 && with_address.len() == 1, "{result:?}\n{calls}");
    assert!(with_address[0].starts_with("root@m2: "), "{calls}");
}

/// Starts an SSH server, and makes the laptop's `ssh` the real one. The host `up` leads to the server, and `down` to a
/// closed port. The server does not allow TCP forwarding yet.
fn start_sshd(laptop: &Laptop) -> ProcessGroupGuard {
    for key in ["host", "user"] {
        let mut command = Command::new("ssh-keygen");
        command.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(laptop.path(key));
        assert!(command.status().expect("ssh-keygen starts").success());
    }
    let (dir, port, closed_port) = (laptop.0.path().display(), free_port(), free_port());
    let server_config = format!(
        "ListenAddress 127.0.0.1:{port}\nHostKey {dir}/host\nAuthorizedKeysFile {dir}/user.pub\nStrictModes no\n\
         PidFile none\nPasswordAuthentication no\nForceCommand /bin/false\nAllowTcpForwarding no\n"
    );
    let client_config = format!(
        "Host up\nPort {port}\nHost down\nPort {closed_port}\nHost *\nHostName 127.0.0.1\nUser root\n\
         IdentityFile {dir}/user\nUserKnownHostsFile {dir}/known_hosts\nStrictHostKeyChecking accept-new\n"
    );
    fs::write(laptop.path("sshd_config"), server_config).expect("a file");
    fs::write(laptop.path("ssh_config"), client_config).expect("a file");
    let ssh = cluster_test_programs::require("ssh");
    write_script(
        &laptop.path("ssh"),
        &format!("#!/bin/sh\nexec '{ssh}' -F {dir}/ssh_config \"$@\"\n"),
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &cluster_test_programs::sshd_script(), "sshd", "-D"]);
    command.arg("-E").arg(laptop.path("sshd.log")).arg("-f").arg(laptop.path("sshd_config"));
    let server = ProcessGroupGuard::spawn(command.stdin(Stdio::null())).expect("sshd starts");
    until("sshd listens", HANG_TIMEOUT, || {
        std::net::TcpStream::connect(("127.0.0.1", port)).map_err(|error| error.to_string())
    });
    server
}

#[test]
fn context_connects_through_the_first_working_ssh_host() {
    let (laptop, machine) = (Laptop::new(), ManagerHost::new("m1"));
    laptop.add_server(&machine);
    laptop.assert_result("cluster init --managers-only --ssh root@m1 --packages packages", 0, &[]);
    let sshd = start_sshd(&laptop);
    laptop.assert_result("context update --ssh down", 0, &[]);
    laptop.assert_result(
        "manager ls",
        3,
        &["through down: ", "Connection refused", "`ssh down true`"],
    );
    laptop.assert_result("context update --ssh down,up", 0, &[]);
    laptop.assert_result("manager ls --timeout 60s", 3, &["administratively prohibited"]);
    // The shared login keeps the old setting.
    let settings = fs::read_to_string(laptop.path("sshd_config")).expect("a file");
    fs::write(laptop.path("sshd_config"), settings.replace("Forwarding no", "Forwarding yes"))
        .expect("a file");
    kill(Pid::from_raw(sshd.0.id().cast_signed()), Signal::SIGHUP).expect("sshd runs");
    until("sshd allows forwarding", HANG_TIMEOUT, || {
        let result = laptop.ctl("manager ls --timeout 60s");
        if result.stdout.contains("m1") { Ok(()) } else { Err(result.stderr) }
    });
    // Another configuration gets another shared login.
    let config =
        fs::read_to_string(laptop.path("ssh_config")).expect("a file") + "Compression yes\n";
    fs::write(laptop.path("ssh_config"), &config).expect("a file");
    laptop.assert_result("context renew --timeout 60s", 0, &[]);
    laptop.assert_result("context show", 0, &["down, up"]);
    let logins = || {
        let log = fs::read_to_string(laptop.path("sshd.log")).expect("a log");
        log.matches("Accepted publickey").count()
    };
    // A command that gets no answer within a second also logs in by itself.
    until("a command needs no login", HANG_TIMEOUT, || {
        let before = logins();
        laptop.assert_result("manager ls --timeout 60s", 0, &["m1"]);
        if before > 0 && logins() == before { Ok(()) } else { Err(format!("{before} logins")) }
    });

    let first_logins = logins();

    // Servers ban a client after a few failed logins, so a rejected key is offered only once.
    let rejections = || {
        let log = fs::read_to_string(laptop.path("sshd.log")).expect("a log");
        log.lines().filter(|line| line.starts_with("Invalid user")).count()
    };
    fs::write(laptop.path("ssh_config"), format!("User stranger\n{config}")).expect("a file");
    laptop.assert_result("manager ls --timeout 60s", 3, &["Permission denied"]);
    assert_eq!(rejections(), 1);

    let unshared = "ControlMaster no\nControlPath /nonexistent\n";
    fs::write(laptop.path("ssh_config"), config.clone() + unshared).expect("a file");
    laptop.assert_result("manager ls --timeout 60s", 0, &["m1"]);
    assert!(logins() > first_logins, "the user's own settings apply");
    fs::write(laptop.path("ssh_config"), config).expect("a file");

    machine.unit.kill();
    laptop.assert_result("manager ls --timeout 60s", 3, &["through up: ", "open failed"]);
    laptop.assert_result("context rm cluster", 0, &[]);
    assert_eq!(fs::read_dir(laptop.path("config/contexts")).expect("a directory").count(), 0);
}
