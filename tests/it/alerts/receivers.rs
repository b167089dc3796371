//! Runs the mail servers and webhooks of `receivers.py` in the lab's client namespace.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::{Cluster, until};
use serde_json::Value;
use tempfile::TempDir;

/// A secret in the path of every webhook URL. It must not appear in any output or log.
pub const WEBHOOK_SECRET: &str = "T0K3NofTheHook";
/// Covers a delivery that is promised within 10 s, or a send timeout of 15 s, on a busy host.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(40);

pub struct AlertReceivers {
    address: IpAddr,
    ports: Value,
    dir: TempDir,
    received: Arc<Mutex<Vec<Value>>>,
    child: Child,
}

impl AlertReceivers {
    pub fn start(cluster: &Cluster) -> Self {
        let manager = cluster.address("manager-1");
        let local_address = move || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect((manager, 7100)).and_then(|()| socket.local_addr())
        };
        let address = cluster
            .lab()
            .in_netns(ExecTarget::Client, local_address)
            .expect("the client's namespace");
        let address = address.expect("a route to the managers").ip();
        let dir = tempfile::tempdir_in(cluster.lab().dir()).expect("a directory");
        create_certificate(dir.path(), "ca", "");
        for (name, alt_name) in
            [("server", format!("IP:{address}")), ("stranger", "DNS:other.test".into())]
        {
            let options = format!(
                "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName={alt_name}"
            );
            create_certificate(dir.path(), name, &options);
        }
        let (ip, path) = (address.to_string(), dir.path().display().to_string());
        let argv = ["/usr/bin/python3", "-c", include_str!("receivers.py"), &ip, &path];
        let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3 starts");
        let lines = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
        let mut events = lines
            .map_while(Result::ok)
            .map(|line| serde_json::from_str::<Value>(&line).expect("JSON"));
        let ports = events.next().expect("the ports; is python3-aiosmtpd installed?");
        let received = Arc::<Mutex<Vec<Value>>>::default();
        std::thread::spawn({
            let received = Arc::clone(&received);
            move || events.for_each(|value| received.lock().expect("not poisoned").push(value))
        });
        Self { address, ports, dir, received, child }
    }

    pub fn url(&self, scheme: &str, name: &str) -> String {
        format!("{scheme}://{}:{}/{name}/{WEBHOOK_SECRET}", self.address, self.ports[scheme])
    }

    pub fn mail_server(&self, name: &str) -> String {
        let scheme = if name == "implicit" { "smtps" } else { "smtp+tls" };
        format!("{scheme}://{}:{}", self.address, self.ports[name])
    }

    pub fn ca_path(&self) -> String {
        self.dir.path().join("ca.pem").display().to_string()
    }

    /// Writes a file that `clusterctl` can read, and returns its path.
    pub fn write_file(&self, name: &str, content: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content).expect("the file is written");
        path.display().to_string()
    }

    /// Returns all messages that the named webhook or mail server has received so far.
    pub fn received(&self, name: &str) -> Vec<Value> {
        let received = self.received.lock().expect("not poisoned");
        received.iter().filter(|value| value["to"] == name).cloned().collect()
    }

    /// Waits until the named receiver has at least `count` messages, and returns them.
    pub fn wait_for(&self, name: &str, count: usize) -> Vec<Value> {
        let poll = || match self.received(name) {
            messages if messages.len() >= count => Ok(messages),
            messages => Err(format!("{messages:#?}")),
        };
        until(&format!("{count} messages to {name}"), DELIVERY_TIMEOUT, poll).0
    }
}

impl Drop for AlertReceivers {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

fn create_certificate(dir: &Path, name: &str, options: &str) {
    let args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN={name} -out {name}.pem \
         -keyout {name}.key {options}"
    );
    let output = Command::new("openssl").current_dir(dir).args(args.split_whitespace()).output();
    let output = output.expect("openssl runs");
    assert!(output.status.success(), "{output:?}");
}
