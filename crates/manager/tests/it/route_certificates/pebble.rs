//! Runs Pebble, the test server of Let's Encrypt, on loopback. Its DNS server resolves every name to 127.0.0.1.

use std::fs::File;
use std::net::TcpStream;
use std::process::{Child, Command};

use tempfile::TempDir;

use super::test_env::{RouteTestEnv, server_certificate};
use crate::harness::eventually;

/// Key ID and HMAC key for external account binding (EAB).
pub const KEY_ID: &str = "kid-1";
pub const HMAC_KEY: &str = "dGhpcnR5LXR3byBieXRlcyBmb3IgdGhlIHRlc3RzPz8_";

#[derive(Default)]
pub struct PebbleOptions {
    pub bad_nonces_percent: u8,
    pub reuses_authorizations: bool,
    pub requires_eab: bool,
}

pub struct PebbleServer {
    pub directory_url: String,
    /// Root certificate of the server's own TLS endpoint.
    pub root_pem: String,
    options: PebbleOptions,
    address: String,
    admin_address: String,
    dns_address: String,
    dir: TempDir,
    children: Vec<Child>,
}

impl PebbleServer {
    /// Starts Pebble and configures the cluster to order certificates from it. Returns `None` if it is not installed.
    pub async fn start(env: &RouteTestEnv, options: PebbleOptions) -> Option<Self> {
        if Command::new("pebble").arg("-h").output().is_err() {
            eprintln!("SKIPPED: pebble is not installed");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let [root_pem, chain, key] = server_certificate();
        let [address, dns_address, dns_admin_address, admin_address] =
            [(); 4].map(|()| crate::harness::reserve_address());
        let config = serde_json::json!({ "pebble": {
            "listenAddress": address,
            "managementListenAddress": admin_address,
            "certificate": "chain",
            "privateKey": "key",
            "httpPort": env.challenge_port,
            "externalAccountBindingRequired": options.requires_eab,
            "externalAccountMACKeys": { KEY_ID: HMAC_KEY },
        }});
        for (name, text) in [("chain", chain), ("key", key), ("config", config.to_string())] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let directory_url = format!("https://{address}/dir");
        let mut pebble = Self {
            directory_url,
            root_pem,
            options,
            address,
            admin_address,
            dns_address,
            dir,
            children: Vec::new(),
        };
        let mut dns_server = Command::new("pebble-challtestsrv");
        dns_server.args(["-dns01", &pebble.dns_address, "-management", &dns_admin_address]);
        dns_server.args(["-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01="]);
        pebble.spawn_process(dns_server, "dns.log", &pebble.dns_address.clone()).await;
        pebble.start_server().await;
        env.use_acme_server(&pebble.directory_url, &pebble.root_pem).await;
        Some(pebble)
    }

    /// Restarts the server. Pebble keeps nothing on disk, so all accounts and orders are lost.
    pub async fn restart(&mut self) {
        kill_child(self.children.pop().unwrap());
        self.start_server().await;
    }

    pub fn order_count(&self) -> usize {
        self.log().matches("Added order").count()
    }

    pub fn account_count(&self) -> usize {
        self.log().matches("accounts in memory").count()
    }

    /// Returns the status of a certificate from Pebble's management API.
    pub fn certificate_status(&self, chain: &str) -> serde_json::Value {
        let (_, serial) = cluster_identity::routes::acme_renewal_id(chain).unwrap();
        let url =
            format!("https://{}/cert-status-by-serial/{}", self.admin_address, hex::encode(serial));
        let root = self.dir.path().join("root");
        std::fs::write(&root, &self.root_pem).unwrap();
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "-m", "30", &url, "--cacert"]).arg(root);
        let output = curl.output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    async fn start_server(&mut self) {
        let mut server = Command::new("pebble");
        server.args(["-config", "config", "-strict", "-dnsserver", &self.dns_address]);
        server.env("PEBBLE_VA_NOSLEEP", "1");
        server.env("PEBBLE_WFE_NONCEREJECT", self.options.bad_nonces_percent.to_string());
        server
            .env("PEBBLE_AUTHZREUSE", if self.options.reuses_authorizations { "100" } else { "0" });
        self.spawn_process(server, "log", &self.address.clone()).await;
    }

    async fn spawn_process(&mut self, mut command: Command, log_name: &str, address: &str) {
        let log = File::create(self.dir.path().join(log_name)).unwrap();
        command.current_dir(&self.dir).stdout(log.try_clone().unwrap()).stderr(log);
        self.children.push(command.spawn().unwrap());
        eventually("pebble to listen", async || TcpStream::connect(address).ok()).await;
    }
}

fn kill_child(mut child: Child) {
    let _ = child.kill();
    let _ = child.wait();
}

impl Drop for PebbleServer {
    fn drop(&mut self) {
        self.children.drain(..).for_each(kill_child);
        if std::thread::panicking() {
            eprintln!("--- pebble\n{}", self.log());
        }
    }
}
