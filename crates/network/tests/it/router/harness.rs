//! A test cluster of hosts with one router each, whose tasks are bare namespaces. Host N counts from 1 and has the
//! address 192.0.2.N. Its namespace is the file `mN` in the test's directory, and its router's namespace is `rN`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::Ipv6Prefix;
use cluster_network::router::{
    self, BypassScope, DesiredRouterState, EncryptionConfig, PrivateKey, Router, RouterConfig,
    RouterNetwork, RouterNode, RouterTask,
};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};

use crate::netns::{HANG_TIMEOUT, run_in_netns, sh};

pub struct RouterCluster {
    pub dir: PathBuf,
    pub hosts: Vec<TestHost>,
    pub networks: BTreeMap<String, RouterNetwork>,
    pub services: BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>,
    pub bypass: BypassScope,
    /// Returns the advertised address of the host with this number.
    underlay_ip: fn(u8) -> IpAddr,
    /// Each host's encryption settings. Empty if the hosts do not encrypt.
    encryption: Vec<EncryptionConfig>,
    direct: bool,
}

pub struct TestHost {
    pub netns: PathBuf,
    pub router: Router,
    pub tasks: BTreeMap<String, RouterTask>,
    pub mtu: u32,
}

/// Runs `work` on the current thread in `netns`, and then returns to the original namespace. Tests start in the
/// switch's namespace.
pub async fn with_netns<T>(netns: &Path, work: impl Future<Output = T>) -> T {
    let original = File::open("/proc/thread-self/ns/net").unwrap();
    setns(File::open(netns).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let output = work.await;
    setns(original, CloneFlags::CLONE_NEWNET).unwrap();
    output
}

impl RouterCluster {
    /// Creates a cluster in which networks `1` and `2` have external access, and network `3` is internal.
    pub async fn new(dir: &Path, host_count: u8) -> Self {
        Self::build(dir, host_count, Vec::new()).await
    }

    /// Like [`RouterCluster::new`], but network `1` is encrypted with the available WireGuard implementation.
    pub async fn with_encryption(dir: &Path, host_count: u8) -> Self {
        // `wireguard-go` creates its sockets in a fixed directory, so the test needs its own `/run`.
        mount(None::<&str>, "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let wireguard_backend = router::detect_wireguard_backend()
            .unwrap()
            .expect("WireGuard in the kernel, or wireguard-go");
        let encryption = |_| EncryptionConfig {
            backend: wireguard_backend,
            key: PrivateKey::generate().unwrap(),
        };
        Self::build(dir, host_count, (0..host_count).map(encryption).collect()).await
    }

    /// Like [`RouterCluster::new`], but with the direct path enabled.
    pub async fn with_direct_path(dir: &Path, host_count: u8) -> Self {
        let mut cluster = Self::new(dir, 0).await;
        cluster.direct = true;
        for number in 1..=host_count {
            cluster.add_host(number).await;
        }
        cluster
    }

    async fn build(dir: &Path, host_count: u8, encryption: Vec<EncryptionConfig>) -> Self {
        sh("ip link add name switch type bridge && ip link set switch up");
        let network = |number: u8, internal| RouterNetwork {
            name: format!("net{number}"),
            subnets: vec![format!("10.{number}.0.0/16").parse().unwrap()],
            internal,
            encrypted: number == 1 && !encryption.is_empty(),
            ipv6: None,
        };
        let networks = [(1, false), (2, false), (3, true)]
            .map(|(number, internal)| (number.to_string(), network(number, internal)));
        let mut cluster = RouterCluster {
            dir: dir.to_owned(),
            hosts: Vec::new(),
            networks: networks.into(),
            services: BTreeMap::new(),
            bypass: BypassScope::default(),
            underlay_ip: |number| Ipv4Addr::new(192, 0, 2, number).into(),
            encryption,
            direct: false,
        };
        for number in 1..=host_count {
            cluster.add_host(number).await;
        }
        cluster
    }

    /// Adds a second address to each host's NIC, and advertises that address from now on.
    pub fn add_underlay_addresses(&mut self, underlay_ip: fn(u8) -> IpAddr) {
        for (number, host) in (1..).zip(&self.hosts) {
            let (netns, address) = (host.netns.display(), underlay_ip(number));
            let options = if address.is_ipv6() { "/64 dev eth0 nodad" } else { "/24 dev eth0" };
            sh(&format!("nsenter --net={netns} ip addr add {address}{options}"));
        }
        self.underlay_ip = underlay_ip;
    }

    /// Advertises these addresses without assigning them to the hosts, as if the hosts were behind NAT.
    pub fn advertise(&mut self, underlay_ip: fn(u8) -> IpAddr) {
        self.underlay_ip = underlay_ip;
    }

    /// Rotates a host's private key, and applies the new public key on all hosts.
    pub async fn rekey(&mut self, host: u8) {
        let index = usize::from(host) - 1;
        let key = PrivateKey::generate().unwrap();
        self.encryption[index].key = key.clone();
        let TestHost { netns, router, .. } = &self.hosts[index];
        with_netns(netns, router.rekey(key)).await.unwrap();
        self.apply().await;
    }

    pub fn use_ipv6_underlay(&mut self) {
        self.add_underlay_addresses(|number| {
            Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()).into()
        });
    }

    /// Enables IPv6 on all networks, and returns the prefix.
    pub async fn enable_ipv6(&mut self) -> Ipv6Prefix {
        let prefix = "fd01:2:3:4:5::/96".parse().unwrap();
        self.networks.values_mut().for_each(|network| network.ipv6 = Some(prefix));
        self.apply().await;
        prefix
    }

    async fn add_host(&mut self, number: u8) {
        let netns = add_switch_host(&self.dir, &format!("m{number}"), number);
        let config = self.config(number);
        let router = with_netns(&netns, Router::ensure(config)).await.unwrap();
        let mtu = with_netns(&netns, router.mtu([192, 0, 2, number].into())).await.unwrap();
        self.hosts.push(TestHost { netns, router, tasks: BTreeMap::new(), mtu });
    }

    pub fn config(&self, number: u8) -> RouterConfig {
        RouterConfig {
            netns: self.dir.join(format!("r{number}")),
            wireguard_go_name: format!("wg{number}"),
            encryption: self.encryption.get(usize::from(number) - 1).cloned(),
            direct: self.direct,
            ..RouterConfig::default()
        }
    }

    /// Adds a task to a host, in these networks. Its addresses on host N are 10.NETWORK.N.`last_octet`.
    pub async fn add_task(
        &mut self,
        host: u8,
        id: &str,
        last_octet: u8,
        networks: &[u8],
    ) -> PathBuf {
        let netns = self.dir.join(id);
        router::create_task_netns(&netns).await.unwrap();
        let address = |net: &u8| (net.to_string(), Ipv4Addr::new(10, *net, host, last_octet));
        let task = RouterTask {
            netns: netns.clone(),
            addresses: networks.iter().map(address).collect(),
            has_own_stack: false,
        };
        self.hosts[usize::from(host) - 1].tasks.insert(id.to_owned(), task);
        self.apply().await;
        netns
    }

    pub fn desired_state(&self, host_index: usize) -> DesiredRouterState {
        let node_id = |index: usize| format!("n{}", index + 1);
        let node = |(index, host): (usize, &TestHost)| {
            let last_octet = u8::try_from(index + 1).unwrap();
            let block = |net| format!("10.{net}.{last_octet}.0/24").parse().unwrap();
            let underlay_ip = (self.underlay_ip)(last_octet);
            let blocks = (1..4).map(block).chain(self.bypass.blocks_of(&node_id(index))).collect();
            let public_key = self.encryption.get(index).map(|config| config.key.public_key());
            (node_id(index), RouterNode { underlay_ip, mtu: host.mtu, blocks, public_key })
        };
        DesiredRouterState {
            node: node_id(host_index),
            nodes: self.hosts.iter().enumerate().map(node).collect(),
            networks: self.networks.clone(),
            node_addresses: Vec::new(),
            bypass: self.bypass.clone(),
            tasks: self.hosts[host_index].tasks.clone(),
            services: self
                .services
                .iter()
                .map(|(service, tasks)| (*service, tasks.iter().copied().collect()))
                .collect(),
        }
    }

    /// Applies the current desired state to all routers, and opens their fast paths.
    pub async fn apply(&self) {
        for (index, host) in self.hosts.iter().enumerate() {
            let applied = host.router.apply(self.desired_state(index));
            let unconnected = with_netns(&host.netns, applied).await.unwrap();
            assert!(unconnected.is_empty(), "{unconnected:?}");
            host.router.flush_udp_flows().await;
            with_netns(&host.netns, host.router.open_fast_path()).await.unwrap();
        }
    }

    pub async fn resync(&self) {
        for host in &self.hosts {
            with_netns(&host.netns, host.router.resync()).await.unwrap();
        }
    }
}

impl Drop for RouterCluster {
    /// Deletes the WireGuard devices, which stops the `wireguard-go` processes.
    fn drop(&mut self) {
        for number in 1..=self.encryption.len() {
            let router_netns = self.dir.join(format!("r{number}"));
            let delete = ["ip", "link", "delete", "wireguard"];
            let netns_arg = format!("--net={}", router_netns.display());
            let _ = std::process::Command::new("nsenter").arg(netns_arg).args(delete).status();
        }
    }
}

/// Adds a host without a router to the switch, and returns its namespace.
pub fn add_switch_host(dir: &Path, name: &str, number: u8) -> PathBuf {
    let netns = dir.join(name);
    let path = netns.display();
    sh(&format!(
        "touch {path} && unshare --net={path} true && \
         ip link add port{number} type veth peer name eth0 && \
         nsenter --net={path} ip link set lo up && \
         ip link set port{number} master switch up"
    ));
    let netns_file = File::open(&netns).unwrap();
    let fd = std::os::fd::AsRawFd::as_raw_fd(&netns_file);
    sh(&format!("ip link set eth0 netns /proc/{}/fd/{fd}", std::process::id()));
    sh(&format!(
        "nsenter --net={path} sh -c 'ip addr add 192.0.2.{number}/24 dev eth0 && ip link set eth0 up && \
         ip route add default via 192.0.2.254'"
    ));
    netns
}

/// Listens in a task. Each client receives the greeting `<client IP> asked <server IP>`, followed by `bytes` bytes.
pub async fn serve_greeting(netns: &Path, port: u16, bytes: usize) {
    serve_greeting_at(netns, (Ipv4Addr::UNSPECIFIED, port).into(), bytes).await;
}

pub async fn serve_greeting_at(netns: &Path, address: SocketAddr, bytes: usize) {
    let bind = move || TcpListener::bind(address);
    let listener = run_in_netns(netns, bind).await.unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(mut client) = client else { return };
            let greeting = format!(
                "{} asked {}\n",
                client.peer_addr().unwrap().ip(),
                client.local_addr().unwrap().ip()
            );
            std::thread::spawn(move || {
                // A client that sends data immediately gets an echo service instead of the greeting.
                let _ = client.set_read_timeout(Some(Duration::from_millis(20)));
                let mut message = [0; ECHO_MESSAGE.len()];
                if client.read_exact(&mut message).is_ok() {
                    let _ = client.set_read_timeout(None);
                    while client.write_all(&message).is_ok()
                        && client.read_exact(&mut message).is_ok()
                    {}
                    return;
                }
                let _ = client.write_all(greeting.as_bytes());
                let _ = client.write_all(&vec![b'x'; bytes]);
            });
        }
    });
}

/// Connects from `netns` to the server at `ip`, and returns its complete response.
pub async fn fetch(netns: &Path, ip: impl Into<IpAddr>, port: u16) -> std::io::Result<String> {
    fetch_with_timeout(netns, ip.into(), port, HANG_TIMEOUT).await
}

/// Like [`fetch`], but with a read timeout of one second, for cases in which no response is expected.
pub async fn fetch_expecting_failure(
    netns: &Path,
    ip: impl Into<IpAddr>,
    port: u16,
) -> std::io::Result<String> {
    fetch_with_timeout(netns, ip.into(), port, Duration::from_secs(1)).await
}

async fn fetch_with_timeout(
    netns: &Path,
    ip: IpAddr,
    port: u16,
    read_timeout: Duration,
) -> std::io::Result<String> {
    run_in_netns(netns, move || {
        let start = Instant::now();
        // The kernel completes the handshake, whether or not the server's thread runs.
        let connect_timeout = Duration::from_secs(1);
        let mut stream =
            TcpStream::connect_timeout(&SocketAddr::from((ip, port)), connect_timeout)?;
        stream.set_read_timeout(Some(read_timeout))?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        println!("{ip}:{port} answered after {:?}", start.elapsed());
        Ok(response)
    })
    .await
}

/// Asserts that repeated connections from `netns` to `ip` are refused immediately.
pub async fn assert_refused(netns: &Path, ip: impl Into<IpAddr>) {
    let to = SocketAddr::from((ip.into(), 80));
    for _ in 0..5 {
        // The kernel must refuse the first SYN. A dropped one would be sent again after a second.
        let connect = move || TcpStream::connect_timeout(&to, Duration::from_millis(900));
        let error = run_in_netns(netns, connect).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
}

/// Opens a long-lived connection to the echo service, and waits for the first echo.
pub async fn open_echo_stream(netns: &Path, ip: impl Into<IpAddr>, port: u16) -> TcpStream {
    let ip = ip.into();
    run_in_netns(netns, move || {
        // If the client writes too late, the server sends its greeting instead of the echo, so retry.
        for _ in 0..100 {
            let mut stream = TcpStream::connect((ip, port)).unwrap();
            stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            stream.write_all(ECHO_MESSAGE).unwrap();
            let mut echo = [0; ECHO_MESSAGE.len()];
            stream.read_exact(&mut echo).unwrap();
            if echo == ECHO_MESSAGE {
                return stream;
            }
        }
        panic!("the server never echoes");
    })
    .await
}

/// Returns whether the server still echoes on this connection.
pub fn is_alive(stream: &mut TcpStream) -> bool {
    let mut echo = [0; ECHO_MESSAGE.len()];
    stream.write_all(ECHO_MESSAGE).and_then(|()| stream.read_exact(&mut echo)).is_ok()
}

/// Returns the opposite of [`is_alive`], with a timeout of one second, for cases in which no echo is expected.
pub fn is_dead(stream: &mut TcpStream) -> bool {
    stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    !is_alive(stream)
}

const ECHO_MESSAGE: &[u8] = b"keep";
