//! Runs Pebble, the ACME test server of Let's Encrypt, and its DNS server in the lab's client namespace.

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::PathBuf;

use cluster_lab::NodeRole;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, CommandOutput, until};
use serde_json::json;

use super::{CertificateFiles, ChildGuard, add_host, client_command, write_lab_file};
use crate::upgrades::running_nodes;

const ADDRESS: &str = "10.77.0.2";
const DIRECTORY: &str = "10.77.0.2:14000";
const MANAGEMENT: &str = "127.0.0.1:15000";
const DNS: &str = "127.0.0.1:8053";
const DNS_MANAGEMENT: &str = "127.0.0.1:8055";

pub struct PebbleServer<'a> {
    cluster: &'a Cluster,
    /// The path of the root certificate of the certificates that Pebble issues.
    pub root: String,
    log: PathBuf,
    _processes: [ChildGuard; 2],
}

impl<'a> PebbleServer<'a> {
    /// Starts Pebble, and configures it as the cluster's ACME server.
    pub fn start(cluster: &'a Cluster) -> Self {
        Self::with_name_server(cluster, DNS)
    }

    /// Like [`Self::start`], but Pebble asks this DNS server instead of its own.
    pub fn with_name_server(cluster: &'a Cluster, name_server: &str) -> Self {
        let ca = CertificateFiles::create_ca(cluster, "pebble-ca");
        let server = ca.sign("pebble", &format!("IP:{ADDRESS},IP:127.0.0.1"));
        let config = json!({ "pebble": {
            "listenAddress": DIRECTORY, "managementListenAddress": MANAGEMENT,
            "certificate": server.certificate, "privateKey": server.key,
            "httpPort": 80, "tlsPort": 443,
        }});
        let config = write_lab_file(cluster, "pebble.json", &config.to_string());
        let log = cluster.lab().dir().join("pebble.log");
        let run = |argv: &[&str]| {
            let log = File::options().create(true).append(true).open(&log).expect("a log");
            let mut command = client_command(cluster, argv);
            command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0")]);
            command.stdout(log.try_clone().expect("the log")).stderr(log);
            ChildGuard(command.spawn().expect("Debian's package pebble is installed"))
        };
        let only_dns = ["-defaultIPv4=", "-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="];
        let dns = ["pebble-challtestsrv", "-dns01", DNS, "-management", DNS_MANAGEMENT];
        let processes = [
            run(&[&dns[..], &only_dns].concat()),
            run(&["pebble", "-config", &config, "-dnsserver", name_server]),
        ];
        let root = format!("https://{MANAGEMENT}/roots/0");
        let root = curl_with_retry(cluster, &["--cacert", &ca.certificate, &root]);

        // Restrict the managers to the lab's hosts file, so that they never query the host's DNS server.
        let files_only = write_lab_file(cluster, "nsswitch.conf", "hosts: files\n");
        for manager in running_nodes(cluster, NodeRole::Manager) {
            let mount = ["mount", "--bind", &files_only, "/etc/nsswitch.conf"];
            assert!(cluster.lab().exec(&manager, &mount).expect("mount runs").success());
        }
        let directory = format!("--acme-directory=https://{DIRECTORY}/dir");
        cluster.ctl_ok(&["cluster", "update", &directory, "--acme-ca", &ca.certificate]);
        Self {
            cluster,
            root: write_lab_file(cluster, "pebble-root.pem", &root),
            log,
            _processes: processes,
        }
    }

    /// Adds address records for a name, both for Pebble and for the managers.
    pub fn add_record(&self, name: &str, addresses: &[IpAddr]) {
        let record = json!({ "host": name, "addresses": addresses }).to_string();
        curl_with_retry(
            self.cluster,
            &["--data", &record, &format!("http://{DNS_MANAGEMENT}/add-a")],
        );
        addresses.iter().for_each(|address| add_host(self.cluster, name, *address));
    }

    /// Returns the number of orders that Pebble has accepted.
    pub fn order_count(&self) -> usize {
        fs::read_to_string(&self.log).expect("Pebble's log").matches("Added order").count()
    }
}

impl Drop for PebbleServer<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- Pebble\n{}", fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

/// Runs curl until it succeeds, because the server may still be starting. Returns the response body.
fn curl_with_retry(cluster: &Cluster, options: &[&str]) -> String {
    let attempt = || {
        let mut curl =
            client_command(cluster, &["curl", "--silent", "--show-error", "--fail", "-m", "10"]);
        let output = CommandOutput::from(curl.args(options).output().expect("curl runs"));
        if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    };
    until("Pebble responds", SHORT_TIMEOUT, attempt).0
}
