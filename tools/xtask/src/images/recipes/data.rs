//! Servers that keep data in a volume.

use crate::images::recipe::{BOOKWORM, Health, PLAIN, Packing, Recipe, Step::*};

pub const POSTGRES: Recipe = Recipe {
    name: "postgres",
    tag: "15",
    from: BOOKWORM,
    layers: &[
        &[
            Apt(&["postgresql-common", "gosu"]),
            Run("echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf"),
            Apt(&["postgresql-15"]),
            // A compiler for long queries, and Debian's own tools around the server.
            Run(
                "rm -rf /usr/lib/postgresql/15/lib/bitcode /usr/lib/*/libLLVM-* /usr/lib/*/libz3.*",
            ),
            Run("rm -rf /usr/share/perl /usr/lib/*/perl /usr/lib/*/libperl.so.* /usr/share/i18n"),
            Run("rm -rf /usr/share/zoneinfo/right /usr/share/man"),
        ],
        &[
            Run("mkdir -p /var/lib/postgresql/data /docker-entrypoint-initdb.d"),
            Run(
                "chown -R postgres:postgres /var/lib/postgresql && chmod 1777 /var/lib/postgresql/data",
            ),
            Run("sed -i \"s/^#listen_addresses = .*/listen_addresses = '*'/\" \
                 /usr/share/postgresql/15/postgresql.conf.sample"),
            Copy(
                "/usr/local/bin/docker-entrypoint.sh",
                0o755,
                include_str!("../files/postgres.sh"),
            ),
        ],
    ],
    env: &[
        (
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/usr/lib/postgresql/15/bin",
        ),
        ("LANG", "C.UTF-8"),
        ("PGDATA", "/var/lib/postgresql/data"),
    ],
    ports: &[5432],
    volumes: &["/var/lib/postgresql/data"],
    entrypoint: &["docker-entrypoint.sh"],
    command: &["postgres"],
    // Ends sessions at once; SIGTERM would wait for them.
    stop_signal: "SIGINT",
    packing: Packing::DockerSave,
    ..PLAIN
};

pub const MARIADB: Recipe = Recipe {
    name: "mariadb",
    tag: "10",
    from: BOOKWORM,
    layers: &[
        &[
            Apt(&["mariadb-server", "gosu"]),
            Run("rm -f /usr/bin/mariadb-embedded /usr/bin/mariabackup"),
        ],
        &[
            Run("rm -rf /var/lib/mysql && install -d -o mysql -g mysql -m 1777 /var/lib/mysql"),
            Copy(
                "/etc/mysql/mariadb.conf.d/99-image.cnf",
                0o644,
                include_str!("../files/mariadb.cnf"),
            ),
            Copy("/usr/local/bin/docker-entrypoint.sh", 0o755, include_str!("../files/mariadb.sh")),
        ],
    ],
    ports: &[3306],
    volumes: &["/var/lib/mysql"],
    entrypoint: &["docker-entrypoint.sh"],
    command: &["mariadbd"],
    packing: Packing::OciZstd,
    ..PLAIN
};

pub const REDIS: Recipe = Recipe {
    name: "redis",
    tag: "7",
    from: BOOKWORM,
    layers: &[
        &[Apt(&["redis-server"])],
        &[
            Run("install -d -o redis -g redis /data"),
            Copy("/usr/local/bin/docker-entrypoint.sh", 0o755, include_str!("../files/redis.sh")),
        ],
    ],
    folder: "/data",
    ports: &[6379],
    volumes: &["/data"],
    entrypoint: &["docker-entrypoint.sh"],
    command: &["redis-server", "--protected-mode", "no"],
    health: Some(Health {
        command: "redis-cli ping | grep -q PONG",
        every_s: 2,
        timeout_s: 2,
        retries: 3,
        start_s: 10,
    }),
    ..PLAIN
};

/// SQLite has no server: each connection gets a shell of its own on the same file.
pub const SQLITE: Recipe = Recipe {
    name: "sqlite",
    tag: "3",
    from: BOOKWORM,
    layers: &[&[Apt(&["sqlite3", "socat"]), Run("mkdir /data")]],
    folder: "/data",
    ports: &[7000],
    volumes: &["/data"],
    command: &["socat", "TCP-LISTEN:7000,fork,reuseaddr", "EXEC:sqlite3 -batch -bail db,stderr"],
    ..PLAIN
};

pub const PROMETHEUS: Recipe = Recipe {
    name: "prometheus",
    tag: "2",
    from: BOOKWORM,
    layers: &[
        &[
            Apt(&["prometheus"]),
            Run("rm -rf /usr/share/javascript /usr/share/nodejs /usr/share/fonts"),
        ],
        &[
            Run("install -d -o nobody -g nogroup /prometheus"),
            Copy("/etc/prometheus/prometheus.yml", 0o644, include_str!("../files/prometheus.yml")),
        ],
    ],
    user: "nobody",
    folder: "/prometheus",
    ports: &[9090],
    volumes: &["/prometheus"],
    entrypoint: &["/usr/bin/prometheus"],
    command: &["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
    packing: Packing::OciGzip,
    ..PLAIN
};

pub const RABBITMQ: Recipe = Recipe {
    name: "rabbitmq",
    tag: "3-management",
    from: BOOKWORM,
    layers: &[
        &[Apt(&["rabbitmq-server", "gosu"])],
        &[
            Run("rm -rf /var/lib/rabbitmq && install -d -o rabbitmq -g rabbitmq /var/lib/rabbitmq"),
            Copy("/etc/rabbitmq/enabled_plugins", 0o644, "[rabbitmq_management].\n"),
            Copy(
                "/usr/local/bin/docker-entrypoint.sh",
                0o755,
                include_str!("../files/rabbitmq.sh"),
            ),
        ],
    ],
    env: &[
        (
            "PATH",
            "/usr/lib/rabbitmq/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        ),
        ("LANG", "C.UTF-8"),
        ("HOME", "/var/lib/rabbitmq"),
        // To the container's log, not to files.
        ("RABBITMQ_LOGS", "-"),
    ],
    ports: &[5672, 15672],
    volumes: &["/var/lib/rabbitmq"],
    entrypoint: &["docker-entrypoint.sh"],
    command: &["rabbitmq-server"],
    ..PLAIN
};
