//! What real containers and a real registry need on the machine, and getting it.

pub mod conda;
pub mod docker_clients;
pub mod python;

use std::env;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::cargo;

/// A program, the Debian package that has it, and what it is for.
pub struct Tool {
    /// Its name, or for a library the path of one of its files.
    pub program: &'static str,
    pub package: &'static str,
    pub purpose: &'static str,
}

/// What a lab needs.
pub const LAB: &[Tool] = &[
    Tool { program: "ip", package: "iproute2", purpose: "the lab's network" },
    Tool { program: "nft", package: "nftables", purpose: "published ports and partitions" },
    Tool { program: "curl", package: "curl", purpose: "asking the web app" },
    Tool { program: "rsync", package: "rsync", purpose: "moving volumes between nodes" },
    Tool { program: "btrfs", package: "btrfs-progs", purpose: "second copies and snapshots" },
    Tool { program: "restic", package: "restic", purpose: "backups" },
];

/// What virtual machines need on top of a lab.
pub const MACHINES: &[Tool] = &[
    Tool {
        program: "qemu-system-x86_64",
        package: "qemu-system-x86",
        purpose: "running virtual machines",
    },
    Tool { program: "qemu-img", package: "qemu-utils", purpose: "the machines' disks" },
    Tool { program: "mmdebstrap", package: "mmdebstrap", purpose: "the machines' system" },
    Tool { program: "mke2fs", package: "e2fsprogs", purpose: "the machines' file system" },
    Tool { program: "ssh", package: "openssh-client", purpose: "getting into the machines" },
];

/// What counts instructions.
pub const VALGRIND: &[Tool] =
    &[Tool { program: "valgrind", package: "valgrind", purpose: "counting instructions" }];

/// What the tests need on top.
pub const TESTS: &[Tool] = &[
    Tool {
        program: "docker-registry",
        package: "docker-registry",
        purpose: "pulling from a real registry",
    },
    Tool { program: "runc", package: "runc", purpose: "the second container backend" },
    Tool {
        program: "update-ca-certificates",
        package: "ca-certificates",
        purpose: "the registry client's roots of trust",
    },
    Tool {
        program: "busybox",
        package: "busybox-static",
        purpose: "images of the runtime's tests",
    },
    // Debian's package has no service, so nothing starts.
    Tool { program: "pebble", package: "pebble", purpose: "ordering from a real ACME server" },
    Tool { program: "iptables", package: "iptables", purpose: "packet filters of other programs" },
    Tool {
        program: "wireguard-go",
        package: "wireguard-go",
        purpose: "encrypted networks where the kernel has no WireGuard",
    },
];

/// What makes certificates and load for routes.
pub const HTTP: &[Tool] = &[
    Tool { program: "openssl", package: "openssl", purpose: "certificates as users have them" },
    Tool { program: "h2load", package: "nghttp2-client", purpose: "load on routes" },
];

/// Other visitors of routes. None of these packages has a daemon.
pub const VISITORS: &[Tool] = &[
    Tool { program: "chromium", package: "chromium", purpose: "opening a page by its name" },
    Tool { program: "certutil", package: "libnss3-tools", purpose: "the browser's roots of trust" },
    Tool {
        program: "/usr/lib/python3/dist-packages/websockets/__init__.py",
        package: "python3-websockets",
        purpose: "WebSockets through routes",
    },
    Tool {
        program: "/usr/lib/python3/dist-packages/grpc/__init__.py",
        package: "python3-grpcio",
        purpose: "gRPC through routes",
    },
];

/// Clients of databases, and what serves their backups.
pub const DATA: &[Tool] = &[
    Tool { program: "psql", package: "postgresql-client", purpose: "load on PostgreSQL" },
    Tool { program: "mariadb", package: "mariadb-client-core", purpose: "load on MariaDB" },
    Tool { program: "redis-cli", package: "redis-tools", purpose: "load on Redis" },
    Tool { program: "socat", package: "socat", purpose: "reaching SQLite and the S3 server" },
    Tool { program: "sshd", package: SSH_SERVER, purpose: "backups over SFTP" },
    Tool { program: "ssh", package: "openssh-client", purpose: "backups over SFTP" },
];
const SSH_SERVER: &str = "openssh-server";
/// While this file exists, Debian does not start the server.
const SSH_SERVER_OFF: &str = "/etc/ssh/sshd_not_to_be_run";

/// What reads metrics, and what receives alerts and logs.
pub const MONITORING: &[Tool] = &[
    Tool { program: "prometheus", package: "prometheus", purpose: "scraping nodes, testing rules" },
    Tool {
        program: "prometheus-node-exporter",
        package: "prometheus-node-exporter",
        purpose: "metrics to compare with",
    },
    Tool {
        program: "/usr/lib/python3/dist-packages/aiosmtpd/__init__.py",
        package: "python3-aiosmtpd",
        purpose: "alerts by mail",
    },
    Tool { program: "rsyslogd", package: "rsyslog", purpose: "logs by syslog" },
    Tool {
        program: "/var/lib/dpkg/info/rsyslog-gnutls.list",
        package: "rsyslog-gnutls",
        purpose: "syslog over TLS",
    },
];

/// Docker itself: what users move in from, what our answers are compared with, and its clients.
pub const DOCKER: &[Tool] = &[
    Tool { program: "dockerd", package: "docker.io", purpose: "a Swarm to move in from" },
    Tool { program: "ps", package: "procps", purpose: "dockerd lists processes with it" },
    Tool {
        program: "/usr/bin/docker-compose",
        package: "docker-compose",
        purpose: "a Compose project to move in",
    },
];

/// Packages that Debian starts a service for, of the same name and mostly on all addresses. The tests start their own.
const SERVICES: &[&str] = &["docker-registry", "prometheus", "prometheus-node-exporter", "rsyslog"];

/// Firewalls that tests start in networks of their own. Debian starts them with the machine, too, which may cut it off:
/// they are installed only where no systemd runs, as in containers.
pub fn firewalls() -> &'static [Tool] {
    const ALL: &[Tool] = &[
        Tool { program: "ufw", package: "ufw", purpose: "tests beside it" },
        Tool { program: "firewalld", package: "firewalld", purpose: "tests beside it" },
    ];
    if Path::new("/run/systemd/system").is_dir() { &[] } else { ALL }
}

/// Installs what is missing; without root or apt it says precisely what to install.
pub fn ensure(tools: &[&[Tool]]) -> Result<()> {
    if !is_root() {
        bail!(
            "real containers, namespaces and port 80 need root: run it again as root (`sudo -E env PATH=$PATH cargo xtask …`)"
        );
    }
    programs(tools)
}

/// The same for what needs no root once it is installed.
pub fn programs(tools: &[&[Tool]]) -> Result<()> {
    let missing: Vec<&Tool> =
        tools.iter().copied().flatten().filter(|tool| !installed(tool.program)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    for tool in &missing {
        eprintln!(
            "    {} is missing (package {}), needed for {}",
            tool.program, tool.package, tool.purpose
        );
    }
    let packages: Vec<_> = missing.iter().map(|tool| tool.package).collect();
    if !is_root() {
        bail!("install them as root: `apt-get install {}`", packages.join(" "));
    }
    if !installed("apt-get") {
        bail!("this machine has no apt: install {} yourself", packages.join(", "));
    }
    without_services(&packages, || without_ssh_server(&packages, || install(&packages)))?;
    let still: Vec<_> =
        missing.iter().filter(|tool| !installed(tool.program)).map(|tool| tool.program).collect();
    if !still.is_empty() {
        bail!("{} still missing after installing {}", still.join(", "), packages.join(", "));
    }
    Ok(())
}

fn install(packages: &[&str]) -> Result<()> {
    let apt = |args: &[&str]| {
        let mut command = Command::new("apt-get");
        command.args(args).env("DEBIAN_FRONTEND", "noninteractive").stdout(Stdio::null());
        command
    };
    // rsyslog would replace another syslog daemon.
    let mut args = vec!["install", "--yes", "--no-install-recommends", "--no-remove"];
    args.extend(packages);
    // Lists may be absent or stale on a fresh machine; only then is the slow update worth it.
    if cargo::run(apt(&args).stderr(Stdio::null())).is_ok() {
        return Ok(());
    }
    cargo::run(&mut apt(&["update"]))?;
    cargo::run(&mut apt(&args))
}

/// A masked service is not started. The mask is in `/run`, so one that an interruption leaves ends with the next boot.
fn without_services(packages: &[&str], install: impl FnOnce() -> Result<()>) -> Result<()> {
    let services: Vec<&str> = SERVICES.iter().copied().filter(|it| packages.contains(it)).collect();
    let mask = |verb: &str| match services.is_empty() || !Path::new("/run/systemd/system").is_dir()
    {
        true => Ok(()),
        false => cargo::run(Command::new("systemctl").args([verb, "--runtime"]).args(&services)),
    };
    mask("mask")?;
    let installed = install();
    let unmasked = mask("unmask");
    services.iter().for_each(|service| keep_quiet(packages, service, service));
    installed.and(unmasked)
}

/// An SSH server would let people into this machine, so it must not run even for a moment.
fn without_ssh_server(packages: &[&str], install: impl FnOnce() -> Result<()>) -> Result<()> {
    if !packages.contains(&SSH_SERVER) || Path::new(SSH_SERVER_OFF).exists() {
        return install();
    }
    fs::create_dir_all("/etc/ssh")
        .and_then(|()| fs::write(SSH_SERVER_OFF, ""))
        .with_context(|| format!("writing {SSH_SERVER_OFF}"))?;
    let installed = install();
    keep_quiet(packages, SSH_SERVER, "ssh");
    fs::remove_file(SSH_SERVER_OFF).with_context(|| format!("removing {SSH_SERVER_OFF}"))?;
    installed
}

/// Debian starts a server on all addresses when its package is installed; the tests start
/// their own, and a test command has no business leaving a service behind.
fn keep_quiet(installed_now: &[&str], package: &str, service: &str) {
    if installed_now.contains(&package) && installed("systemctl") {
        let now = Path::new("/run/systemd/system").is_dir().then_some("--now");
        let _ = Command::new("systemctl").arg("disable").args(now).arg(service).status();
    }
}

pub fn installed(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let sbin = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(Into::into);
    env::split_paths(&path).chain(sbin).any(|folder| folder.join(program).is_file())
}

fn is_root() -> bool {
    // Effective ids are the second of the four that the kernel lists.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let uids = status.lines().find_map(|line| line.strip_prefix("Uid:"));
    uids.and_then(|uids| uids.split_ascii_whitespace().nth(1)) == Some("0")
}
