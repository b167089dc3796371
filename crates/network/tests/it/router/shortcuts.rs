//! Packets of open connections take the short way, and nobody notices when it changes.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use cluster_network::Router;
use socket2::{Domain, Socket, Type};

use super::world::{World, at, hold, is_alive, is_dead, refused, serve};
use crate::netns::{HANG_TIMEOUT, inside, machine, sh};

/// How many packets left a machine's router by the short way.
fn shortcuts(world: &World, machine: u8) -> u64 {
    let router = world.dir.join(format!("r{machine}"));
    let told = sh(&format!(
        "nsenter --net={} cat /sys/class/net/shortcut/statistics/tx_packets || \
         nsenter --net={} ip -s link show shortcut | tail -1 | awk '{{print $2}}'",
        router.display(),
        router.display()
    ));
    told.trim().lines().last().unwrap().parse().unwrap()
}

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 1, 200, 1);
const TASK: Ipv4Addr = Ipv4Addr::new(10, 1, 2, 3);

/// Two tasks on two machines; the second is also behind a service.
async fn two(dir: &Path) -> (World, std::path::PathBuf, std::path::PathBuf) {
    fill(World::new(dir, 2).await).await
}

async fn fill(mut world: World) -> (World, std::path::PathBuf, std::path::PathBuf) {
    let a = world.task(1, "a", 2, &[1]).await;
    let b = world.task(2, "b", 3, &[1]).await;
    world.services.insert(SERVICE, vec![TASK]);
    world.apply().await;
    serve(&b, 80, 0).await;
    (world, a, b)
}

#[test]
fn open_connections_take_the_short_way_in_both_directions() {
    machine(|dir| async move {
        let (world, a, _) = two(&dir).await;
        let mut stream = hold(&a, TASK, 80).await;
        let before = [1, 2].map(|machine| shortcuts(&world, machine));
        for _ in 0..50 {
            assert!(is_alive(&mut stream));
        }
        let after = [1, 2].map(|machine| shortcuts(&world, machine));
        assert!(after[0] >= before[0] + 50 && after[1] >= before[1] + 50, "{before:?} {after:?}");
    });
}

/// Linux 5.15 refuses a chain with that hook, as this wrapper of `nft` does.
#[test]
fn without_the_egress_hook_all_packets_take_the_long_way() {
    machine(|dir| async move {
        let path = dir.display();
        let wrapper = format!(
            "#!/bin/sh\nrules=$(cat)\ncase $rules in *'hook egress'*) exit 1;; esac\n\
             printf '%s\\n' \"$rules\" | {path}/real \"$@\"\n"
        );
        std::fs::write(dir.join("script"), wrapper).unwrap();
        sh(&format!(
            "nft=$(command -v nft) && cp $nft {path}/real && install {path}/script {path}/wrapper && \
             mount --bind {path}/wrapper $nft"
        ));
        let (_world, a, _) = two(&dir).await;
        let mut streams = [hold(&a, TASK, 80).await, hold(&a, SERVICE, 80).await];
        assert!(streams.iter_mut().all(is_alive));
        let found = sh(&format!("nsenter --net={path}/r1 sh -c 'nft list tables && ip -o link'"));
        assert!(found.contains("table ip cluster") && !found.contains("shortcut"), "{found}");
    });
}

/// Waits until machine 1 sends to machine 2 without a tunnel, or not.
async fn until_direct(world: &World, wanted: bool) {
    let router = world.dir.join("r1");
    for _ in 0..200 {
        world.apply().await;
        let told = sh(&format!(
            "nsenter --net={} nft list map netdev shortcuts cl_direct_1 || true",
            router.display()
        ));
        if told.contains("192.0.2.2") == wanted {
            // It may have changed between one step and the next.
            return world.apply().await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("not within 10 s: {wanted}");
}

#[test]
fn machines_on_one_network_need_no_tunnel_and_have_it_all_the_same() {
    machine(|dir| async move {
        let (world, a, _) = fill(World::direct(&dir, 2).await).await;
        let mut streams = [hold(&a, TASK, 80).await, hold(&a, SERVICE, 80).await];
        until_direct(&world, true).await;
        let before = shortcuts(&world, 1);
        for _ in 0..50 {
            assert!(streams.iter_mut().all(is_alive));
        }
        assert!(shortcuts(&world, 1) < before + 10, "they take the tunnel");
        // As in a cloud, only packets with the machines' own addresses pass from now on.
        sh("nft 'table bridge t { chain c { type filter hook forward priority 0; \
            ip saddr 10.0.0.0/8 drop; }; }'");
        until_direct(&world, false).await;
        assert!(streams.iter_mut().all(is_alive), "by the tunnel");
        sh("nft delete table bridge t");
        until_direct(&world, true).await;
        assert!(streams.iter_mut().all(is_alive), "directly again");
    });
}

/// Programs may have the same port for a service and for a task behind it.
#[test]
fn a_port_that_is_used_twice_breaks_neither_connection() {
    machine(|dir| async move {
        let (_world, a, _) = two(&dir).await;
        let opened = inside(&a, || {
            [SERVICE, TASK].map(|to| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
                socket.set_reuse_address(true).unwrap();
                socket.bind(&SocketAddr::from(([0, 0, 0, 0], 40000)).into()).unwrap();
                socket.connect(&SocketAddr::from((to, 80)).into()).unwrap();
                socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
                TcpStream::from(socket)
            })
        });
        for mut stream in opened.await {
            assert!(is_alive(&mut stream), "{:?}", stream.peer_addr());
        }
    });
}

#[test]
fn whoever_speaks_first_is_understood_behind_a_service_too() {
    machine(|dir| async move {
        let (_world, a, b) = two(&dir).await;
        let listener = inside(&b, || TcpListener::bind("0.0.0.0:25")).await.unwrap();
        std::thread::spawn(move || {
            for client in listener.incoming() {
                client.unwrap().write_all(b"220 ready").unwrap();
            }
        });
        for _ in 0..100 {
            let greeted = inside(&a, || {
                let mut stream = TcpStream::connect((SERVICE, 25))?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                let mut greeting = [0; 9];
                stream.read_exact(&mut greeting).map(|()| greeting)
            });
            assert_eq!(greeted.await.unwrap(), *b"220 ready");
        }
    });
}

#[test]
fn a_worker_that_starts_again_breaks_no_connection() {
    machine(|dir| async move {
        let (mut world, a, b) = two(&dir).await;
        serve(&a, 80, 0).await;
        let mut streams = [hold(&a, TASK, 80).await, hold(&a, SERVICE, 80).await];
        for machine in [1, 2, 1, 2] {
            let index = usize::from(machine) - 1;
            let netns = world.machines[index].netns.clone();
            let config = world.config(machine);
            world.machines[index].router = at(&netns, Router::ensure(config)).await.unwrap();
            assert!(streams.iter_mut().all(is_alive), "before it knows what is wanted");
            at(&netns, world.machines[index].router.want(world.wanted(index))).await.unwrap();
            assert!(streams.iter_mut().all(is_alive), "by the long way");
            at(&netns, world.machines[index].router.shorten()).await.unwrap();
            assert!(streams.iter_mut().all(is_alive), "by the short way");
        }
        let mut back = hold(&b, [10, 1, 1, 2], 80).await;
        assert!(is_alive(&mut back));
    });
}

#[test]
fn a_way_closes_with_its_task_and_its_node() {
    machine(|dir| async move {
        let (mut world, a, b) = two(&dir).await;
        let c = world.task(2, "c", 4, &[1]).await;
        serve(&c, 80, 0).await;
        let mut stream = hold(&a, TASK, 80).await;
        let mut other = hold(&a, [10, 1, 2, 4], 80).await;
        world.machines[1].tasks.remove("b");
        world.apply().await;
        assert!(is_dead(&mut stream), "its task is gone");
        refused(&a, TASK).await;
        assert!(is_alive(&mut other), "its neighbour is there");
        drop(b);
        // The node is given up.
        let mut wanted = world.wanted(0);
        wanted.nodes.remove("n2");
        at(&world.machines[0].netns, world.machines[0].router.want(wanted)).await.unwrap();
        assert!(is_dead(&mut other));
        refused(&a, [10, 1, 2, 4]).await;
    });
}

#[test]
fn datagrams_of_every_size_arrive() {
    machine(|dir| async move {
        let (world, a, b) = two(&dir).await;
        let server = inside(&b, || UdpSocket::bind("0.0.0.0:53")).await.unwrap();
        std::thread::spawn(move || {
            let mut bytes = vec![0; 65536];
            while let Ok((length, from)) = server.recv_from(&mut bytes) {
                server.send_to(&bytes[..length], from).unwrap();
            }
        });
        for to in [TASK, SERVICE] {
            let before = shortcuts(&world, 1);
            let echoed = inside(&a, move || {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                socket.connect((to, 53))?;
                let mut lost = 0;
                for size in [0, 1, 1000, 1422, 1423, 1472, 1473, 2000, 2900, 9000, 60000] {
                    let mut bytes = vec![0; 65536];
                    let length = loop {
                        let may_be_lost = size > 1422 && lost < 1;
                        let timeout =
                            if may_be_lost { Duration::from_secs(1) } else { HANG_TIMEOUT };
                        socket.set_read_timeout(Some(timeout))?;
                        socket.send(&vec![7; size])?;
                        match socket.recv(&mut bytes) {
                            // Each end loses the packet that tells it how large they may be.
                            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
                            Err(_) if may_be_lost => lost += 1,
                            received => break received?,
                        }
                    };
                    assert_eq!(length, size, "to {to}");
                }
                Ok::<(), std::io::Error>(())
            });
            echoed.await.unwrap();
            assert_eq!(shortcuts(&world, 1) > before, to == TASK);
        }
    });
}
