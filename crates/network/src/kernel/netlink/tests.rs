//! Tests of reading lists from a real kernel. They need root.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use super::Netlink;

/// A list of this many devices takes the kernel several messages.
const BRIDGES: u8 = 100;

/// Runs `test` in a new network namespace with [`BRIDGES`] bridges.
fn with_bridges(test: impl AsyncFnOnce(Netlink) + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            add_bridges(0..BRIDGES).await;
            test(Netlink::open().unwrap()).await;
        });
    });
    thread.join().unwrap();
}

async fn add_bridges(numbers: Range<u8>) {
    let netlink = Netlink::open().unwrap();
    for number in numbers {
        netlink.add_bridge(&format!("b{number}"), [2, 0, 0, 0, 0, number], 1500).await.unwrap();
    }
}

async fn count_bridges(netlink: &Netlink) -> u8 {
    let links = netlink.links().await.unwrap();
    links.iter().filter(|link| link.is_bridge && link.is_up).count().try_into().unwrap()
}

#[test]
fn list_is_complete_while_devices_are_added() {
    with_bridges(async |netlink| {
        let ((), count) = tokio::join!(add_bridges(BRIDGES..BRIDGES + 50), count_bridges(&netlink));
        assert!(count >= BRIDGES, "{count}");
    });
}

#[test]
fn one_socket_serves_concurrent_lists() {
    with_bridges(async |netlink| {
        assert_eq!(
            tokio::join!(count_bridges(&netlink), count_bridges(&netlink)),
            (BRIDGES, BRIDGES)
        );
    });
}

#[test]
fn unparsable_device_does_not_hide_the_others() {
    with_bridges(async |netlink| {
        let mut ip = Command::new("ip");
        ip.args(["link", "set", "b0", "alias"]).arg(OsStr::from_bytes(b"caf\xe9"));
        assert!(ip.status().unwrap().success());
        assert!(count_bridges(&netlink).await >= BRIDGES - 1);
    });
}
