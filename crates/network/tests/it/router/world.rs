//! Machines with a router each, and tasks as namespaces. Machine N is 192.0.2.N.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::Ipv6Prefix;
use cluster_network::router::{
    self, Encryption, Network, Node, PrivateKey, Router, RouterConfig, Task, Wanted,
};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};

use crate::netns::{HANG_TIMEOUT, inside, sh};

pub struct World {
    pub dir: PathBuf,
    pub machines: Vec<Machine>,
    pub networks: BTreeMap<String, Network>,
    pub services: BTreeMap<Ipv4Addr, Vec<Ipv4Addr>>,
    /// The address by which machines know the one of this number.
    underlay: fn(u8) -> IpAddr,
    /// Of the machines, if they encrypt.
    encryption: Vec<Encryption>,
    direct: bool,
}

pub struct Machine {
    pub netns: PathBuf,
    pub router: Router,
    pub tasks: BTreeMap<String, Task>,
    pub mtu: u32,
}

/// The switch's namespace is where the test runs.
pub async fn at<T>(netns: &Path, work: impl Future<Output = T>) -> T {
    let home = File::open("/proc/thread-self/ns/net").unwrap();
    setns(File::open(netns).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
    let done = work.await;
    setns(home, CloneFlags::CLONE_NEWNET).unwrap();
    done
}

impl World {
    /// Networks `1` and `2` have a way out, `3` has none.
    pub async fn new(dir: &Path, machines: u8) -> Self {
        Self::with(dir, machines, Vec::new()).await
    }

    /// As [`World::new`], but network `1` is encrypted, by whatever does that here.
    pub async fn encrypting(dir: &Path, machines: u8) -> Self {
        // Programs listen in a folder with a fixed name.
        mount(None::<&str>, "/run", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        let by = router::encrypter().unwrap().expect("WireGuard in the kernel, or wireguard-go");
        let encryption = |_| Encryption { by, key: PrivateKey::generate().unwrap() };
        Self::with(dir, machines, (0..machines).map(encryption).collect()).await
    }

    /// As [`World::new`], but machines need no tunnel where they can do without.
    pub async fn direct(dir: &Path, machines: u8) -> Self {
        let mut world = Self::new(dir, 0).await;
        world.direct = true;
        for number in 1..=machines {
            world.boot(number).await;
        }
        world
    }

    async fn with(dir: &Path, machines: u8, encryption: Vec<Encryption>) -> Self {
        sh("ip link add name switch type bridge && ip link set switch up");
        let network = |number: u8, internal| Network {
            name: format!("net{number}"),
            subnets: vec![format!("10.{number}.0.0/16").parse().unwrap()],
            internal,
            encrypted: number == 1 && !encryption.is_empty(),
            ipv6: None,
        };
        let networks = [(1, false), (2, false), (3, true)]
            .map(|(number, internal)| (number.to_string(), network(number, internal)));
        let mut world = World {
            dir: dir.to_owned(),
            machines: Vec::new(),
            networks: networks.into(),
            services: BTreeMap::new(),
            underlay: |number| Ipv4Addr::new(192, 0, 2, number).into(),
            encryption,
            direct: false,
        };
        for number in 1..=machines {
            world.boot(number).await;
        }
        world
    }

    /// Gives each machine another address on its card, by which others know it from now on.
    pub fn meet_at(&mut self, underlay: fn(u8) -> IpAddr) {
        for (number, machine) in (1..).zip(&self.machines) {
            let (netns, address) = (machine.netns.display(), underlay(number));
            let options = if address.is_ipv6() { "/64 dev eth0 nodad" } else { "/24 dev eth0" };
            sh(&format!("nsenter --net={netns} ip addr add {address}{options}"));
        }
        self.underlay = underlay;
    }

    /// Others know the machines by these addresses, which translation on the way may give them.
    pub fn know_by(&mut self, underlay: fn(u8) -> IpAddr) {
        self.underlay = underlay;
    }

    /// A machine has another key from now on, and all are told.
    pub async fn rekey(&mut self, machine: u8) {
        let index = usize::from(machine) - 1;
        let key = PrivateKey::generate().unwrap();
        self.encryption[index].key = key.clone();
        let Machine { netns, router, .. } = &self.machines[index];
        at(netns, router.rekey(key)).await.unwrap();
        self.apply().await;
    }

    pub fn meet_over_ipv6(&mut self) {
        self.meet_at(|number| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number.into()).into());
    }

    /// From now on all addresses have others behind this prefix.
    pub async fn give_ipv6(&mut self) -> Ipv6Prefix {
        let prefix = "fd01:2:3:4:5::/96".parse().unwrap();
        self.networks.values_mut().for_each(|network| network.ipv6 = Some(prefix));
        self.apply().await;
        prefix
    }

    async fn boot(&mut self, number: u8) {
        let netns = cable(&self.dir, &format!("m{number}"), number);
        let config = self.config(number);
        let router = at(&netns, Router::ensure(config)).await.unwrap();
        let mtu = at(&netns, router.mtu([192, 0, 2, number].into())).await.unwrap();
        self.machines.push(Machine { netns, router, tasks: BTreeMap::new(), mtu });
    }

    pub fn config(&self, number: u8) -> RouterConfig {
        RouterConfig {
            netns: self.dir.join(format!("r{number}")),
            program: format!("wg{number}"),
            encryption: self.encryption.get(usize::from(number) - 1).cloned(),
            direct: self.direct,
            ..RouterConfig::default()
        }
    }

    /// A task on a machine, in these networks. Machine N gives it 10.NETWORK.N.`last`.
    pub async fn task(&mut self, machine: u8, id: &str, last: u8, networks: &[u8]) -> PathBuf {
        let netns = self.dir.join(id);
        router::namespace(&netns).await.unwrap();
        let address = |net: &u8| (net.to_string(), Ipv4Addr::new(10, *net, machine, last));
        let task = Task { netns: netns.clone(), addresses: networks.iter().map(address).collect() };
        self.machines[usize::from(machine) - 1].tasks.insert(id.to_owned(), task);
        self.apply().await;
        netns
    }

    pub fn wanted(&self, machine: usize) -> Wanted {
        let name = |number: usize| format!("n{}", number + 1);
        let node = |(number, machine): (usize, &Machine)| {
            let last = u8::try_from(number + 1).unwrap();
            let block = |net| format!("10.{net}.{last}.0/24").parse().unwrap();
            let underlay = (self.underlay)(last);
            let blocks = (1..4).map(block).collect();
            let key = self.encryption.get(number).map(|own| own.key.public());
            (name(number), Node { underlay, mtu: machine.mtu, blocks, key })
        };
        Wanted {
            node: name(machine),
            nodes: self.machines.iter().enumerate().map(node).collect(),
            networks: self.networks.clone(),
            pool: Vec::new(),
            tasks: self.machines[machine].tasks.clone(),
            services: self
                .services
                .iter()
                .map(|(service, tasks)| (*service, tasks.iter().copied().collect()))
                .collect(),
        }
    }

    /// Tells all routers what is wanted now.
    pub async fn apply(&self) {
        for (number, machine) in self.machines.iter().enumerate() {
            let wanted = machine.router.want(self.wanted(number));
            let unconnected = at(&machine.netns, wanted).await.unwrap();
            assert!(unconnected.is_empty(), "{unconnected:?}");
            at(&machine.netns, machine.router.shorten()).await.unwrap();
        }
    }

    pub async fn look(&self) {
        for machine in &self.machines {
            at(&machine.netns, machine.router.look()).await.unwrap();
        }
    }
}

impl Drop for World {
    /// Programs that encrypt end with their devices.
    fn drop(&mut self) {
        for number in 1..=self.encryption.len() {
            let router = self.dir.join(format!("r{number}"));
            let delete = ["ip", "link", "delete", "wireguard"];
            let entered = format!("--net={}", router.display());
            let _ = std::process::Command::new("nsenter").arg(entered).args(delete).status();
        }
    }
}

/// Another machine on the switch, without a router.
pub fn cable(dir: &Path, name: &str, number: u8) -> PathBuf {
    let netns = dir.join(name);
    let path = netns.display();
    sh(&format!(
        "touch {path} && unshare --net={path} true && \
         ip link add port{number} type veth peer name eth0 && \
         nsenter --net={path} ip link set lo up && \
         ip link set port{number} master switch up"
    ));
    let there = File::open(&netns).unwrap();
    let number_of = std::os::fd::AsRawFd::as_raw_fd(&there);
    sh(&format!("ip link set eth0 netns /proc/{}/fd/{number_of}", std::process::id()));
    sh(&format!(
        "nsenter --net={path} sh -c 'ip addr add 192.0.2.{number}/24 dev eth0 && ip link set eth0 up && \
         ip route add default via 192.0.2.254'"
    ));
    netns
}

/// Listens in a task; tells each client who it is and then sends `bytes` more.
pub async fn serve(netns: &Path, port: u16, bytes: usize) {
    serve_at(netns, (Ipv4Addr::UNSPECIFIED, port).into(), bytes).await;
}

pub async fn serve_at(netns: &Path, address: SocketAddr, bytes: usize) {
    let bind = move || TcpListener::bind(address);
    let listener = inside(netns, bind).await.unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(mut client) = client else { return };
            let talk = format!(
                "{} asked {}\n",
                client.peer_addr().unwrap().ip(),
                client.local_addr().unwrap().ip()
            );
            std::thread::spawn(move || {
                // Who says something at once wants to hear it again and again.
                let _ = client.set_read_timeout(Some(Duration::from_millis(20)));
                let mut said = [0; KEEP.len()];
                if client.read_exact(&mut said).is_ok() {
                    let _ = client.set_read_timeout(None);
                    while client.write_all(&said).is_ok() && client.read_exact(&mut said).is_ok() {}
                    return;
                }
                let _ = client.write_all(talk.as_bytes());
                let _ = client.write_all(&vec![b'x'; bytes]);
            });
        }
    });
}

/// What the server at `ip` says to this task.
pub async fn ask(netns: &Path, ip: impl Into<IpAddr>, port: u16) -> std::io::Result<String> {
    ask_within(netns, ip.into(), port, HANG_TIMEOUT).await
}

/// As [`ask`], where no answer is expected: it gives up after a second of silence.
pub async fn probe(netns: &Path, ip: impl Into<IpAddr>, port: u16) -> std::io::Result<String> {
    ask_within(netns, ip.into(), port, Duration::from_secs(1)).await
}

async fn ask_within(
    netns: &Path,
    ip: IpAddr,
    port: u16,
    read_timeout: Duration,
) -> std::io::Result<String> {
    inside(netns, move || {
        let begin = Instant::now();
        // The kernel completes the handshake, whether or not the server's thread runs.
        let connect_timeout = Duration::from_secs(1);
        let mut stream =
            TcpStream::connect_timeout(&SocketAddr::from((ip, port)), connect_timeout)?;
        stream.set_read_timeout(Some(read_timeout))?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        println!("{ip}:{port} answered after {:?}", begin.elapsed());
        Ok(answer)
    })
    .await
}

/// Connecting to `ip` from this task fails at once, time after time.
pub async fn refused(netns: &Path, ip: impl Into<IpAddr>) {
    let to = SocketAddr::from((ip.into(), 80));
    for _ in 0..5 {
        // The kernel must refuse the first SYN. A dropped one would be sent again after a second.
        let connect = move || TcpStream::connect_timeout(&to, Duration::from_millis(900));
        let error = inside(netns, connect).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
}

/// A connection that the server keeps open, once it has answered.
pub async fn hold(netns: &Path, ip: impl Into<IpAddr>, port: u16) -> TcpStream {
    let ip = ip.into();
    inside(netns, move || {
        // The server takes a client that writes late for one of `ask`, and sends its greeting instead of the echo.
        for _ in 0..100 {
            let mut stream = TcpStream::connect((ip, port)).unwrap();
            stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
            stream.write_all(KEEP).unwrap();
            let mut echo = [0; KEEP.len()];
            stream.read_exact(&mut echo).unwrap();
            if echo == KEEP {
                return stream;
            }
        }
        panic!("the server never echoes");
    })
    .await
}

/// Whether the other end still answers.
pub fn is_alive(stream: &mut TcpStream) -> bool {
    let mut echo = [0; KEEP.len()];
    stream.write_all(KEEP).and_then(|()| stream.read_exact(&mut echo)).is_ok()
}

/// The opposite of [`is_alive`], where no answer is expected: it gives up after a second of silence.
pub fn is_dead(stream: &mut TcpStream) -> bool {
    stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    !is_alive(stream)
}

const KEEP: &[u8] = b"keep";
