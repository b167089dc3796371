//! Machines that find out whether they reach each other without the tunnel.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_network::router::Wanted;
use cluster_network::router::direct::{Device, Objection, Probes, Unavailable};

use super::world::{World, ask, at, cable, serve};
use crate::netns::{HANG_TIMEOUT, machine, sh};

type Machines = BTreeSet<Ipv4Addr>;

fn machines(numbers: impl IntoIterator<Item = u8>) -> Machines {
    numbers.into_iter().map(|number| [192, 0, 2, number].into()).collect()
}

/// What a compare of this machine's router does.
async fn keep(world: &World, number: u8, wanted: &Wanted) -> Result<Device, Unavailable> {
    let machine = &world.machines[usize::from(number) - 1];
    at(&machine.netns, machine.router.direct(wanted)).await
}

async fn begin(world: &World, number: u8, wanted: &Wanted, reached: &Machines) -> Probes {
    let device = keep(world, number, wanted).await.unwrap();
    let probes = Probes::begin(File::open(world.config(number).netns).unwrap().into());
    probes.ask(Some(&device), reached);
    probes
}

async fn all(world: &World) -> Vec<Probes> {
    let mut probes = Vec::new();
    for index in 0..world.machines.len() {
        let number = u8::try_from(index + 1).unwrap();
        probes.push(begin(world, number, &world.wanted(index), &Machines::new()).await);
    }
    probes
}

/// Waits until it reaches these and no others.
async fn reaches(probes: &Probes, wanted: &Machines) {
    let mut reached = probes.reached();
    let found = reached.wait_for(|reached| reached == wanted);
    let found = tokio::time::timeout(HANG_TIMEOUT, found).await;
    assert!(found.is_ok(), "{:?} instead of {wanted:?}", probes.reached().borrow());
}

fn in_router(world: &World, number: u8, command: &str) -> String {
    let netns = world.config(number).netns;
    sh(&format!("nsenter --net={} {command}", netns.display()))
}

#[test]
fn machines_on_a_switch_reach_each_other_until_it_drops_their_frames() {
    machine(|dir| async move {
        let world = World::new(&dir, 2).await;
        world.apply().await;
        let probes = all(&world).await;
        // As the filter of the direct way, which lets no probe through, and of nobody else anything.
        let drop = "add table netdev t; add chain netdev t c { type filter hook ingress device direct priority 0; }; \
                    add rule netdev t c counter drop";
        in_router(&world, 1, &format!("nft '{drop}'"));
        for (probes, other) in probes.iter().zip([2, 1]) {
            reaches(probes, &machines([other])).await;
        }
        sh(
            "nft 'add table bridge t; add chain bridge t c { type filter hook forward priority 0; }; \
            add rule bridge t c ip saddr 10.0.0.0/8 drop'",
        );
        for probes in &probes {
            reaches(probes, &Machines::new()).await;
        }
        sh("nft delete table bridge t");
        for (probes, other) in probes.iter().zip([2, 1]) {
            reaches(probes, &machines([other])).await;
        }
    });
}

/// Sends what the task at `own` says to `far` through the device, and what comes back to the task.
fn shorten(world: &World, number: u8, own: &str, far: &str, peer: &str) {
    let links = in_router(world, number, "ip -o link");
    let cable = links.split([' ', '@']).find(|word| word.starts_with("task")).unwrap();
    let chain = |device: &str| {
        format!(
            "add chain netdev f {device} {{ type filter hook ingress device {device} priority -1; }}"
        )
    };
    let (out, back) = (chain(cable), chain("direct"));
    let rules = format!(
        "add table netdev f; {out}; {back}; \
         add rule netdev f {cable} ip daddr {far} fwd ip to {peer} device direct; \
         add rule netdev f direct ip daddr {own} fwd ip to {own} device {cable}"
    );
    in_router(world, number, &format!("nft '{rules}'"));
}

#[test]
fn the_device_carries_packets_of_tasks() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 2).await;
        let a = world.task(1, "a", 2, &[1]).await;
        let b = world.task(2, "b", 3, &[1]).await;
        let _probes = all(&world).await;
        serve(&b, 80, 1 << 20).await;
        shorten(&world, 1, "10.1.1.2", "10.1.2.3", "192.0.2.2");
        shorten(&world, 2, "10.1.2.3", "10.1.1.2", "192.0.2.1");
        let answer = ask(&a, Ipv4Addr::new(10, 1, 2, 3), 80).await.unwrap();
        assert!(answer.starts_with("10.1.1.2 asked 10.1.2.3\n"));
        let counted = in_router(&world, 1, "cat /proc/net/dev");
        let carried = |device: &str| -> u64 {
            let mut lines = counted.lines().map(|line| line.split_whitespace());
            let mut line = lines.find(|line| line.clone().next() == Some(device)).unwrap();
            line.nth(1).unwrap().parse().unwrap()
        };
        let [direct, tunnel] = ["direct:", "tunnel:"].map(carried);
        assert!(direct > 1 << 20 && tunnel == 0, "{direct} and {tunnel} bytes");
    });
}

#[test]
fn strangers_get_no_answer_and_older_workers_are_left_alone() {
    machine(|dir| async move {
        let world = World::new(&dir, 4).await;
        world.apply().await;
        // The third is no member any more, but does not know. The fourth is one, but does not know this way.
        let wanted = |index| {
            let mut wanted = world.wanted(index);
            wanted.nodes.remove("n3");
            wanted
        };
        let first = begin(&world, 1, &wanted(0), &Machines::new()).await;
        let second = begin(&world, 2, &wanted(1), &Machines::new()).await;
        let third = begin(&world, 3, &world.wanted(2), &Machines::new()).await;
        reaches(&first, &machines([2])).await;
        reaches(&second, &machines([1])).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(*third.reached().borrow(), Machines::new());
        assert_eq!(*first.reached().borrow(), machines([2]));
    });
}

#[test]
fn a_card_that_was_away_is_used_again() {
    machine(|dir| async move {
        let world = World::new(&dir, 2).await;
        world.apply().await;
        let probes = all(&world).await;
        reaches(&probes[0], &machines([2])).await;
        let old = keep(&world, 1, &world.wanted(0)).await.unwrap();
        assert!(!old.is_new);

        sh("ip link delete port1");
        reaches(&probes[0], &Machines::new()).await;
        let error = keep(&world, 1, &world.wanted(0)).await.unwrap_err();
        assert!(matches!(error, Unavailable::Objection(Objection::Translated(_))), "{error}");
        probes[0].ask(None, &Machines::new());
        reaches(&probes[1], &Machines::new()).await;

        let spare = cable(&dir, "spare", 1);
        let (spare, home) = (spare.display(), world.machines[0].netns.display());
        sh(&format!(
            "nsenter --net={spare} ip link set eth0 netns {home} && \
             nsenter --net={home} sh -c 'ip addr add 192.0.2.1/24 dev eth0 && ip link set eth0 up'"
        ));
        let new = keep(&world, 1, &world.wanted(0)).await.unwrap();
        assert!(new.is_new);
        // What the kernel did with the old device is not true of the new one.
        probes[0].ask(Some(&new), &machines([2]));
        assert_eq!(*probes[0].reached().borrow(), Machines::new());
        reaches(&probes[0], &machines([2])).await;
        reaches(&probes[1], &machines([1])).await;
    });
}

#[test]
fn a_worker_that_restarts_keeps_whom_it_reached() {
    machine(|dir| async move {
        let world = World::new(&dir, 3).await;
        world.apply().await;
        let mut probes = all(&world).await;
        reaches(&probes[0], &machines([2, 3])).await;
        drop(probes.remove(0));
        drop(probes.remove(1));
        let successor = begin(&world, 1, &world.wanted(0), &machines([2, 3])).await;
        let mut reached = successor.reached();
        assert_eq!(*reached.borrow_and_update(), machines([2, 3]));
        // The third is away, the second answers as before.
        reaches(&successor, &machines([2])).await;
        reached.borrow_and_update();
        let changed = tokio::time::timeout(Duration::from_secs(5), reached.changed()).await;
        assert!(changed.is_err(), "{:?}", successor.reached().borrow());
    });
}

#[test]
fn the_device_is_as_it_shall_be_or_not_there() {
    machine(|dir| async move {
        let mut world = World::new(&dir, 3).await;
        world.apply().await;
        let device = keep(&world, 1, &world.wanted(0)).await.unwrap();
        assert!(device.is_new);
        assert_eq!((device.segment.own, device.segment.mtu), ([192, 0, 2, 1].into(), 1500));
        let link = in_router(&world, 1, "ip -d link show direct");
        let home = world.machines[0].netns.display();
        let card = sh(&format!("nsenter --net={home} ip -br link show eth0"));
        let mac = card.split_whitespace().nth(2).unwrap();
        for part in ["mtu 1500", mac, "veth", ",UP"] {
            assert!(link.contains(part), "{part} is missing: {link}");
        }
        let neighbours = || in_router(&world, 1, "ip neigh show dev direct nud permanent");
        assert!(neighbours().contains("192.0.2.2 lladdr 02:44:c0:00:02:02 PERMANENT"));
        assert_eq!(neighbours().lines().count(), 2);

        // Somebody changed it, and a peer left.
        in_router(&world, 1, "ip link set direct down mtu 1400");
        let mut wanted = world.wanted(0);
        wanted.nodes.remove("n3");
        let again = keep(&world, 1, &wanted).await.unwrap();
        assert_eq!((again.index, again.is_new), (device.index, false));
        assert!(in_router(&world, 1, "ip link show direct").contains("mtu 1500"));
        assert_eq!(neighbours().lines().count(), 1);

        // Packets of another size would not pass.
        let home = world.machines[0].netns.display();
        let resize = |mtu| sh(&format!("nsenter --net={home} ip link set eth0 mtu {mtu}"));
        resize(1400);
        let error = keep(&world, 1, &wanted).await.unwrap_err();
        assert!(
            matches!(error, Unavailable::Smaller { mtu: 1400, announced: 1500, .. }),
            "{error}"
        );
        resize(1500);
        assert!(keep(&world, 1, &wanted).await.unwrap().is_new);
        wanted.nodes.get_mut("n2").unwrap().mtu = 1400;
        let error = keep(&world, 1, &wanted).await.unwrap_err();
        assert!(matches!(error, Unavailable::Alone), "{error}");
        assert!(!in_router(&world, 1, "ip link").contains("direct"));

        world.know_by(|number| [198, 51, 100, number].into());
        let error = keep(&world, 1, &world.wanted(0)).await.unwrap_err();
        let translated = Objection::Translated([198, 51, 100, 1].into());
        assert!(matches!(&error, Unavailable::Objection(found) if *found == translated), "{error}");
        world.meet_over_ipv6();
        let error = keep(&world, 1, &world.wanted(0)).await.unwrap_err();
        assert!(matches!(error, Unavailable::Objection(Objection::Ipv6)), "{error}");
    });
}
