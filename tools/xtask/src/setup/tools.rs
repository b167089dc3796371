//! The Debian packages that commands and test suites need.

use std::path::Path;

/// A program, its Debian package, and its purpose.
pub struct Tool {
    /// The tool is present if this program is in `PATH`, or if the package is installed. It is empty for a library.
    pub program: &'static str,
    pub package: &'static str,
    pub purpose: &'static str,
}

/// Packages that are unpacked below the target directory instead of being installed, with patterns for their versions.
///
/// Installing them would start a system service, or replace the machine's own busybox. The patterns match
/// Debian 12. They leave Debian's revision open, because a security update removes the previous one from the mirrors.
/// Their dependencies are not resolved, so the lists below name the libraries that a minimal system lacks.
pub const UNPACKED: &[(&str, &str)] = &[
    ("busybox-static", "*"),
    ("containerd", "1.6.20*"),
    ("docker-registry", "2.8.2*"),
    ("docker.io", "20.10.24*"),
    ("openssh-server", "1:9.2p1*"),
    ("prometheus", "2.42.0*"),
    ("prometheus-node-exporter", "1.5.0*"),
    ("rsyslog", "8.2302.0*"),
    ("rsyslog-gnutls", "8.2302.0*"),
    ("tini", "0.19.0*"),
];

/// The programs that a lab needs.
pub const LAB: &[Tool] = &[
    Tool { program: "ip", package: "iproute2", purpose: "the lab's network" },
    Tool { program: "nft", package: "nftables", purpose: "published ports and partitions" },
    Tool { program: "curl", package: "curl", purpose: "asking the web app" },
    Tool { program: "rsync", package: "rsync", purpose: "moving volumes between nodes" },
    Tool { program: "btrfs", package: "btrfs-progs", purpose: "second copies and snapshots" },
    Tool { program: "restic", package: "restic", purpose: "backups" },
];

/// The programs that virtual machines need in addition to [`LAB`].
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

/// The program that counts instructions.
pub const VALGRIND: &[Tool] =
    &[Tool { program: "valgrind", package: "valgrind", purpose: "counting instructions" }];

/// The programs that the default tests need in addition to [`LAB`].
pub const BASIC: &[Tool] = &[
    Tool {
        program: "busybox",
        package: "busybox-static",
        purpose: "the images of test containers",
    },
    Tool { program: "mkfs.ext4", package: "e2fsprogs", purpose: "volumes with a size" },
    Tool { program: "losetup", package: "mount", purpose: "volumes with a size" },
    Tool { program: "kill", package: "procps", purpose: "sending signals to daemons" },
    Tool { program: "openssl", package: "openssl", purpose: "certificates as users create them" },
    Tool {
        program: "update-ca-certificates",
        package: "ca-certificates",
        purpose: "the registry client's roots of trust",
    },
];

/// A real registry.
pub const REGISTRY: &[Tool] = &[Tool {
    program: "docker-registry",
    package: "docker-registry",
    purpose: "pulling from a real registry",
}];

/// The decompressor for the programs of earlier releases.
pub const XZ: &[Tool] =
    &[Tool { program: "xz", package: "xz-utils", purpose: "unpacking earlier releases" }];

/// The alternative container backend.
pub const RUNC: &[Tool] =
    &[Tool { program: "runc", package: "runc", purpose: "the second container backend" }];

/// An ACME server and a packet filter. None of these packages has a service.
pub const NETWORK: &[Tool] = &[
    Tool { program: "pebble", package: "pebble", purpose: "ordering from a real ACME server" },
    Tool { program: "iptables", package: "iptables", purpose: "packet filters of other programs" },
];

/// The encryption for kernels without WireGuard.
pub const WIREGUARD: &[Tool] =
    &[Tool { program: "wireguard-go", package: "wireguard-go", purpose: "encrypted networks" }];

/// Programs that create certificates and load for routes.
pub const HTTP: &[Tool] = &[
    Tool { program: "openssl", package: "openssl", purpose: "certificates as users have them" },
    Tool { program: "h2load", package: "nghttp2-client", purpose: "load on routes" },
];

/// A server and a client whose quirks the proxy must tolerate. Only the package `uwsgi` would start a service.
pub const HTTP_PEERS: &[Tool] = &[
    Tool { program: "", package: "uwsgi-plugin-python3", purpose: "uWSGI behind a route" },
    Tool { program: "/usr/bin/git", package: "git", purpose: "pushing through a route" },
];

/// Other visitors of routes. None of these packages has a daemon.
pub const VISITORS: &[Tool] = &[
    Tool { program: "chromium", package: "chromium", purpose: "opening a page by its name" },
    Tool { program: "certutil", package: "libnss3-tools", purpose: "the browser's roots of trust" },
    Tool { program: "", package: "python3-websockets", purpose: "WebSockets through routes" },
    Tool { program: "", package: "python3-grpcio", purpose: "gRPC through routes" },
];

/// Clients of databases, and the servers that receive backups.
pub const DATA: &[Tool] = &[
    Tool { program: "psql", package: "postgresql-client", purpose: "load on PostgreSQL" },
    Tool { program: "mariadb", package: "mariadb-client-core", purpose: "load on MariaDB" },
    Tool { program: "redis-cli", package: "redis-tools", purpose: "load on Redis" },
    Tool { program: "socat", package: "socat", purpose: "reaching SQLite and the S3 server" },
    Tool { program: "sshd", package: "openssh-server", purpose: "backups over SFTP" },
    Tool { program: "", package: "libwrap0", purpose: "sshd" },
    Tool { program: "ssh", package: "openssh-client", purpose: "backups over SFTP" },
];

/// Programs that read and produce metrics.
pub const PROMETHEUS: &[Tool] = &[
    Tool { program: "prometheus", package: "prometheus", purpose: "scraping nodes, testing rules" },
    Tool {
        program: "prometheus-node-exporter",
        package: "prometheus-node-exporter",
        purpose: "metrics to compare with",
    },
];

/// Programs that receive alerts and logs.
pub const RECEIVERS: &[Tool] = &[
    Tool { program: "", package: "python3-aiosmtpd", purpose: "alerts by mail" },
    Tool { program: "rsyslogd", package: "rsyslog", purpose: "logs by syslog" },
    Tool { program: "", package: "rsyslog-gnutls", purpose: "syslog over TLS" },
    Tool { program: "", package: "libestr0", purpose: "rsyslogd" },
    Tool { program: "", package: "libfastjson4", purpose: "rsyslogd" },
];

/// Docker and its clients: the source of imports, and the reference for our API responses.
pub const DOCKER: &[Tool] = &[
    Tool { program: "dockerd", package: "docker.io", purpose: "a Swarm to move in from" },
    Tool { program: "containerd", package: "containerd", purpose: "dockerd" },
    Tool { program: "tini", package: "tini", purpose: "dockerd" },
    Tool { program: "runc", package: "runc", purpose: "dockerd" },
    Tool { program: "iptables", package: "iptables", purpose: "dockerd" },
    Tool { program: "", package: "libdevmapper1.02.1", purpose: "dockerd" },
    Tool {
        program: "/usr/bin/docker-compose",
        package: "docker-compose",
        purpose: "a Compose project to move in",
    },
];

/// Firewalls that tests start in networks of their own. Debian starts them with the machine, too, which may cut it off:
/// they are installed only where no systemd runs, as in containers.
pub fn firewalls() -> &'static [Tool] {
    const ALL: &[Tool] = &[
        Tool { program: "ufw", package: "ufw", purpose: "tests beside it" },
        Tool { program: "firewalld", package: "firewalld", purpose: "tests beside it" },
    ];
    if Path::new("/run/systemd/system").is_dir() { &[] } else { ALL }
}
