//! The cluster under test: three services with routes, and certificates from the benchmark's own CA.

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use cluster_lab::NodeProcess;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use xtask::cluster::LabCluster;

use super::https_client::{self, HttpsClient};
use super::meter::ProxyMeter;
use super::report::ProxyKind;
use super::{ProxyEndpoint, WorkloadSize, retry};

/// The worker that clients connect to.
pub(super) const ENTRY_WORKER: &str = "worker-1";
const OTHER_WORKER: &str = "worker-2";
/// Host name of the route to the task on the entry worker.
pub(super) const LOCAL_TASK_HOST: &str = "near.bench.test";
/// Host name of the route to the same task without TLS.
pub(super) const PLAIN_HTTP_HOST: &str = "clear.bench.test";
const BYPASS_HOST: &str = "bypass.bench.test";
const RELAY_HOST: &str = "relay.bench.test";
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) struct BenchSite<'a> {
    pub cluster: &'a LabCluster,
    pub size: WorkloadSize,
    /// The address of [`ENTRY_WORKER`].
    pub address: IpAddr,
    pub tls: Arc<ClientConfig>,
}

impl<'a> BenchSite<'a> {
    pub fn build(cluster: &'a LabCluster, archive: &Path, size: WorkloadSize) -> Result<Self> {
        cluster.lab.load_image(archive)?;
        let dir = cluster.lab.dir();
        create_certificate(dir, "ca", &[])?;
        let tls = https_client::tls_config(&dir.join("ca.pem"))?;
        let worker = cluster.workers()?.into_iter().find(|(name, _)| name == ENTRY_WORKER);
        let site = Self { cluster, size, address: worker.context("no such worker")?.1, tls };
        // The file is sparse, so it uses no disk space.
        File::create(site.file("upload"))?.set_len(size.transfer_bytes)?;

        let routes =
            [format!("--route={LOCAL_TASK_HOST}"), format!("--route={PLAIN_HTTP_HOST},tls=off")];
        site.create_service("near", ENTRY_WORKER, &[&routes[0], &routes[1]])?;
        for (name, host, is_bypass) in [("bypass", BYPASS_HOST, true), ("relay", RELAY_HOST, false)]
        {
            let label = format!("--label=cluster.unencrypted-routes={is_bypass}");
            cluster.ctl(&["network", "create", "--encrypted=false", &label, name])?;
            site.create_service(
                name,
                OTHER_WORKER,
                &[&format!("--route={host}"), "--network", name],
            )?;
        }
        let names = format!("DNS:{LOCAL_TASK_HOST},DNS:{BYPASS_HOST},DNS:{RELAY_HOST}");
        let [certificate, key] = site.issue_certificate("site", &names)?;
        for host in [LOCAL_TASK_HOST, BYPASS_HOST, RELAY_HOST] {
            cluster.ctl(&["route", "cert", host, "--cert", &certificate, "--key", &key])?;
        }
        Ok(site)
    }

    /// Returns the path of a file in the lab's directory, which all nodes share.
    pub fn file(&self, name: &str) -> PathBuf {
        self.cluster.lab.dir().join(name)
    }

    fn create_service(&self, name: &str, node: &str, options: &[&str]) -> Result<String> {
        let constraint = format!("--constraint=node.hostname=={node}");
        self.cluster.ctl(
            &[&["service", "create", "--name", name], options, &[&constraint, "web:1"]].concat(),
        )
    }

    fn issue_certificate(&self, name: &str, alt_names: &str) -> Result<[String; 2]> {
        let alt_names = format!("subjectAltName={alt_names}");
        let signer = ["-CA", "ca.pem", "-CAkey", "ca.key"];
        let extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", &alt_names];
        create_certificate(self.cluster.lab.dir(), name, &[signer, extensions].concat())
    }

    /// Waits until our ingress responds, and returns its endpoint.
    pub fn endpoint(&self, proxy: ProxyKind) -> Result<ProxyEndpoint> {
        let host = match proxy {
            ProxyKind::IngressBypass => BYPASS_HOST,
            ProxyKind::IngressRelay => RELAY_HOST,
            _ => LOCAL_TASK_HOST,
        };
        let (http, https) = ((self.address, 80).into(), (self.address, 443).into());
        self.wait_reachable(host, https)?;
        let mut relays = self.find_processes(ENTRY_WORKER, "traffic")?;
        if host != LOCAL_TASK_HOST {
            relays.extend(self.find_processes(OTHER_WORKER, "traffic")?);
        }
        let meter = ProxyMeter::new(&self.find_processes(ENTRY_WORKER, "ingress")?, &relays)?;
        Ok(ProxyEndpoint { proxy, host, http, https, meter })
    }

    /// Waits for the first successful response.
    pub fn wait_reachable(&self, host: &'static str, address: SocketAddr) -> Result<()> {
        let tls = self.tls.clone();
        self.cluster.lab.in_netns("client", move || {
            retry(&format!("a response from {address}"), || {
                HttpsClient::connect(&tls, host, address)?.send_request()
            })
        })?
    }

    fn find_processes(&self, node: &str, subcommand: &str) -> Result<Vec<NodeProcess>> {
        let mut processes = self.cluster.lab.processes(node)?;
        processes.retain(|process| process.argv.get(1).is_some_and(|arg| arg == subcommand));
        Ok(processes)
    }

    /// Returns the seconds until all workers serve a new route whose certificate is already uploaded.
    pub fn add_route(&self, run: usize) -> Result<f64> {
        let host = format!("new.run{run}.bench.test");
        let wildcard = host.replace("new", "*");
        let [certificate, key] = self.issue_certificate("wildcard", &format!("DNS:{wildcard}"))?;
        self.cluster.ctl(&["route", "cert", &wildcard, "--cert", &certificate, "--key", &key])?;
        let update = ["service", "update", "--detach", "--route-add", &host, "near"];
        self.measure_propagation(&update, &host, &certificate)
    }

    /// Returns the seconds until all workers serve the route from `add_route` with a new certificate.
    pub fn upload_certificate(&self, run: usize) -> Result<f64> {
        let host = format!("new.run{run}.bench.test");
        let [certificate, key] = self.issue_certificate("exact", &format!("DNS:{host}"))?;
        let upload = ["route", "cert", &host, "--cert", &certificate, "--key", &key];
        self.measure_propagation(&upload, &host, &certificate)
    }

    /// Runs a command, and returns the seconds from its start until every worker serves `host` with this certificate.
    fn measure_propagation(&self, command: &[&str], host: &str, certificate: &str) -> Result<f64> {
        let expected = CertificateDer::from_pem_slice(&fs::read(certificate)?)?;
        let (workers, tls, host) = (self.cluster.workers()?, self.tls.clone(), host.to_owned());
        let started = Instant::now();
        let watch = move || {
            for (name, address) in workers {
                let serves = || {
                    let mut client =
                        HttpsClient::connect(&tls, &host, (address, 443).into()).ok()?;
                    client.send_request().ok().filter(|()| client.certificate() == Some(&expected))
                };
                while serves().is_none() {
                    ensure!(
                        started.elapsed() < PROPAGATION_TIMEOUT,
                        "{name} does not serve {host}"
                    );
                    thread::sleep(POLL_INTERVAL);
                }
            }
            Ok(started.elapsed().as_secs_f64())
        };
        let watcher = self.cluster.lab.in_netns("client", move || thread::spawn(watch))?;
        self.cluster.ctl(command)?;
        watcher.join().map_err(|_| anyhow!("the client thread panicked"))?
    }
}

/// Creates NAME.pem and NAME.key, and returns their paths. The key type is P-256, as in our ACME certificates.
fn create_certificate(dir: &Path, name: &str, options: &[&str]) -> Result<[String; 2]> {
    let [certificate, key] =
        ["pem", "key"].map(|extension| format!("{}/{name}.{extension}", dir.display()));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc".split(' '));
    openssl.args(["-subj", &format!("/CN={name}"), "-out", &certificate, "-keyout", &key]);
    let output = openssl.args(options).current_dir(dir).output().context("running openssl")?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    Ok([certificate, key])
}
