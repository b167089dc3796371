//! The machines' network: a bridge in a namespace of its own, and a tap device for each machine.
//!
//! The namespace has one connected route, no default route, and does not forward.

use std::fs::File;
use std::process::Command;
use std::thread;

use nix::sched::{CloneFlags, setns};

use crate::error::{Result, VmLabError};
use crate::exec::run;
use crate::machine::{VirtualMachine, gateway};

pub(crate) const NAMESPACE: &str = "cluster-vm-lab";
const BRIDGE: &str = "machines";

fn exists() -> bool {
    std::path::Path::new("/run/netns").join(NAMESPACE).exists()
}

fn ip(args: &[&str]) -> Result<()> {
    run(Command::new("ip").args(args)).map(drop)
}

fn ip_in_namespace(args: &[&str]) -> Result<()> {
    ip(&[&["-n", NAMESPACE], args].concat())
}

/// Creates the namespace, the bridge and the tap devices, unless they exist.
pub(crate) fn create(machines: &[VirtualMachine]) -> Result<()> {
    if !exists() {
        ip(&["netns", "add", NAMESPACE])?;
        ip_in_namespace(&["link", "set", "lo", "up"])?;
        ip_in_namespace(&["link", "add", BRIDGE, "type", "bridge", "stp_state", "0"])?;
        ip_in_namespace(&["address", "add", &format!("{}/24", gateway()), "dev", BRIDGE])?;
        ip_in_namespace(&["link", "set", BRIDGE, "up"])?;
    }
    let links = run(Command::new("ip").args(["-n", NAMESPACE, "-o", "link", "show"]))?;
    for machine in machines {
        let tap = machine.tap();
        if links.contains(&format!(" {tap}:")) {
            continue;
        }
        ip_in_namespace(&["tuntap", "add", &tap, "mode", "tap"])?;
        ip_in_namespace(&["link", "set", &tap, "master", BRIDGE, "up"])?;
    }
    Ok(())
}

pub(crate) fn remove() -> Result<()> {
    if exists() { ip(&["netns", "delete", NAMESPACE]) } else { Ok(()) }
}

/// Returns a command that runs in the namespace.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", NAMESPACE, program]);
    command
}

/// Runs `action` on a thread inside the namespace.
pub(crate) fn in_namespace<T: Send>(action: impl FnOnce() -> T + Send) -> Result<T> {
    let path = std::path::Path::new("/run/netns").join(NAMESPACE);
    let namespace =
        File::open(&path).map_err(|source| VmLabError::file("opening", &path, source))?;
    thread::scope(|scope| {
        let handle = scope.spawn(move || -> Result<T> {
            setns(&namespace, CloneFlags::CLONE_NEWNET)
                .map_err(|errno| VmLabError::system("entering the machines' network", errno))?;
            Ok(action())
        });
        handle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
