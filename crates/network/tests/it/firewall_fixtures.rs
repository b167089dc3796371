//! Fixtures for ufw and firewalld with the default configuration of Debian 12. A fixture runs the real program if it is
//! installed, or loads rules recorded with `iptables-save -t filter` and `nft -j list ruleset`.
//!
//! The fixtures are used only in a test's own namespaces, and never touch the real host's firewall.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::netns::sh;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirewallKind {
    Ufw,
    Firewalld,
}

/// A firewall in the network namespace in which the fixture was created.
pub struct TestFirewall {
    /// Whether suggested commands are run as they are, instead of replaying their recorded effect.
    is_real: bool,
    _daemons: Vec<DaemonGuard>,
}

/// Commands that notices suggest, each with a command that reproduces its recorded effect.
const RECORDED_COMMANDS: [(&str, &str); 9] = [
    ("ufw allow 7101/tcp", "iptables-nft -A ufw-user-input -p tcp -m tcp --dport 7101 -j ACCEPT"),
    (
        "ufw allow 7102:7103/udp",
        "iptables-nft -A ufw-user-input -p udp -m multiport --dports 7102:7103 -j ACCEPT",
    ),
    ("ufw allow in on cluster0", "iptables-nft -A ufw-user-input -i cluster0 -j ACCEPT"),
    ("ufw allow in on cluster-out", "iptables-nft -A ufw-user-input -i cluster-out -j ACCEPT"),
    ("ufw route allow in on cluster0", "iptables-nft -A ufw-user-forward -i cluster0 -j ACCEPT"),
    (
        "firewall-cmd --permanent --zone=public --add-port=7101/tcp && firewall-cmd --reload",
        "nft add rule inet firewalld filter_IN_public_allow tcp dport 7101 accept",
    ),
    (
        "firewall-cmd --permanent --zone=public --add-port=7102-7103/udp && firewall-cmd --reload",
        "nft add rule inet firewalld filter_IN_public_allow udp dport 7102-7103 accept",
    ),
    (
        "firewall-cmd --permanent --zone=trusted --add-interface=cluster0 && firewall-cmd --reload",
        "for hook in INPUT FORWARD; do \
         nft insert rule inet firewalld filter_${hook}_ZONES iifname cluster0 accept; done",
    ),
    (
        "firewall-cmd --permanent --zone=trusted --add-interface=cluster-out && firewall-cmd --reload",
        "for hook in INPUT FORWARD; do \
         nft insert rule inet firewalld filter_${hook}_ZONES iifname cluster-out accept; done",
    ),
];

impl TestFirewall {
    /// Loads only the recorded rules. Calls to `ufw` or `firewall-cmd` find no running firewall.
    pub fn load_recorded(kind: FirewallKind) -> Self {
        let rules_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/firewalls");
        hide_host_sockets();
        sh(&match kind {
            FirewallKind::Ufw => format!("iptables-nft-restore < '{rules_dir}'/ufw.save"),
            FirewallKind::Firewalld => format!("nft -j -f '{rules_dir}'/firewalld.json"),
        });
        TestFirewall { is_real: false, _daemons: Vec::new() }
    }

    /// Runs a command that loads an administrator's custom rules.
    pub fn load_custom(command: &str) -> Self {
        sh(command);
        TestFirewall { is_real: true, _daemons: Vec::new() }
    }

    /// Starts the real firewall with its defaults, using copies of its files in `dir`. Returns `None` if it is not
    /// installed.
    pub fn start_real(kind: FirewallKind, dir: &Path) -> Option<Self> {
        let (program, files) = match kind {
            FirewallKind::Ufw => ("ufw", &["/etc/ufw", "/etc/default/ufw"][..]),
            FirewallKind::Firewalld => ("firewalld", &["/etc/firewalld"][..]),
        };
        if !Path::new("/usr/sbin").join(program).exists() {
            eprintln!("SKIPPED: {program} is not installed");
            return None;
        }
        if kind == FirewallKind::Firewalld {
            sh("mkdir -p /run/dbus /run/firewalld");
        }
        hide_host_sockets();
        for (index, path) in files.iter().enumerate() {
            let copy = dir.join(format!("private{index}")).display().to_string();
            sh(&format!("cp -a {path} {copy} && mount --bind {copy} {path}"));
        }
        let daemons = match kind {
            FirewallKind::Ufw => {
                sh("ufw --force enable");
                Vec::new()
            }
            FirewallKind::Firewalld => {
                let bus =
                    DaemonGuard::start("dbus-daemon", &["--system", "--nofork", "--nopidfile"]);
                let firewalld = DaemonGuard::start("firewalld", &["--nofork", "--nopid"]);
                sh("n=0; until firewall-cmd --state; do \
                    n=$((n+1)); [ $n -lt 100 ] || exit 1; sleep 0.2; done");
                vec![bus, firewalld]
            }
        };
        Some(TestFirewall { is_real: true, _daemons: daemons })
    }

    /// Runs the command that a notice suggests, as a user would.
    pub fn run_command(&self, command: &str) {
        let recorded = || RECORDED_COMMANDS.iter().find(|(suggested, _)| *suggested == command);
        sh(if self.is_real {
            command
        } else {
            recorded().unwrap_or_else(|| panic!("no recorded effect for `{command}`")).1
        });
    }
}

/// Hides the host's sockets. Otherwise `firewall-cmd` would reach the real host's firewalld over D-Bus.
fn hide_host_sockets() {
    sh("for folder in /run/dbus /run/firewalld; do \
        [ ! -d $folder ] || mount -t tmpfs none $folder; done");
}

/// Kills the daemon when the test ends, even if it fails.
struct DaemonGuard(Child);

impl DaemonGuard {
    fn start(program: &str, arguments: &[&str]) -> Self {
        let child = Command::new(program).args(arguments).stdout(Stdio::null()).spawn();
        DaemonGuard(child.unwrap())
    }
}

impl Drop for DaemonGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
