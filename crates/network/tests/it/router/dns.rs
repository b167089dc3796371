//! Tests of name resolution through libc, as tasks perform it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::Router;
use cluster_network::dns::{
    ConnectOutcome, DnsAttachment, DnsClient, DnsDirectory, DnsResolver, DnsService, DnsTask,
    check_connectivity, resolv_conf,
};
use cluster_network::router::RouterConfig;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType, rdata::A};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};

use super::harness::{RouterCluster, fetch, fetch_expecting_failure, serve_greeting, with_netns};
use crate::netns::{HANG_TIMEOUT, on_test_host, run_in_netns, sh};

/// The longest query timeout that libc supports. A lookup takes this long only if a query gets no response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a resolver on a host until the test ends.
fn spawn_resolver(netns: &Path, router: &Router, resolv_conf: PathBuf) -> DnsResolver {
    let (netns, router) = (File::open(netns).unwrap(), router.clone());
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let resolver = DnsResolver::open(&router.sockets(), resolv_conf, false).await.unwrap();
            sender.send(resolver.clone()).unwrap();
            resolver.serve().await;
        });
    });
    receiver.recv().unwrap()
}

/// Mounts a task's `resolv.conf` with these search domains for all later lookups. The mount disappears with the test's
/// mount namespace.
fn use_task_resolv_conf(dir: &Path, search: &[String]) {
    let file = dir.join("resolv.conf");
    let options = [format!("timeout:{}", QUERY_TIMEOUT.as_secs())];
    std::fs::write(&file, resolv_conf("web-1.corp.example", search, &options)).unwrap();
    let none = None::<&str>;
    mount(Some(&file), "/etc/resolv.conf", none, MsFlags::MS_BIND, none).unwrap();
}

/// Resolves a name with libc in a task's namespace, and asserts that no query timed out.
async fn resolve(netns: &Path, name: &str) -> Vec<Ipv4Addr> {
    let name = name.to_owned();
    let command = move || {
        let start = Instant::now();
        let output = std::process::Command::new("getent").args(["ahostsv4", &name]).output();
        println!("{name}: {:?}", start.elapsed());
        assert!(start.elapsed() < QUERY_TIMEOUT, "a query for {name} was not answered");
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = run_in_netns(netns, command).await;
    let mut addresses: Vec<Ipv4Addr> =
        text.lines().map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}

fn service(name: &str, address: Option<[u8; 4]>, tasks: &[[u8; 4]]) -> DnsService {
    let network = DnsAttachment {
        network: "1".to_owned(),
        address: address.map(Ipv4Addr::from),
        aliases: Vec::new(),
    };
    let task = |(index, ip): (usize, &[u8; 4])| DnsTask {
        slot: (index + 1).to_string(),
        created: 1,
        is_ready: true,
        is_hidden: false,
        addresses: [("1".to_owned(), (*ip).into())].into(),
    };
    DnsService {
        name: name.to_owned(),
        networks: vec![network],
        tasks: tasks.iter().enumerate().map(task).collect(),
        ..DnsService::default()
    }
}

fn dns_clients(entries: &[([u8; 4], &str)]) -> BTreeMap<Ipv4Addr, DnsClient> {
    let client =
        |network: &str| DnsClient { networks: vec![network.to_owned()], ..DnsClient::default() };
    entries.iter().map(|(ip, network)| ((*ip).into(), client(network))).collect()
}

#[test]
fn task_resolves_and_reaches_remote_service() {
    on_test_host(|dir| async move {
        use_task_resolv_conf(&dir, &[]);
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let web = cluster.add_task(1, "web", 2, &[1]).await;
        let outsider = cluster.add_task(1, "stranger", 3, &[2]).await;
        let db = cluster.add_task(2, "db", 4, &[1]).await;
        serve_greeting(&db, 5432, 0).await;
        cluster.services.insert([10, 1, 200, 1].into(), vec![[10, 1, 2, 4].into()]);
        cluster.apply().await;
        let many: Vec<[u8; 4]> = (1..=60).map(|last| [10, 1, 2, last]).collect();
        let resolver =
            spawn_resolver(&cluster.hosts[0].netns, &cluster.hosts[0].router, "/none".into());
        resolver.set_directory(DnsDirectory {
            services: vec![
                service("db", Some([10, 1, 200, 1]), &[[10, 1, 2, 4]]),
                service("many", None, &many),
            ],
            clients: dns_clients(&[([10, 1, 1, 2], "1"), ([10, 2, 1, 3], "2")]),
            ..DnsDirectory::default()
        });
        for (name, address) in [("db", [10, 1, 200, 1]), ("tasks.db", [10, 1, 2, 4])] {
            let addresses = resolve(&web, name).await;
            assert_eq!(addresses, [Ipv4Addr::from(address)], "{name}");
            assert_eq!(fetch(&web, addresses[0], 5432).await.unwrap(), "10.1.1.2 asked 10.1.2.4\n");
        }
        assert_eq!(resolve(&web, "db-1").await, [Ipv4Addr::new(10, 1, 2, 4)]);
        assert_eq!(resolve(&web, "nobody").await, [Ipv4Addr::UNSPECIFIED; 0]);
        assert_eq!(resolve(&outsider, "db").await, [Ipv4Addr::UNSPECIFIED; 0]);
        // The response is too large for UDP, so libc retries over TCP.
        assert_eq!(resolve(&web, "tasks.many").await.len(), 60);
    });
}

#[test]
fn mtu_black_hole_is_detected_and_fixed_by_lower_mtu() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 2).await;
        let web = cluster.add_task(1, "web", 2, &[1]).await;
        let db = cluster.add_task(2, "db", 4, &[1]).await;
        serve_greeting(&db, 5432, 100_000).await;
        let resolver =
            spawn_resolver(&cluster.hosts[0].netns, &cluster.hosts[0].router, "/none".into());
        resolver.set_directory(DnsDirectory {
            services: vec![service("db", None, &[[10, 1, 2, 4]])],
            clients: dns_clients(&[([10, 1, 1, 2], "1")]),
            ..DnsDirectory::default()
        });
        let check = async || check_connectivity(&web, "db", Some(5432)).await.unwrap().tasks[0].1;
        assert_eq!(check().await, ConnectOutcome::Accepted);
        // Both hosts keep sending up to 1500 bytes, and get no ICMP error for oversized packets.
        sh("ip link set port2 mtu 1400");
        // A virtual switch forwards unsegmented (GSO) packets of any size, so the sender must segment them itself.
        run_in_netns(&cluster.hosts[1].netns, || sh("ip link set eth0 gso_max_segs 1")).await;
        assert_eq!(check().await, ConnectOutcome::LargePacketsLost);
        fetch_expecting_failure(&web, [10, 1, 2, 4], 5432).await.unwrap_err();
        let config = RouterConfig { mtu: Some(1400), ..cluster.config(1) };
        let host = &mut cluster.hosts[0];
        let router = with_netns(&host.netns, Router::ensure(config)).await.unwrap();
        host.mtu = with_netns(&host.netns, router.mtu([192, 0, 2, 1].into())).await.unwrap();
        assert_eq!(host.mtu, 1400);
        cluster.apply().await;
        assert_eq!(check().await, ConnectOutcome::Accepted);
        assert!(fetch(&web, [10, 1, 2, 4], 5432).await.unwrap().len() > 100_000);
    });
}

/// Queries Docker's DNS address for a nonexistent name over UDP and TCP, and expects NXDOMAIN.
fn query_docker_dns_address() {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii("nobody.").unwrap(), RecordType::A));
    let query = query.to_vec().unwrap();
    let mut response = [0; 512];
    let response_code =
        |response: &[u8]| Message::from_vec(response).unwrap().metadata.response_code;

    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    socket.send(&query).unwrap();
    let length = socket.recv(&mut response).unwrap();
    assert_eq!(response_code(&response[..length]), ResponseCode::NXDomain);

    let address = "127.0.0.11:53".parse().unwrap();
    let mut stream = TcpStream::connect_timeout(&address, HANG_TIMEOUT).unwrap();
    stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&query).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let response = &mut response[..u16::from_be_bytes(length).into()];
    stream.read_exact(response).unwrap();
    assert_eq!(response_code(response), ResponseCode::NXDomain);
}

#[test]
fn resolver_is_reachable_at_docker_dns_address() {
    on_test_host(|dir| async move {
        let mut cluster = RouterCluster::new(&dir, 1).await;
        // The second task is in an internal network.
        let tasks =
            [cluster.add_task(1, "a", 2, &[1]).await, cluster.add_task(1, "b", 3, &[3]).await];
        let host = &cluster.hosts[0];
        let resolver = spawn_resolver(&host.netns, &host.router, "/none".into());
        resolver.set_directory(DnsDirectory {
            clients: dns_clients(&[([10, 1, 1, 2], "1"), ([10, 3, 1, 3], "3")]),
            ..DnsDirectory::default()
        });
        for task in &tasks {
            let work = || {
                // A DNS server in the container can still bind port 53, and gets the traffic to all other loopback
                // addresses.
                let task_dns_server = UdpSocket::bind("0.0.0.0:53").unwrap();
                let _task_tcp_server = TcpListener::bind("0.0.0.0:53").unwrap();
                query_docker_dns_address();
                let client = UdpSocket::bind("127.0.0.1:0").unwrap();
                client.send_to(b"own", "127.0.0.1:53").unwrap();
                task_dns_server.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                assert_eq!(task_dns_server.recv(&mut [0; 9]).unwrap(), 3);

                // Devices that the container creates, such as a VPN's, do not route loopback addresses.
                let sysctl = "/proc/sys/net/ipv4/conf/default/route_localnet";
                assert_eq!(std::fs::read_to_string(sysctl).unwrap(), "0\n");
                let other_port = "127.0.0.11:80".parse().unwrap();
                TcpStream::connect_timeout(&other_port, HANG_TIMEOUT).unwrap_err().kind()
            };
            assert_eq!(run_in_netns(task, work).await, ErrorKind::ConnectionRefused);
        }
    });
}

/// Spawns a DNS server on a host's loopback interface that resolves every name to `address`.
async fn spawn_mock_upstream(netns: &Path, address: Ipv4Addr) {
    let socket = run_in_netns(netns, || UdpSocket::bind("127.0.0.1:53")).await.unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut query) {
            let mut response = Message::from_vec(&query[..length]).unwrap().into_response();
            let name = response.queries[0].name.clone();
            response.answers.push(Record::from_rdata(name, 60, RData::A(A(address))));
            socket.send_to(&response.to_vec().unwrap(), from).unwrap();
        }
    });
}

#[test]
fn external_names_are_forwarded_to_host_resolvers() {
    on_test_host(|dir| async move {
        let search = ["corp.example".to_owned()];
        use_task_resolv_conf(&dir, &search);
        let mut cluster = RouterCluster::new(&dir, 1).await;
        let web = cluster.add_task(1, "web", 2, &[1]).await;
        let netns = &cluster.hosts[0].netns;
        spawn_mock_upstream(netns, [192, 0, 2, 77].into()).await;
        let host_resolv_conf = dir.join("machine.conf");
        std::fs::write(&host_resolv_conf, "nameserver 127.0.0.1\nsearch corp.example\n").unwrap();
        let resolver = spawn_resolver(netns, &cluster.hosts[0].router, host_resolv_conf.clone());
        let mut clients = dns_clients(&[([10, 1, 1, 2], "1")]);
        clients.values_mut().for_each(|client| client.search = search.to_vec());
        let services = vec![service("db", Some([10, 1, 200, 1]), &[]), service("idle", None, &[])];
        resolver.set_directory(DnsDirectory {
            services,
            clients: clients.clone(),
            ..DnsDirectory::default()
        });
        assert_eq!(resolve(&web, "www.example.com").await, [Ipv4Addr::new(192, 0, 2, 77)]);
        // The upstream server resolves every name in the search domain, but service names take precedence.
        assert_eq!(resolve(&web, "printer").await, [Ipv4Addr::new(192, 0, 2, 77)]);
        assert_eq!(resolve(&web, "db").await, [Ipv4Addr::new(10, 1, 200, 1)]);
        assert_eq!(resolve(&web, "idle").await, [Ipv4Addr::UNSPECIFIED; 0]);
        use_task_resolv_conf(&dir, &[]);
        assert_eq!(resolve(&web, "printer").await, [Ipv4Addr::UNSPECIFIED; 0]);
        assert_eq!(resolve(&web, "db").await, [Ipv4Addr::new(10, 1, 200, 1)]);

        // The host's `resolv.conf` changes to a server that does not exist.
        std::fs::write(&host_resolv_conf, "nameserver 127.0.0.9\n").unwrap();
        assert_eq!(resolve(&web, "www.example.com").await, [Ipv4Addr::UNSPECIFIED; 0]);
        // This task specifies its own DNS server.
        let custom_dns_client = DnsClient {
            resolvers: vec![IpAddr::from([127, 0, 0, 1])],
            ..clients.values().next().unwrap().clone()
        };
        resolver.set_directory(DnsDirectory {
            clients: [([10, 1, 1, 2].into(), custom_dns_client)].into(),
            ..DnsDirectory::default()
        });
        assert_eq!(resolve(&web, "www.example.com").await, [Ipv4Addr::new(192, 0, 2, 77)]);
    });
}
