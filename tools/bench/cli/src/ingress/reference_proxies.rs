//! Runs nginx, HAProxy and Caddy on the worker that clients connect to. They are configured like our ingress: the same
//! certificate and number of threads, an access log, `X-Forwarded` headers, keep-alive connections to the task, and no buffering of bodies.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::thread;

use anyhow::{Context, Result, ensure};
use xtask::setup;

use super::ProxyEndpoint;
use super::meter::ProxyMeter;
use super::report::{IngressReport, ProxyKind};
use super::site::{BenchSite, ENTRY_WORKER, LOCAL_TASK_HOST};

/// Addresses of a plain veth pair between the worker and the task. Third-party proxies cannot use the node's router.
const WORKER_VETH_IP: &str = "192.0.2.1";
const TASK_VETH_IP: &str = "192.0.2.2";

struct ReferenceProxy {
    proxy: ProxyKind,
    /// The name of the binary, and of its Debian package.
    binary: &'static str,
    arguments: &'static str,
    /// Configuration template with the placeholders FOLDER, TASK, THREADS, CLEAR_PORT and TLS_PORT.
    config: &'static str,
}

const REFERENCE_PROXIES: [ReferenceProxy; 3] = [
    ReferenceProxy {
        proxy: ProxyKind::Nginx,
        binary: "nginx",
        arguments: "-e stderr -c",
        config: NGINX_CONFIG,
    },
    ReferenceProxy {
        proxy: ProxyKind::Haproxy,
        binary: "haproxy",
        arguments: "-db -f",
        config: HAPROXY_CONFIG,
    },
    ReferenceProxy {
        proxy: ProxyKind::Caddy,
        binary: "caddy",
        arguments: "run --adapter caddyfile --config",
        config: CADDY_CONFIG,
    },
];

const NGINX_CONFIG: &str = "
daemon off; user root; worker_processes THREADS; pid FOLDER/nginx.pid;
events { worker_connections 1000; }
http {
    access_log FOLDER/nginx.log combined buffer=64k flush=1s;
    keepalive_requests 100000000;
    upstream task { server TASK:80; keepalive 64; keepalive_requests 100000000; }
    server {
        listen CLEAR_PORT;
        listen TLS_PORT ssl http2;
        ssl_protocols TLSv1.2 TLSv1.3;
        ssl_certificate FOLDER/site.pem;
        ssl_certificate_key FOLDER/site.key;
        client_max_body_size 0;
        location / {
            proxy_pass http://task;
            proxy_http_version 1.1;
            proxy_buffering off;
            proxy_request_buffering off;
            # Its defaults would move large bodies in pieces of 4k or 8k.
            proxy_buffer_size 64k; proxy_buffers 4 64k; client_body_buffer_size 64k;
            proxy_set_header Connection '';
            proxy_set_header Host $host;
            proxy_set_header X-Forwarded-For $remote_addr;
            proxy_set_header X-Forwarded-Proto $scheme;
            proxy_set_header X-Forwarded-Host $host;
        }
    }
}
";

const HAPROXY_CONFIG: &str = "
global
    maxconn 1000
    nbthread THREADS
    log stdout format raw local0
listen site
    mode http
    log global
    option httplog
    timeout connect 5s
    timeout client 75s
    timeout server 75s
    bind :CLEAR_PORT
    bind :TLS_PORT ssl crt FOLDER/site.both alpn h2,http/1.1
    option forwardfor
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-reuse always
    server task TASK:80
";

const CADDY_CONFIG: &str = "
{
    admin off
    auto_https off
    ocsp_stapling off
    servers {
        protocols h1 h2
    }
}
(site) {
    log {
        output file FOLDER/caddy.log
    }
    reverse_proxy TASK:80 {
        transport http {
            keepalive_idle_conns_per_host 64
        }
    }
}
http://:CLEAR_PORT {
    import site
}
https://:TLS_PORT {
    tls FOLDER/site.pem FOLDER/site.key
    import site
}
";

/// Starts the proxies that are installed; they terminate with the lab. The benchmark does not install them, because
/// Debian would start them at boot.
pub(super) fn start(site: &BenchSite, report: &mut IngressReport) -> Result<Vec<ProxyEndpoint>> {
    create_veth_pair(site)?;
    let cert_and_key = [fs::read(site.file("site.pem"))?, fs::read(site.file("site.key"))?];
    fs::write(site.file("site.both"), cert_and_key.concat())?;
    let mut endpoints = Vec::new();
    for (reference, number) in REFERENCE_PROXIES.iter().zip(1..) {
        let (title, binary) = (reference.proxy.title(), reference.binary);
        if setup::has_binary(binary) {
            endpoints.push(reference.start(site, 8000 + number, 8440 + number).context(title)?);
        } else {
            report.note(&format!(
                "{title} is not installed (`apt install {binary}`), so it was skipped."
            ));
        }
    }
    Ok(endpoints)
}

impl ReferenceProxy {
    fn start(&self, site: &BenchSite, http_port: u16, tls_port: u16) -> Result<ProxyEndpoint> {
        let lab = &site.cluster.lab;
        let config = site.file(&format!("{}.conf", self.binary));
        let threads = ingress_threads().to_string();
        let text = self.config.replace("TASK", TASK_VETH_IP).replace("THREADS", &threads);
        let text = text.replace("CLEAR_PORT", &http_port.to_string());
        let text = text.replace("TLS_PORT", &tls_port.to_string());
        fs::write(&config, text.replace("FOLDER", &lab.dir().to_string_lossy()))?;

        let argv: Vec<&str> = [self.binary].into_iter().chain(self.arguments.split(' ')).collect();
        let mut command = lab.command(ENTRY_WORKER, &argv)?;
        let [stdout_path, stderr_path] =
            ["out", "err"].map(|extension| config.with_extension(extension));
        command.arg(&config).env("GOMAXPROCS", threads).stdin(Stdio::null());
        command.envs(["XDG_CONFIG_HOME", "XDG_DATA_HOME"].map(|name| (name, lab.dir())));
        let mut child = command
            .stdout(File::create(stdout_path)?)
            .stderr(File::create(&stderr_path)?)
            .spawn()?;
        thread::spawn(move || child.wait());

        let (http, https) = ((site.address, http_port).into(), (site.address, tls_port).into());
        site.wait_reachable(LOCAL_TASK_HOST, https)
            .with_context(|| fs::read_to_string(&stderr_path).unwrap_or_default())?;
        let mut processes = lab.processes(ENTRY_WORKER)?;
        processes.retain(|process| process.name == self.binary);
        Ok(ProxyEndpoint {
            proxy: self.proxy,
            host: LOCAL_TASK_HOST,
            http,
            https,
            meter: ProxyMeter::new(&processes, &[])?,
        })
    }
}

/// Returns the number of threads that our ingress has on this host (see `runtime_threads` in the crate `network`).
fn ingress_threads() -> usize {
    (thread::available_parallelism().map_or(1, usize::from) / 2).clamp(1, 4)
}

fn create_veth_pair(site: &BenchSite) -> Result<()> {
    let task_pid = site.cluster.web_process(ENTRY_WORKER)?.pid;
    let script = format!(
        "ip link add plain type veth peer name behind netns {task_pid} &&
         ip address add {WORKER_VETH_IP}/30 dev plain && ip link set plain up &&
         nsenter --target {task_pid} --net sh -c 'ip address add {TASK_VETH_IP}/30 dev behind && ip link set behind up'"
    );
    let run = move || Command::new("sh").args(["-c", &script]).status();
    let status = site.cluster.lab.in_netns(ENTRY_WORKER, run)??;
    ensure!(status.success(), "failed to create the veth pair to the task ({status})");
    Ok(())
}
