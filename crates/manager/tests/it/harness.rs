//! Managers as processes on loopback, and clients for them.

mod worker;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use cluster_daemon::test_slowdown;
use cluster_identity::{
    ChannelOptions, Context, Identity, JoinToken, KeyAndCsr, TlsClient, TlsIdentity, connect,
    connect_lazy,
};
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::ca::v1::{JoinRequest, JoinResponse};
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Response, Status};

pub use worker::{Known, Session, Worker};

/// Only stops a test that hangs.
pub fn hang_timeout() -> Duration {
    Duration::from_secs(60) * test_slowdown()
}

pub const LEASE: Duration = Duration::from_millis(1500);

/// A loopback address for a server that starts later, or restarts. A socket that is bound but does not listen keeps the
/// kernel from giving the port to others until this process ends, and `SO_REUSEADDR` lets the server use it.
pub fn reserve_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    std::mem::forget(socket);
    address
}

pub struct Manager {
    pub address: String,
    pub data: PathBuf,
    child: Child,
}

impl Manager {
    fn start(dir: &Path, name: &str, args: &[&str]) -> Self {
        let address = reserve_address();
        let data = dir.join(name);
        let child = spawn(&data, &address, args);
        Self { address, data, child }
    }

    /// Starts it again on its folder and address, after it was killed or stopped.
    pub fn start_again(&mut self, args: &[&str]) {
        self.child = spawn(&self.data, &self.address, args);
    }

    /// Asks it to stop and waits until it has.
    pub fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.child.wait().unwrap();
    }

    /// What it wrote to its log since it was started last.
    pub fn told(&self) -> String {
        std::fs::read_to_string(self.data.with_extension("log")).unwrap_or_default()
    }

    /// Stops the process in its tracks, or lets it go on.
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        self.child.wait().unwrap();
    }
}

fn spawn(data: &Path, address: &str, args: &[&str]) -> Child {
    let name = data.file_name().unwrap().to_str().unwrap();
    let log = File::create(data.with_extension("log")).unwrap();
    let (program, hosts) = (env!("CARGO_BIN_EXE_cluster-manager"), data.with_file_name("hosts"));
    let mut command =
        if hosts.exists() { with_own_names(&hosts, program) } else { Command::new(program) };
    command
        .args(["--data-dir", data.to_str().unwrap(), "--listen", address, "--name", name])
        .args(args)
        .env("CLUSTER_TEST_RAFT_SLOWDOWN", test_slowdown().to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap()
}

/// Runs a program in a mount namespace where this file is all that the resolver knows.
fn with_own_names(hosts: &Path, program: &str) -> Command {
    let script = r#"mount --bind "$0" /etc/hosts && mount --bind "$0.order" /etc/nsswitch.conf && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(hosts).arg(program);
    command.env("NO_PROXY", "127.0.0.1").env("RESOLV_MULTI", "on");
    command
}

impl Drop for Manager {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub struct Cluster {
    pub managers: Vec<Manager>,
    pub admin: TlsIdentity,
    dir: TempDir,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for manager in &self.managers {
                let log = manager.data.with_extension("log");
                eprintln!(
                    "--- {}\n{}",
                    log.display(),
                    std::fs::read_to_string(&log).unwrap_or_default()
                );
            }
        }
    }
}

impl Cluster {
    /// One manager that leads.
    pub async fn new() -> Self {
        Self::of(1).await
    }

    pub async fn of(managers: usize) -> Self {
        Self::with_lease(managers, LEASE).await
    }

    pub async fn with_lease(managers: usize, lease: Duration) -> Self {
        Self::in_folder(tempfile::tempdir().unwrap(), managers, lease).await
    }

    /// Its managers ask no DNS server, and know only the names of [`Cluster::add_name`].
    pub async fn with_own_names(managers: usize) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let hosts = dir.path().join("hosts");
        std::fs::write(&hosts, "").unwrap();
        std::fs::write(hosts.with_extension("order"), "hosts: files\n").unwrap();
        if !with_own_names(&hosts, "true").status().is_ok_and(|status| status.success()) {
            eprintln!("SKIPPED: this user may not make a mount namespace");
            return None;
        }
        Some(Self::in_folder(dir, managers, LEASE * 4).await)
    }

    pub fn add_name(&self, name: &str, address: &str) {
        let hosts = File::options().append(true).open(self.dir.path().join("hosts"));
        hosts.unwrap().write_all(format!("{address} {name}\n").as_bytes()).unwrap();
    }

    async fn in_folder(dir: TempDir, managers: usize, lease: Duration) -> Self {
        // The lease must outlast an election, and `spawn` slows elections down.
        let lease = if managers > 1 { lease * test_slowdown() } else { lease };
        let lease = format!("{}ms", lease.as_millis());
        let args = ["--bootstrap", "--heartbeat-period", "200ms", "--lease", &lease];
        let first = Manager::start(dir.path(), "manager-1", &args);
        let path = first.data.join("admin.json");
        let context = eventually("the context file", async || Context::load(&path).ok()).await;
        let admin = TlsIdentity::new(context.identity().unwrap()).unwrap();
        let mut cluster = Self { managers: vec![first], admin, dir };
        eventually("a leader", async || cluster.info(0).await).await;
        let token = cluster.token("manager").await;
        for number in 2..=managers {
            let join = cluster.managers[0].address.clone();
            let args = ["--join", &join, "--token", &token];
            let manager = Manager::start(cluster.dir.path(), &format!("manager-{number}"), &args);
            cluster.managers.push(manager);
        }
        let voters = async || {
            let info = cluster.info(0).await?;
            let voters = info.managers.iter().filter(|manager| manager.voter).count();
            // The state comes to know a manager a moment after the group does.
            let mut control = cluster.control(0);
            let nodes = control.list_nodes(control::ListNodesRequest::default()).await;
            let nodes = nodes.ok()?.into_inner().nodes;
            let known = nodes.iter().filter(|node| node.role == "manager").count();
            (voters == managers && known == managers).then_some(())
        };
        eventually("all managers to be members", voters).await;
        cluster
    }

    /// Starts one more manager, on the folder of its name beside the others.
    pub fn start(&mut self, name: &str, args: &[&str]) {
        self.managers.push(Manager::start(self.dir.path(), name, args));
    }

    /// Adds a manager that hears workers and takes no part in votes; answers its place.
    pub async fn spare(&mut self) -> usize {
        let (join, token) = (self.managers[0].address.clone(), self.token("manager").await);
        let name = format!("manager-{}", self.managers.len() + 1);
        self.start(&name, &["--join", &join, "--token", &token, "--spare"]);
        eventually("the spare to be told of", async || {
            let managers = self.info(0).await?.managers;
            managers.iter().any(|manager| manager.name == name && manager.heard).then_some(())
        })
        .await;
        self.managers.len() - 1
    }

    pub fn control(&self, manager: usize) -> ControlClient<Channel> {
        ControlClient::new(channel(&self.managers[manager].address, &self.admin))
    }

    pub async fn info(&self, manager: usize) -> Option<control::GetClusterResponse> {
        let request = control::GetClusterRequest::default();
        self.control(manager).get_cluster(request).await.ok().map(Response::into_inner)
    }

    /// Place in `managers` of the one that leads.
    pub async fn leader(&self, asked: usize) -> Option<usize> {
        let info = self.info(asked).await?;
        let leader = info.managers.into_iter().find(|manager| manager.leader)?;
        self.managers.iter().position(|manager| manager.address == leader.address)
    }

    pub async fn token(&self, role: &str) -> String {
        let request = control::GetTokenRequest { role: role.into(), rotate: false };
        self.control(0).get_token(request).await.unwrap().into_inner().token
    }

    pub async fn worker(&self, name: &str) -> Worker {
        let token = self.token("worker").await;
        Worker::new(join(&self.managers[0].address, &token, "worker", name).await.unwrap())
    }

    /// Creates a service of some image and answers its id.
    pub async fn service(&self, name: &str, replicas: u32, published: u32) -> String {
        let request = control::CreateServiceRequest {
            spec: Some(spec(name, replicas, published)),
            ..Default::default()
        };
        self.control(0).create_service(request).await.unwrap().into_inner().id
    }

    pub async fn scale(&self, id: &str, replicas: u32) {
        let request = control::GetServiceRequest { service: id.into(), stale: false };
        let service = self.control(0).get_service(request).await.unwrap().into_inner().service;
        let service = service.unwrap();
        let spec = types::ServiceSpec { replicas, ..service.spec.unwrap() };
        let request = control::UpdateServiceRequest {
            id: id.into(),
            version: service.version,
            spec: Some(spec),
            remove_tasks: Vec::new(),
            ..Default::default()
        };
        self.control(0).update_service(request).await.unwrap();
    }

    pub async fn tasks(&self, manager: usize, service: &str) -> Vec<types::Task> {
        let request = control::ListTasksRequest { service: service.into(), ..Default::default() };
        self.control(manager).list_tasks(request).await.unwrap().into_inner().tasks
    }

    pub async fn node(&self, manager: usize, node: &str) -> types::Node {
        let request = control::GetNodeRequest { node: node.into(), stale: false };
        self.control(manager).get_node(request).await.unwrap().into_inner().node.unwrap()
    }
}

pub fn spec(name: &str, replicas: u32, published: u32) -> types::ServiceSpec {
    let container = types::ContainerSpec { image: "web:1".into(), ..Default::default() };
    let port = types::PortSpec { published, target: 8080, ..Default::default() };
    types::ServiceSpec {
        name: name.into(),
        replicas,
        task: Some(types::TaskSpec { container: Some(container), ..Default::default() }),
        ports: if published == 0 { Vec::new() } else { vec![port] },
        ..Default::default()
    }
}

pub fn channel(address: &str, identity: &TlsIdentity) -> Channel {
    let options = ChannelOptions { keep_alive_timeout: hang_timeout(), ..Default::default() };
    connect_lazy(address, &TlsClient::manager(identity), &options).unwrap()
}

/// A machine's first call: a certificate for a token.
pub async fn join(
    address: &str,
    token: &str,
    role: &str,
    name: &str,
) -> Result<TlsIdentity, Status> {
    let key = KeyAndCsr::generate().unwrap();
    let request = join_request(token, role, name, &key);
    let JoinResponse { chain, ca, .. } = ask_to_join(address, token, request).await?;
    Ok(TlsIdentity::new(Identity::new(chain, key.key_pem, ca).unwrap()).unwrap())
}

pub fn join_request(token: &str, role: &str, name: &str, key: &KeyAndCsr) -> JoinRequest {
    JoinRequest {
        token: token.into(),
        csr_der: key.csr_pem.clone().into_bytes(),
        name: name.into(),
        role: role.into(),
        now_ms: 0,
    }
}

pub async fn ask_to_join(
    address: &str,
    token: &str,
    request: JoinRequest,
) -> Result<JoinResponse, Status> {
    let token: JoinToken = token.parse().unwrap();
    let client = TlsClient::pinned(token.ca_digest).unwrap();
    let channel = connect(address, &client, &ChannelOptions::default()).await.unwrap();
    Ok(CaClient::new(channel).join(request).await?.into_inner())
}

/// The stable code of a refusal.
pub fn refusal<T: std::fmt::Debug>(result: Result<Response<T>, Status>) -> (Code, String) {
    let status = result.expect_err("it should be refused");
    (code_of(&status).unwrap_or_else(|| panic!("no code: {status:?}")), status.message().to_owned())
}

/// Asks again until there is an answer.
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        assert!(begun.elapsed() < hang_timeout(), "waited in vain for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
