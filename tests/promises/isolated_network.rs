//! An isolated network namespace for this process and its children. Old contexts and fake responses contain addresses,
//! and programs that read them must not be able to reach a real host.

use std::process::Command;

use nix::sched::{CloneFlags, unshare};

/// Runs `action` on a new thread, in a network namespace whose only device is the loopback.
pub fn run_isolated<T: Send>(action: impl FnOnce() -> T + Send) -> T {
    let inside = move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("a new network namespace, which needs root");
        let up = Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("ip runs");
        assert!(up.success(), "the loopback device does not come up: {up}");
        action()
    };
    std::thread::scope(|scope| match scope.spawn(inside).join() {
        Ok(value) => value,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

#[test]
fn isolated_network_has_no_route_out() {
    let devices = || std::fs::read_to_string("/proc/thread-self/net/dev").expect("the devices");
    let inside = run_isolated(devices);
    let names: Vec<&str> =
        inside.lines().skip(2).filter_map(|line| line.split(':').next()).collect();
    assert!(names.iter().any(|name| name.trim() == "lo"), "{inside}");
    let routes = run_isolated(|| {
        std::fs::read_to_string("/proc/thread-self/net/route").expect("the routes")
    });
    assert_eq!(routes.lines().count(), 1, "there is a route out: {routes}");
}
