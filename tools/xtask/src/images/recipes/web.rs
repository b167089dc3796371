//! Web servers and reverse proxies.

use crate::images::recipe::{
    ArchiveFormat, BOOKWORM, BuildStep::*, DEFAULTS, HealthCheck, ImageRecipe,
};

pub const NGINX: ImageRecipe = ImageRecipe {
    name: "nginx",
    from: BOOKWORM,
    layers: &[
        &[
            // ca-certificates contains long file names, and one that is not ASCII.
            Apt(&["nginx", "gettext-base", "ca-certificates"]),
            Run("ln -sf /dev/stdout /var/log/nginx/access.log"),
            Run("ln -sf /dev/stderr /var/log/nginx/error.log"),
        ],
        // Remove unwanted files of the package. They are in an earlier layer, so this layer has whiteouts.
        &[Run("rm -rf /etc/nginx/sites-* /var/www/html")],
        &[
            Copy("/etc/nginx/nginx.conf", 0o644, include_str!("../files/nginx.conf")),
            Copy(
                "/etc/nginx/conf.d/default.conf",
                0o644,
                include_str!("../files/nginx-default.conf"),
            ),
            Copy("/docker-entrypoint.sh", 0o755, include_str!("../files/nginx.sh")),
        ],
    ],
    ports: &[80],
    entrypoint: &["/docker-entrypoint.sh"],
    command: &["nginx", "-g", "daemon off;"],
    stop_signal: "SIGQUIT",
    archive_format: ArchiveFormat::OciGzip,
    ..DEFAULTS
};

pub const HTTPD: ImageRecipe = ImageRecipe {
    name: "httpd",
    from: BOOKWORM,
    layers: &[
        &[
            Apt(&["apache2"]),
            Run("ln -sf /dev/stdout /var/log/apache2/access.log"),
            Run("ln -sf /dev/stdout /var/log/apache2/other_vhosts_access.log"),
            Run("ln -sf /dev/stderr /var/log/apache2/error.log"),
            Run("echo ServerName localhost >/etc/apache2/conf-enabled/name.conf"),
        ],
        &[
            Run("rm -rf /var/www/html && mkdir /var/www/html"),
            Copy(
                "/var/www/html/index.html",
                0o644,
                "<html><body><h1>It works!</h1></body></html>\n",
            ),
            Copy("/usr/local/bin/httpd-foreground", 0o755, include_str!("../files/httpd.sh")),
        ],
    ],
    working_dir: "/var/www/html",
    ports: &[80],
    command: &["httpd-foreground"],
    stop_signal: "SIGWINCH",
    ..DEFAULTS
};

/// Like the official image, this one needs a configuration that is mounted at `/usr/local/etc/haproxy`.
pub const HAPROXY: ImageRecipe = ImageRecipe {
    name: "haproxy",
    from: BOOKWORM,
    layers: &[&[Apt(&["haproxy"]), Run("mkdir -p /usr/local/etc/haproxy")]],
    user: "haproxy",
    working_dir: "/var/lib/haproxy",
    command: &["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"],
    stop_signal: "SIGUSR1",
    health: Some(HealthCheck {
        command: "haproxy -c -q -f /usr/local/etc/haproxy/haproxy.cfg",
        interval_secs: 5,
        timeout_secs: 5,
        retries: 3,
        start_period_secs: 0,
    }),
    archive_format: ArchiveFormat::OciZstd,
    ..DEFAULTS
};
