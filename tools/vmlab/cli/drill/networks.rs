//! Tests traffic between tasks on two workers, and from the ingress of one to a task of the other. Network cards pass
//! large packets to the kernel in a different form than the veth devices of the other tests.

use std::io;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST};
use super::cluster::HOST_TOOLS_OPTIONS;
use super::{DrillContext, all_ok, print_progress};

const PACKETS: usize = 40;
/// The size exceeds the MTU, so that each datagram is fragmented.
const DATAGRAM_BYTES: usize = 4000;
const DOWNLOAD_BYTES: usize = 5_000_000;

pub(super) fn encrypted(drill: &DrillContext<'_>) -> Result<()> {
    run(drill, true, "encrypted")
}

pub(super) fn direct(drill: &DrillContext<'_>) -> Result<()> {
    run(drill, false, "direct")
}

fn run(drill: &DrillContext<'_>, encrypted: bool, path: &str) -> Result<()> {
    let started = Instant::now();
    let label = if encrypted { "" } else { "--label cluster.unencrypted-routes=true" };
    drill.ctl(&format!("network create --encrypted={encrypted} {label} {path}"))?;
    let options_for =
        |worker: &str| format!("--network {path} --constraint node.hostname=={worker}");
    let receive = "socat -u UDP4-RECV:9000 CREATE:/received";
    let receiver_options = format!("{} --route {ROUTE_HOST}", options_for("worker-2"));
    drill.create_with_script("receiver", &receiver_options, receive)?;
    drill.create_service("sender", &format!("{HOST_TOOLS_OPTIONS} {}", options_for("worker-1")))?;
    // Workers use the tunnel until they have probed the direct path.
    drill.retry(&format!("the {path} path"), || {
        let table = drill.ctl("network check sender receiver:80")?;
        ensure!(table.split_whitespace().any(|word| word == path), "the check reports:\n{table}");
        Ok(())
    })?;
    print_progress(started, &format!("`network check` passes, and the path is {path}"));

    let address = drill.task_field("receiver", "address")?;
    all_ok([
        check_tcp(drill),
        check_udp(drill, &address),
        check_ping(drill, &address, 1200),
        check_ping(drill, &address, 4000),
    ])?;
    print_progress(
        started,
        "a download, fragmented datagrams and large pings arrived without loss",
    );
    check_route(drill, encrypted)?;
    print_progress(started, "a route reached the task without the relay");
    Ok(())
}

/// Checks that the ingress of worker-1 connects to the task itself, and can download from it.
fn check_route(drill: &DrillContext<'_>, encrypted: bool) -> Result<()> {
    let worker = drill.lab.machine("worker-1")?;
    let client =
        drill.retry("the route's CA", || HttpClient::new(drill.lab, worker, EntryPoint::Route))?;
    let sources = if encrypted { "254.128.0.0/9" } else { "254.0.0.0/9" };
    let list =
        format!("nsenter --net=/run/cluster-worker/router ss -Htn state established src {sources}");
    // The first attempt may time out and be relayed. Each stream therefore keeps its connection busy, so that ingress
    // must open another one.
    let mut streams = Vec::new();
    let result = drill.retry("a connection without the relay", || {
        let mut curl = client.command("/events?count=15&ms=1000");
        streams.push(curl.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        ensure!(!drill.shell("worker-1", &list)?.is_empty(), "the router has no such connection");
        client.stream(&format!("/bytes?count={DOWNLOAD_BYTES}"), |body| {
            io::copy(body, &mut io::sink())
        })
    });
    for mut stream in streams {
        let _ = stream.kill();
        stream.wait()?;
    }
    let bytes = result?;
    ensure!(
        bytes == DOWNLOAD_BYTES as u64,
        "{bytes} of {DOWNLOAD_BYTES} bytes arrived by the route"
    );
    Ok(())
}

fn check_tcp(drill: &DrillContext<'_>) -> Result<()> {
    let script = format!("curl -fsS -m 120 'http://receiver/bytes?count={DOWNLOAD_BYTES}' | wc -c");
    let bytes: usize = drill.exec("sender", &script)?.parse()?;
    ensure!(bytes == DOWNLOAD_BYTES, "{bytes} of {DOWNLOAD_BYTES} bytes arrived over TCP");
    Ok(())
}

fn check_udp(drill: &DrillContext<'_>, address: &str) -> Result<()> {
    let send_one =
        format!("dd if=/dev/zero bs={DATAGRAM_BYTES} count=1 status=none >/dev/udp/{address}/9000");
    drill.exec(
        "sender",
        &format!("bash -ec 'for _ in {{1..{PACKETS}}}; do {send_one}; done; sleep 1'"),
    )?;
    let arrived = drill.exec("receiver", "wc -c </received")?.parse::<usize>()? / DATAGRAM_BYTES;
    ensure!(
        arrived == PACKETS,
        "{arrived} of {PACKETS} datagrams of {DATAGRAM_BYTES} bytes arrived"
    );
    Ok(())
}

fn check_ping(drill: &DrillContext<'_>, address: &str, bytes: usize) -> Result<()> {
    // With a deadline, ping would replace lost packets. Without one, it waits only twice the longest
    // round trip for the last reply, so ten more packets are sent than are counted.
    let script = format!("ping -n -i 0.05 -W 5 -c {} -s {bytes} {address} || true", PACKETS + 10);
    let output = drill.exec("sender", &script)?;
    let replies = (1..=PACKETS).filter(|n| output.contains(&format!(" icmp_seq={n} ttl="))).count();
    ensure!(replies == PACKETS, "{replies} of {PACKETS} pings of {bytes} bytes were answered");
    Ok(())
}
