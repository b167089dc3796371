//! Names as the C library of a task looks them up.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_network::Router;
use cluster_network::names::{
    Asker, Directory, Membership, Reaction, Resolver, Service, Task, resolv_conf, try_name,
};
use cluster_network::router::RouterConfig;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record, RecordType, rdata::A};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};

use super::world::{World, ask, at, probe, serve};
use crate::netns::{HANG_TIMEOUT, inside, machine, sh};

/// The C library's longest timeout for a query. Only a look-up with an unanswered query takes so long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a resolver on a machine until the test ends.
fn resolver(netns: &Path, router: &Router, resolv_conf: PathBuf) -> Resolver {
    let (netns, router) = (File::open(netns).unwrap(), router.clone());
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let resolver = Resolver::open(&router.door(), resolv_conf, false).await.unwrap();
            sender.send(resolver.clone()).unwrap();
            resolver.serve().await;
        });
    });
    receiver.recv().unwrap()
}

/// Whoever looks up names from now on asks as a task does that searches there. Ends with the test's mounts.
fn ask_as_tasks(dir: &Path, search: &[String]) {
    let file = dir.join("resolv.conf");
    let options = [format!("timeout:{}", QUERY_TIMEOUT.as_secs())];
    std::fs::write(&file, resolv_conf("web-1.corp.example", search, &options)).unwrap();
    let none = None::<&str>;
    mount(Some(&file), "/etc/resolv.conf", none, MsFlags::MS_BIND, none).unwrap();
}

/// What the C library finds in a task. None of its queries may time out.
async fn look_up(netns: &Path, name: &str) -> Vec<Ipv4Addr> {
    let name = name.to_owned();
    let command = move || {
        let begin = Instant::now();
        let output = std::process::Command::new("getent").args(["ahostsv4", &name]).output();
        println!("{name}: {:?}", begin.elapsed());
        assert!(begin.elapsed() < QUERY_TIMEOUT, "a query for {name} was not answered");
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    let text = inside(netns, command).await;
    let mut found: Vec<Ipv4Addr> =
        text.lines().map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
    found.sort_unstable();
    found.dedup();
    found
}

fn service(name: &str, address: Option<[u8; 4]>, tasks: &[[u8; 4]]) -> Service {
    let network = Membership {
        network: "1".to_owned(),
        address: address.map(Ipv4Addr::from),
        aliases: Vec::new(),
    };
    let task = |(number, ip): (usize, &[u8; 4])| Task {
        slot: (number + 1).to_string(),
        created: 1,
        is_ready: true,
        is_hidden: false,
        addresses: [("1".to_owned(), (*ip).into())].into(),
    };
    Service {
        name: name.to_owned(),
        networks: vec![network],
        tasks: tasks.iter().enumerate().map(task).collect(),
        ..Service::default()
    }
}

fn askers(asking: &[([u8; 4], &str)]) -> BTreeMap<Ipv4Addr, Asker> {
    let asker = |network: &str| Asker { networks: vec![network.to_owned()], ..Asker::default() };
    asking.iter().map(|(ip, network)| ((*ip).into(), asker(network))).collect()
}

#[test]
fn a_task_finds_and_reaches_a_service_on_another_machine_by_its_names() {
    machine(|dir| async move {
        ask_as_tasks(&dir, &[]);
        let mut world = World::new(&dir, 2).await;
        let web = world.task(1, "web", 2, &[1]).await;
        let stranger = world.task(1, "stranger", 3, &[2]).await;
        let db = world.task(2, "db", 4, &[1]).await;
        serve(&db, 5432, 0).await;
        world.services.insert([10, 1, 200, 1].into(), vec![[10, 1, 2, 4].into()]);
        world.apply().await;
        let many: Vec<[u8; 4]> = (1..=60).map(|last| [10, 1, 2, last]).collect();
        let resolver =
            resolver(&world.machines[0].netns, &world.machines[0].router, "/none".into());
        resolver.know(Directory {
            services: vec![
                service("db", Some([10, 1, 200, 1]), &[[10, 1, 2, 4]]),
                service("many", None, &many),
            ],
            askers: askers(&[([10, 1, 1, 2], "1"), ([10, 2, 1, 3], "2")]),
            ..Directory::default()
        });
        for (name, address) in [("db", [10, 1, 200, 1]), ("tasks.db", [10, 1, 2, 4])] {
            let found = look_up(&web, name).await;
            assert_eq!(found, [Ipv4Addr::from(address)], "{name}");
            assert_eq!(ask(&web, found[0], 5432).await.unwrap(), "10.1.1.2 asked 10.1.2.4\n");
        }
        assert_eq!(look_up(&web, "db-1").await, [Ipv4Addr::new(10, 1, 2, 4)]);
        assert_eq!(look_up(&web, "nobody").await, [Ipv4Addr::UNSPECIFIED; 0]);
        assert_eq!(look_up(&stranger, "db").await, [Ipv4Addr::UNSPECIFIED; 0]);
        // Too long for a datagram: the library asks again by TCP.
        assert_eq!(look_up(&web, "tasks.many").await.len(), 60);
    });
}

#[test]
fn a_way_on_which_large_packets_are_lost_is_found_and_a_smaller_size_mends_it() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let web = world.task(1, "web", 2, &[1]).await;
        let db = world.task(2, "db", 4, &[1]).await;
        serve(&db, 5432, 100_000).await;
        let resolver =
            resolver(&world.machines[0].netns, &world.machines[0].router, "/none".into());
        resolver.know(Directory {
            services: vec![service("db", None, &[[10, 1, 2, 4]])],
            askers: askers(&[([10, 1, 1, 2], "1")]),
            ..Directory::default()
        });
        let found = async || try_name(&web, "db", Some(5432)).await.unwrap().tasks[0].1;
        assert_eq!(found().await, Reaction::Accepts);
        // Both machines send up to 1500 bytes, and nobody tells them that this is too much.
        sh("ip link set port2 mtu 1400");
        // A virtual switch forwards unsegmented packets of any size, so the sender must segment them itself.
        inside(&world.machines[1].netns, || sh("ip link set eth0 gso_max_segs 1")).await;
        assert_eq!(found().await, Reaction::LosesLarge);
        probe(&web, [10, 1, 2, 4], 5432).await.unwrap_err();
        let config = RouterConfig { mtu: Some(1400), ..world.config(1) };
        let machine = &mut world.machines[0];
        let router = at(&machine.netns, Router::ensure(config)).await.unwrap();
        machine.mtu = at(&machine.netns, router.mtu([192, 0, 2, 1].into())).await.unwrap();
        assert_eq!(machine.mtu, 1400);
        world.apply().await;
        assert_eq!(found().await, Reaction::Accepts);
        assert!(ask(&web, [10, 1, 2, 4], 5432).await.unwrap().len() > 100_000);
    });
}

/// Asks Docker's name server for a name that nobody has, by UDP and by TCP.
fn ask_docker_s_name_server() {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii("nobody.").unwrap(), RecordType::A));
    let question = question.to_vec().unwrap();
    let mut answer = [0; 512];
    let read = |answer: &[u8]| Message::from_vec(answer).unwrap().metadata.response_code;

    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket.connect("127.0.0.11:53").unwrap();
    socket.send(&question).unwrap();
    let length = socket.recv(&mut answer).unwrap();
    assert_eq!(read(&answer[..length]), ResponseCode::NXDomain);

    let address = "127.0.0.11:53".parse().unwrap();
    let mut stream = TcpStream::connect_timeout(&address, HANG_TIMEOUT).unwrap();
    stream.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    stream.write_all(&u16::try_from(question.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&question).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let answer = &mut answer[..u16::from_be_bytes(length).into()];
    stream.read_exact(answer).unwrap();
    assert_eq!(read(answer), ResponseCode::NXDomain);
}

#[test]
fn a_task_may_ask_where_docker_has_its_name_server() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 1).await;
        // The second has no way out.
        let tasks = [world.task(1, "a", 2, &[1]).await, world.task(1, "b", 3, &[3]).await];
        let machine = &world.machines[0];
        let resolver = resolver(&machine.netns, &machine.router, "/none".into());
        resolver.know(Directory {
            askers: askers(&[([10, 1, 1, 2], "1"), ([10, 3, 1, 3], "3")]),
            ..Directory::default()
        });
        for task in &tasks {
            let work = || {
                // A name server in the container has the port, and the rest of the loopback, for itself.
                let own = UdpSocket::bind("0.0.0.0:53").unwrap();
                let _own = TcpListener::bind("0.0.0.0:53").unwrap();
                ask_docker_s_name_server();
                let asker = UdpSocket::bind("127.0.0.1:0").unwrap();
                asker.send_to(b"own", "127.0.0.1:53").unwrap();
                own.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                assert_eq!(own.recv(&mut [0; 9]).unwrap(), 3);

                // Devices that its programs make, such as that of a VPN, do not lead there.
                let others = "/proc/sys/net/ipv4/conf/default/route_localnet";
                assert_eq!(std::fs::read_to_string(others).unwrap(), "0\n");
                let other = "127.0.0.11:80".parse().unwrap();
                TcpStream::connect_timeout(&other, HANG_TIMEOUT).unwrap_err().kind()
            };
            assert_eq!(inside(task, work).await, ErrorKind::ConnectionRefused);
        }
    });
}

/// A resolver on a machine's loopback that knows one address for every name.
async fn mock(netns: &Path, address: Ipv4Addr) {
    let socket = inside(netns, || UdpSocket::bind("127.0.0.1:53")).await.unwrap();
    std::thread::spawn(move || {
        let mut question = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut question) {
            let mut answer = Message::from_vec(&question[..length]).unwrap().into_response();
            let name = answer.queries[0].name.clone();
            answer.answers.push(Record::from_rdata(name, 60, RData::A(A(address))));
            socket.send_to(&answer.to_vec().unwrap(), from).unwrap();
        }
    });
}

#[test]
fn the_outside_is_asked_as_the_machine_asks_it() {
    machine(|dir| async move {
        let search = ["corp.example".to_owned()];
        ask_as_tasks(&dir, &search);
        let mut world = World::new(&dir, 1).await;
        let web = world.task(1, "web", 2, &[1]).await;
        let netns = &world.machines[0].netns;
        mock(netns, [192, 0, 2, 77].into()).await;
        let file = dir.join("machine.conf");
        std::fs::write(&file, "nameserver 127.0.0.1\nsearch corp.example\n").unwrap();
        let resolver = resolver(netns, &world.machines[0].router, file.clone());
        let mut askers = askers(&[([10, 1, 1, 2], "1")]);
        askers.values_mut().for_each(|asker| asker.search = search.to_vec());
        let services = vec![service("db", Some([10, 1, 200, 1]), &[]), service("idle", None, &[])];
        resolver.know(Directory { services, askers: askers.clone(), ..Directory::default() });
        assert_eq!(look_up(&web, "www.example.com").await, [Ipv4Addr::new(192, 0, 2, 77)]);
        // The outside has every name in the domain where the task searches, but services are ours.
        assert_eq!(look_up(&web, "printer").await, [Ipv4Addr::new(192, 0, 2, 77)]);
        assert_eq!(look_up(&web, "db").await, [Ipv4Addr::new(10, 1, 200, 1)]);
        assert_eq!(look_up(&web, "idle").await, [Ipv4Addr::UNSPECIFIED; 0]);
        ask_as_tasks(&dir, &[]);
        assert_eq!(look_up(&web, "printer").await, [Ipv4Addr::UNSPECIFIED; 0]);
        assert_eq!(look_up(&web, "db").await, [Ipv4Addr::new(10, 1, 200, 1)]);

        // The machine's file changes, and names a resolver that is not there.
        std::fs::write(&file, "nameserver 127.0.0.9\n").unwrap();
        assert_eq!(look_up(&web, "www.example.com").await, [Ipv4Addr::UNSPECIFIED; 0]);
        // This task brings its own.
        let own = Asker {
            resolvers: vec![IpAddr::from([127, 0, 0, 1])],
            ..askers.values().next().unwrap().clone()
        };
        resolver.know(Directory {
            askers: [([10, 1, 1, 2].into(), own)].into(),
            ..Directory::default()
        });
        assert_eq!(look_up(&web, "www.example.com").await, [Ipv4Addr::new(192, 0, 2, 77)]);
    });
}
