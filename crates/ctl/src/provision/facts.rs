//! Gathers the facts about a machine that decide whether it can become a node. The packages' own preflight checks
//! follow after the installation.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_client::Error;
use cluster_input::quote::excerpt;

use super::remote::SshSession;
use super::{DaemonRole, Machine};

/// Prints one `NAME=VALUE` line for each fact. A package whose installation was interrupted does not count as installed.
/// The script needs no root, because a user who installs nothing may have sudo rules for the daemons only.
const GATHER_SCRIPT: &str = r#"
sudo="sudo -n"
if [ "$(id -u)" = 0 ]; then sudo=; fi
if $sudo true 2>/dev/null; then echo root=yes; fi
echo "hostname=$(uname -n)"
echo "system=$(uname -s) $(uname -m)"
if command -v apt-get >/dev/null; then echo "architecture=$(dpkg --print-architecture)"; fi
if [ -d /run/systemd/system ]; then echo systemd=yes; fi
if [ -d /var/cache/clusterctl-packages ]; then echo installing=yes; fi
echo "boot=$(cat /proc/sys/kernel/random/boot_id)"
echo "uptime=$(cut -d . -f 1 /proc/uptime)"
kernel=$(uname -r)
flavour=$(echo "$kernel" | sed -E 's/^([0-9][^-]*-)+//')
newest=$(ls /boot/vmlinuz-* 2>/dev/null | grep -E "vmlinuz-([0-9][^-]*-)+$flavour\$" | sort -V | tail -n 1)
if [ -e /run/reboot-required ] || { [ -e "/boot/vmlinuz-$kernel" ] && [ "${newest:-/boot/vmlinuz-$kernel}" != "/boot/vmlinuz-$kernel" ]; }; then
    echo needs-reboot=yes
fi
for program in cluster-manager cluster-worker clusterctl; do
    case $(dpkg-query --show --showformat '${db:Status-Status}' $program 2>/dev/null) in
    '' | installed | not-installed | config-files)
        if command -v $program >/dev/null; then echo "program.$program=yes"; fi ;;
    esac
    echo "package.$program=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' $program 2>/dev/null)"
    if systemctl is-active --quiet $program 2>/dev/null; then echo "active.$program=yes"; fi
    if $sudo test -e /var/lib/$program/duplicate 2>/dev/null; then continue; fi
    if $sudo test -e /var/lib/$program/identity.json 2>/dev/null; then echo "identity.$program=yes"; fi
    echo "id.$program=$($sudo sed -n 's/.*"node_id": *"\([a-z0-9]*\)".*/\1/p' /var/lib/$program/identity.json 2>/dev/null)"
done
"#;

#[derive(Debug, Default)]
pub struct MachineFacts(BTreeMap<String, String>);

impl MachineFacts {
    pub async fn gather(ssh: &SshSession) -> Result<Self, Error> {
        let output = ssh.run_as_user("inspecting the machine", GATHER_SCRIPT);
        Ok(Self::parse(&output.await?))
    }

    /// Lines that are not facts are ignored, because a login script may print a greeting.
    pub fn parse(output: &str) -> Self {
        let pairs = output.lines().filter_map(|line| line.split_once('='));
        Self(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the host name, which becomes the name of the node.
    pub fn hostname(&self) -> &str {
        self.get("hostname")
    }

    /// Returns Debian's name for the architecture, such as `amd64`. It is empty on a system without apt.
    pub fn architecture(&self) -> &str {
        self.get("architecture")
    }

    pub fn has_program(&self, program: &str) -> bool {
        self.0.contains_key(&format!("program.{program}"))
    }

    /// Returns whether an installation over SSH has begun and not finished, so that its upload directory still exists.
    pub fn has_unfinished_installation(&self) -> bool {
        self.0.contains_key("installing")
    }

    /// Returns the id of the node in the daemon's default data directory, or an empty string.
    pub fn node_id(&self, role: DaemonRole) -> &str {
        self.get(&format!("id.{}", role.program()))
    }

    pub fn is_running(&self, role: DaemonRole) -> bool {
        !self.get(&format!("active.{}", role.program())).is_empty()
    }

    /// Returns the version of a package, and whether its installation is complete.
    pub fn package(&self, name: &str) -> Option<(&str, bool)> {
        let (status, version) = self.get(&format!("package.{name}")).split_once(' ')?;
        (!["not-installed", "config-files"].contains(&status))
            .then_some((version, status == "installed"))
    }

    pub fn boot_id(&self) -> &str {
        self.get("boot")
    }

    pub fn uptime(&self) -> Option<Duration> {
        self.get("uptime").parse().ok().map(Duration::from_secs)
    }

    pub fn needs_reboot(&self) -> bool {
        self.0.contains_key("needs-reboot")
    }

    /// Returns whether the daemon's default data directory has the certificate of a cluster, and is not a refused copy.
    pub fn is_member(&self, role: DaemonRole) -> bool {
        self.0.contains_key(&format!("identity.{}", role.program()))
    }
}

/// Checks that the packages can be installed on `machine`, and that no other of `all` machines has its host name.
pub(super) fn check_installable(machine: &Machine, all: &[Machine]) -> Result<(), Error> {
    let (host, facts) = (&machine.ssh.host, &machine.facts);
    if facts.get("root").is_empty() {
        return Err(Error::refused(format!("{host}: this user cannot become root"))
            .hint("log in as root, or as a user for whom `sudo` needs no password"));
    }
    if facts.architecture().is_empty() {
        let system = excerpt(facts.get("system"));
        return Err(Error::refused(format!(
            "{host} ({system}) does not have apt, which installs the packages"
        ))
        .hint("install them there as docs/reference/setup.md describes, then run the same command again"));
    }
    if facts.get("systemd").is_empty() {
        return Err(Error::refused(format!(
            "{host} does not run systemd, which starts the daemons"
        ))
        .hint("use a server or a virtual machine, not a container"));
    }
    let has_same_name =
        |other: &&Machine| other.ssh.host != *host && other.facts.hostname() == facts.hostname();
    match all.iter().find(has_same_name) {
        Some(other) => Err(name_conflict(machine, &other.ssh.host)),
        None => Ok(()),
    }
}

/// Returns the error for a machine whose host name `other` has too.
pub fn name_conflict(machine: &Machine, other: &str) -> Error {
    let (host, name) = (&machine.ssh.host, excerpt(machine.facts.hostname()));
    Error::refused(format!("{host} has the host name `{name}`, and so has {other}")).hint(format!(
        "nodes are named after their machines; rename one, for example with `ssh {host} hostnamectl set-hostname NAME`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(host: &str, facts: &str) -> Machine {
        let (ssh, roles) = (SshSession::new("ssh".as_ref(), host), vec![DaemonRole::Worker]);
        Machine { ssh, facts: MachineFacts::parse(facts), roles }
    }

    #[test]
    fn unsuitable_machines_are_refused() {
        const DEBIAN: &str = "Welcome!\nroot=yes\nhostname=a\narchitecture=amd64\nsystemd=yes\n";
        let check = |facts: &str, other: &str| {
            let all = [machine("root@1", facts), machine("root@2", other)];
            check_installable(&all[0], &all).map_err(|error| error.message)
        };
        assert_eq!(check(DEBIAN, "hostname=b"), Ok(()));
        for (facts, other, expected) in [
            (DEBIAN, DEBIAN, "host name `a`, and so has root@2"),
            ("", "", "cannot become root"),
            ("root=yes\nsystem=Darwin arm64", "", "(Darwin arm64) does not have apt"),
            ("root=yes\narchitecture=amd64", "", "does not run systemd"),
        ] {
            let message = check(facts, other).unwrap_err();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn client_is_installed_only_with_a_daemon() {
        assert_eq!(machine("a", "").missing_packages(), ["cluster-worker", "clusterctl"]);
        assert_eq!(machine("a", "program.clusterctl=yes").missing_packages(), ["cluster-worker"]);
        assert!(machine("a", "program.cluster-worker=yes").missing_packages().is_empty());
    }
}
