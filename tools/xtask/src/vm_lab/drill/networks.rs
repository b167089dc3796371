//! Traffic between tasks on two workers. Network cards pass large packets to the kernel in another
//! form than the veth devices of the other tests do.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::cluster::TOOLS;
use super::{Drill, all_ok, report};

const PACKETS: usize = 40;
/// Larger than the MTU, so that each datagram is fragmented.
const DATAGRAM_BYTES: usize = 4000;
const DOWNLOAD_BYTES: usize = 5_000_000;

pub(super) fn encrypted(drill: &Drill<'_>) -> Result<()> {
    run(drill, true, "encrypted")
}

pub(super) fn direct(drill: &Drill<'_>) -> Result<()> {
    run(drill, false, "direct")
}

fn run(drill: &Drill<'_>, encrypted: bool, path: &str) -> Result<()> {
    let begin = Instant::now();
    drill.ctl(&format!("network create --encrypted={encrypted} {path}"))?;
    let on = |worker: &str| format!("--network {path} --constraint node.hostname=={worker}");
    let receive = "socat -u UDP4-RECV:9000 CREATE:/received";
    drill.create_with_script("receiver", &on("worker-2"), receive)?;
    drill.create("sender", &format!("{TOOLS} {}", on("worker-1")))?;
    // Workers use the tunnel until they have probed the direct path.
    drill.retry(&format!("the {path} path"), || {
        let table = drill.ctl("network check sender receiver:80")?;
        ensure!(table.split_whitespace().any(|word| word == path), "the check says:\n{table}");
        Ok(())
    })?;
    report(begin, &format!("`network check` passes, and the path is {path}"));

    let address = drill.task_field("receiver", "address")?;
    all_ok([
        tcp(drill),
        udp(drill, &address),
        ping(drill, &address, 1200),
        ping(drill, &address, 4000),
    ])?;
    report(begin, "a download, fragmented datagrams and large pings arrived without loss");
    Ok(())
}

fn tcp(drill: &Drill<'_>) -> Result<()> {
    let script = format!("curl -fsS -m 120 'http://receiver/bytes?count={DOWNLOAD_BYTES}' | wc -c");
    let bytes: usize = drill.exec("sender", &script)?.parse()?;
    ensure!(bytes == DOWNLOAD_BYTES, "{bytes} of {DOWNLOAD_BYTES} bytes arrived over TCP");
    Ok(())
}

fn udp(drill: &Drill<'_>, address: &str) -> Result<()> {
    let one =
        format!("dd if=/dev/zero bs={DATAGRAM_BYTES} count=1 status=none >/dev/udp/{address}/9000");
    drill.exec(
        "sender",
        &format!("bash -ec 'for _ in {{1..{PACKETS}}}; do {one}; done; sleep 1'"),
    )?;
    let arrived = drill.exec("receiver", "wc -c </received")?.parse::<usize>()? / DATAGRAM_BYTES;
    ensure!(
        arrived == PACKETS,
        "{arrived} of {PACKETS} datagrams of {DATAGRAM_BYTES} bytes arrived"
    );
    Ok(())
}

fn ping(drill: &Drill<'_>, address: &str, bytes: usize) -> Result<()> {
    // With a deadline, ping would replace lost packets. Without one, it waits only twice the longest
    // round trip for the last reply, so ten more packets are sent than are counted.
    let script = format!("ping -n -i 0.05 -W 5 -c {} -s {bytes} {address} || true", PACKETS + 10);
    let output = drill.exec("sender", &script)?;
    let answered =
        (1..=PACKETS).filter(|n| output.contains(&format!(" icmp_seq={n} ttl="))).count();
    ensure!(answered == PACKETS, "{answered} of {PACKETS} pings of {bytes} bytes were answered");
    Ok(())
}
