//! Whether this machine can be a router, found out by building one in scratch namespaces.

use std::io;
use std::net::Ipv4Addr;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::place::RouterNetns;
use super::wanted::{Network, Node, Wanted};
use super::{Encrypter, Encryption, Error, PrivateKey, Router, RouterConfig, encryption};
use crate::Subnet;
use crate::kernel::netlink::Netlink;

const ENCRYPTION_ATTEMPTS: u32 = 3;

/// Builds what [`Router::want`] would, with a tunnel to a machine that is not there. The error says what this
/// machine lacks. Everything is gone afterwards.
pub fn attempt() -> io::Result<Result<(), Error>> {
    unseen(async || {
        let router = Router::ensure(RouterConfig::default()).await?;
        router.want(wanted()).await.map(drop)
    })
}

/// What encrypts on this machine, the kernel if it can. Leaves nothing behind either.
pub fn encrypter() -> io::Result<Option<Encrypter>> {
    unseen(async || {
        for by in [Encrypter::Kernel, Encrypter::Program] {
            match retry_on_timeout(async || encrypt(by).await).await {
                Ok(()) => return Some(by),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::debug!(?by, error, "does not encrypt here");
                }
            }
        }
        None
    })
}

/// The result of the trial lasts until the worker restarts, so one slow moment after a boot must not decide it.
async fn retry_on_timeout(mut trial: impl AsyncFnMut() -> Result<(), Error>) -> Result<(), Error> {
    // A socket with a receive timeout reports `WouldBlock`.
    let timeouts = [io::ErrorKind::TimedOut, io::ErrorKind::WouldBlock];
    for _ in 1..ENCRYPTION_ATTEMPTS {
        match trial().await {
            Err(Error::Router { step, source }) if timeouts.contains(&source.kind()) => {
                tracing::warn!(step, "the test of encryption timed out and is repeated");
            }
            result => return result,
        }
    }
    trial().await
}

async fn encrypt(by: Encrypter) -> Result<(), Error> {
    let failed = super::at("trying encryption");
    let (key, machine) = match (PrivateKey::generate(), Netlink::open()) {
        (Ok(key), Ok(machine)) => (key, machine),
        (Err(error), _) | (_, Err(error)) => return Err(failed(error)),
    };
    let mut wanted = wanted();
    for node in wanted.nodes.values_mut() {
        node.key = Some(key.public());
    }
    let config = RouterConfig {
        // Sockets of programs may be in a folder that all see.
        program: "cluster-trial".to_owned(),
        encryption: Some(Encryption { by, key }),
        ..RouterConfig::default()
    };
    let place = RouterNetns::open(&config.netns).await?;
    for network in wanted.networks.values_mut() {
        network.encrypted = true;
    }
    let mut configured = encryption::Configured::default();
    let made =
        encryption::keep(&place, &machine, &config, &wanted, 1500, false, &mut configured).await;
    // A program ends with its device, and would keep the namespaces until then.
    wanted.networks.clear();
    encryption::keep(&place, &machine, &config, &wanted, 1500, false, &mut configured).await?;
    made.map(drop)
}

/// Runs `work` in scratch namespaces.
fn unseen<T: Send + 'static>(work: impl AsyncFnOnce() -> T + Send + 'static) -> io::Result<T> {
    let thread = std::thread::Builder::new().name("trial".to_owned()).spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        mount(none, "/run", Some("tmpfs"), MsFlags::empty(), none)?;
        // All of it stays on this thread: only here are the scratch namespaces.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(work()))
    })?;
    thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

fn wanted() -> Wanted {
    let node = |last, blocks| {
        let underlay = Ipv4Addr::new(192, 0, 2, last).into();
        (format!("n{last}"), Node { underlay, mtu: 1500, blocks, key: None })
    };
    let subnet = Subnet::DEFAULT;
    Wanted {
        node: "n1".to_owned(),
        nodes: [node(1, Vec::new()), node(2, vec![subnet])].into(),
        networks: [("1".to_owned(), Network { subnets: vec![subnet], ..Network::default() })]
            .into(),
        services: [(subnet.nth(1), [subnet.nth(2), subnet.nth(3)].into())].into(),
        ..Wanted::default()
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{NotFound, TimedOut, WouldBlock};

    #[tokio::test]
    async fn only_timeouts_of_the_encryption_trial_are_retried() {
        let cases = [
            (vec![TimedOut, WouldBlock], true, 3),
            (vec![NotFound], false, 1),
            (vec![TimedOut; 4], false, 3),
        ];
        for (failures, succeeds, expected_attempts) in cases {
            let mut attempts = 0;
            let result = super::retry_on_timeout(async || {
                attempts += 1;
                let failure = failures.get(attempts - 1);
                failure.map_or(Ok(()), |&kind| Err(crate::router::at("testing")(kind.into())))
            })
            .await;
            assert_eq!((result.is_ok(), attempts), (succeeds, expected_attempts), "{failures:?}");
        }
    }

    /// Needs root.
    #[test]
    fn an_attempt_leaves_nothing_on_the_machine() {
        // Other tests change the machine meanwhile, so this one has its own.
        let [before, after] = super::unseen(async || {
            let seen = || {
                let read = |path| std::fs::read_to_string(path).unwrap();
                let devices = read("/proc/thread-self/net/dev").lines().count();
                let mounts = read("/proc/thread-self/mounts");
                (devices, mounts.lines().map(str::to_owned).collect::<Vec<_>>())
            };
            let before = seen();
            super::attempt().unwrap().unwrap();
            assert!(super::encrypter().unwrap().is_some(), "wireguard-go is missing");
            [before, seen()]
        })
        .unwrap();
        assert_eq!(after.0, before.0);
        // A mount goes everywhere when another test removes the file below it.
        let left: Vec<_> = after.1.iter().filter(|mount| !before.1.contains(mount)).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}
