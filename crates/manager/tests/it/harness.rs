//! Test harness: runs managers as processes on loopback, and creates clients for them.

mod worker;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cluster_daemon::test_slowdown;
use cluster_daemon::wait::wait_for;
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

pub use worker::{FakeWorker, WorkerSession, WorkerView};

/// Returns a generous timeout that only serves to fail a hung test.
pub fn hang_timeout() -> Duration {
    Duration::from_secs(60) * test_slowdown()
}

/// Default lease of a worker: the time without heartbeats after which its node counts as down.
pub const LEASE: Duration = Duration::from_millis(1500);

/// Reserves a loopback address for a server that starts later, or restarts. A socket that is bound but does not listen
/// keeps the kernel from assigning the port to other sockets until this process exits, and `SO_REUSEADDR` lets the
/// server use it.
pub fn reserve_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    std::mem::forget(socket);
    address
}

pub struct ManagerProcess {
    pub address: String,
    pub data_dir: PathBuf,
    child: Child,
}

impl ManagerProcess {
    fn start(dir: &Path, name: &str, args: &[&str]) -> Self {
        let address = reserve_address();
        let data_dir = dir.join(name);
        let child = spawn_manager(&data_dir, &address, args);
        Self { address, data_dir, child }
    }

    /// Restarts the manager with the same data directory and address, after it was killed or stopped.
    pub fn restart(&mut self, args: &[&str]) {
        self.child = spawn_manager(&self.data_dir, &self.address, args);
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.child.wait().unwrap();
    }

    /// Returns the manager's log output since its last start.
    pub fn read_log(&self) -> String {
        std::fs::read_to_string(self.data_dir.with_extension("log")).unwrap_or_default()
    }

    /// Sends a signal to the process, for example to suspend or resume it.
    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        self.child.wait().unwrap();
    }
}

fn spawn_manager(data_dir: &Path, address: &str, args: &[&str]) -> Child {
    let name = data_dir.file_name().unwrap().to_str().unwrap();
    let log = File::create(data_dir.with_extension("log")).unwrap();
    let (program, hosts) =
        (env!("CARGO_BIN_EXE_cluster-manager"), data_dir.with_file_name("hosts"));
    let mut command = if hosts.exists() {
        command_with_hosts_file(&hosts, program)
    } else {
        Command::new(program)
    };
    command
        .args(["--data-dir", data_dir.to_str().unwrap(), "--listen", address, "--name", name])
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()
        .unwrap()
}

/// Returns an `unshare` command whose program runs as root. The real root gets no user namespace, in which it could not
/// enter a checkout in another user's private directory.
pub fn unshare_as_root() -> Command {
    let mut command = Command::new("unshare");
    if !nix::unistd::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command
}

/// Returns a command that runs `program` in a mount namespace where names are resolved only from the file `hosts`.
fn command_with_hosts_file(hosts: &Path, program: &str) -> Command {
    let script = r#"mount --bind "$0" /etc/hosts && mount --bind "$0.order" /etc/nsswitch.conf && exec "$@""#;
    let mut command = unshare_as_root();
    command.args(["--mount", "sh", "-c", script]).arg(hosts).arg(program);
    command.env("NO_PROXY", "127.0.0.1").env("RESOLV_MULTI", "on");
    command
}

impl Drop for ManagerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub struct TestCluster {
    pub managers: Vec<ManagerProcess>,
    pub admin_identity: TlsIdentity,
    dir: TempDir,
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for manager in &self.managers {
                let log = manager.data_dir.with_extension("log");
                eprintln!(
                    "--- {}\n{}",
                    log.display(),
                    std::fs::read_to_string(&log).unwrap_or_default()
                );
            }
        }
    }
}

impl TestCluster {
    /// Starts a cluster with a single manager.
    pub async fn new() -> Self {
        Self::with_managers(1).await
    }

    pub async fn with_managers(manager_count: usize) -> Self {
        Self::with_lease(manager_count, LEASE).await
    }

    pub async fn with_lease(manager_count: usize, lease: Duration) -> Self {
        Self::start_in_dir(tempfile::tempdir().unwrap(), manager_count, lease).await
    }

    /// Starts a cluster whose managers query no DNS server, and resolve only the names added with
    /// [`TestCluster::add_host_entry`]. Returns `None` if this user cannot create a mount namespace.
    pub async fn with_private_dns(manager_count: usize) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let hosts = dir.path().join("hosts");
        std::fs::write(&hosts, "").unwrap();
        std::fs::write(hosts.with_extension("order"), "hosts: files\n").unwrap();
        if !command_with_hosts_file(&hosts, "true").status().is_ok_and(|status| status.success()) {
            eprintln!("SKIPPED: this user may not create a mount namespace");
            return None;
        }
        Some(Self::start_in_dir(dir, manager_count, LEASE * 4).await)
    }

    pub fn add_host_entry(&self, name: &str, address: &str) {
        let hosts = File::options().append(true).open(self.dir.path().join("hosts"));
        hosts.unwrap().write_all(format!("{address} {name}\n").as_bytes()).unwrap();
    }

    async fn start_in_dir(dir: TempDir, manager_count: usize, lease: Duration) -> Self {
        // The lease must outlast an election, and `spawn_manager` slows elections down.
        let lease = if manager_count > 1 { lease * test_slowdown() } else { lease };
        let lease = format!("{}ms", lease.as_millis());
        let args = ["--bootstrap", "--heartbeat-period", "200ms", "--lease", &lease];
        let first = ManagerProcess::start(dir.path(), "manager-1", &args);
        let path = first.data_dir.join("admin.json");
        let context = eventually("the context file", async || Context::load(&path).ok()).await;
        let admin = TlsIdentity::new(context.identity().unwrap()).unwrap();
        let mut cluster = Self { managers: vec![first], admin_identity: admin, dir };
        eventually("a leader", async || cluster.info(0).await).await;
        let token = cluster.join_token("manager").await;
        for number in 2..=manager_count {
            let join_address = cluster.managers[0].address.clone();
            let args = ["--join", &join_address, "--token", &token];
            let manager =
                ManagerProcess::start(cluster.dir.path(), &format!("manager-{number}"), &args);
            cluster.managers.push(manager);
        }
        let all_joined = async || {
            let info = cluster.info(0).await?;
            let voters = info.managers.iter().filter(|manager| manager.voter).count();
            // A manager appears in the state shortly after it appears in the Raft membership.
            let mut control = cluster.control(0);
            let nodes = control.list_nodes(control::ListNodesRequest::default()).await;
            let nodes = nodes.ok()?.into_inner().nodes;
            let recorded = nodes.iter().filter(|node| node.role == "manager").count();
            (voters == manager_count && recorded == manager_count).then_some(())
        };
        eventually("all managers to be members", all_joined).await;
        cluster
    }

    /// Starts another manager, with a data directory called `name` next to the existing ones.
    pub fn start_manager(&mut self, name: &str, args: &[&str]) {
        self.managers.push(ManagerProcess::start(self.dir.path(), name, args));
    }

    /// Adds a spare, which serves workers but does not vote. Returns its index in `managers`.
    pub async fn add_spare(&mut self) -> usize {
        let (join_address, token) =
            (self.managers[0].address.clone(), self.join_token("manager").await);
        let name = format!("manager-{}", self.managers.len() + 1);
        self.start_manager(&name, &["--join", &join_address, "--token", &token, "--spare"]);
        eventually("the spare to be reachable", async || {
            let managers = self.info(0).await?.managers;
            managers.iter().any(|manager| manager.name == name && manager.heard).then_some(())
        })
        .await;
        self.managers.len() - 1
    }

    /// Returns an admin client for the control API of the manager at this index.
    pub fn control(&self, manager: usize) -> ControlClient<Channel> {
        ControlClient::new(channel(&self.managers[manager].address, &self.admin_identity))
    }

    /// Returns the cluster info from the manager at this index, or `None` if the request fails.
    pub async fn info(&self, manager: usize) -> Option<control::GetClusterResponse> {
        let request = control::GetClusterRequest::default();
        self.control(manager).get_cluster(request).await.ok().map(Response::into_inner)
    }

    /// Queries the manager at index `via`, and returns the index of the leader in `managers`.
    pub async fn leader(&self, via: usize) -> Option<usize> {
        let info = self.info(via).await?;
        let leader = info.managers.into_iter().find(|manager| manager.leader)?;
        self.managers.iter().position(|manager| manager.address == leader.address)
    }

    pub async fn join_token(&self, role: &str) -> String {
        let request = control::GetTokenRequest { role: role.into(), rotate: false };
        self.control(0).get_token(request).await.unwrap().into_inner().token
    }

    pub async fn join_worker(&self, name: &str) -> FakeWorker {
        let token = self.join_token("worker").await;
        FakeWorker::new(join(&self.managers[0].address, &token, "worker", name).await.unwrap())
    }

    /// Creates a service with a placeholder image and returns its ID.
    pub async fn create_service(&self, name: &str, replicas: u32, published_port: u32) -> String {
        let request = control::CreateServiceRequest {
            spec: Some(spec(name, replicas, published_port)),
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

/// Returns the spec of a service with a placeholder image. A `published_port` of 0 publishes no port.
pub fn spec(name: &str, replicas: u32, published_port: u32) -> types::ServiceSpec {
    let container = types::ContainerSpec { image: "web:1".into(), ..Default::default() };
    let port = types::PortSpec { published: published_port, target: 8080, ..Default::default() };
    types::ServiceSpec {
        name: name.into(),
        replicas,
        task: Some(types::TaskSpec { container: Some(container), ..Default::default() }),
        ports: if published_port == 0 { Vec::new() } else { vec![port] },
        ..Default::default()
    }
}

pub fn channel(address: &str, identity: &TlsIdentity) -> Channel {
    let options = ChannelOptions { keep_alive_timeout: hang_timeout(), ..Default::default() };
    connect_lazy(address, &TlsClient::for_any_manager(identity), &options).unwrap()
}

/// Joins as a new node: exchanges a join token for a certificate.
pub async fn join(
    address: &str,
    token: &str,
    role: &str,
    name: &str,
) -> Result<TlsIdentity, Status> {
    let key = KeyAndCsr::generate().unwrap();
    let request = join_request(token, role, name, &key);
    let JoinResponse { chain, ca, .. } = send_join(address, token, request).await?;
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

pub async fn send_join(
    address: &str,
    token: &str,
    request: JoinRequest,
) -> Result<JoinResponse, Status> {
    let token: JoinToken = token.parse().unwrap();
    let client = TlsClient::pinned(token.ca_digest).unwrap();
    let channel = connect(address, &client, &ChannelOptions::default()).await.unwrap();
    Ok(CaClient::new(channel).join(request).await?.into_inner())
}

/// Asserts that a request failed, and returns its error code and message.
pub fn expect_error<T: std::fmt::Debug>(result: Result<Response<T>, Status>) -> (Code, String) {
    let status = result.expect_err("the request should be rejected");
    (code_of(&status).unwrap_or_else(|| panic!("no code: {status:?}")), status.message().to_owned())
}

/// Polls until `poll` returns a value. Panics with `description` after a timeout.
pub async fn eventually<T>(description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    wait_for(description, async || poll().await.ok_or(())).await
}
