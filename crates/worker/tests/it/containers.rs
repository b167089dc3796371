//! Tests probes, host ports, draining and fencing on real containers. A task is *fenced* when its worker stops it after
//! the `stop-after` timeout has passed without manager contact.

use std::time::{Duration, Instant};

use cluster_image::Healthcheck;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::mock_manager::HANG_TIMEOUT;
use crate::real_host::{
    RealHost, count_processes, exec_check, http_check, probe, script_task, tcp_check,
    with_real_host,
};
use crate::simulated_host::{container, id};

fn health(liveness: Option<types::Probe>, readiness: Option<types::Probe>) -> types::Health {
    types::Health { liveness, readiness, ..Default::default() }
}

/// Waits for the next report of a running task with the given readiness.
async fn wait_for_readiness(
    session: &mut crate::mock_manager::MockSession,
    task: u64,
    ready: bool,
) -> pb::TaskReport {
    loop {
        let report = session.await_state(&id(task), "running").await;
        if report.ready == ready {
            return report;
        }
    }
}

async fn connect(port: u16) -> std::io::Result<TcpStream> {
    TcpStream::connect(("127.0.0.1", port)).await
}

async fn is_running(host: &RealHost, task: u64) -> bool {
    let observed = host.runtime.inspect(&container(task)).await.unwrap();
    observed.is_some_and(|container| container.state == cluster_runtime::ContainerState::Running)
}

#[test]
fn hung_probe_is_killed_and_fails_the_task() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let probe_script = "sleep 7601 & setsid sleep 7602 & (setsid sleep 7603 &); \
                    test ! -e /tmp/hang && exit 0; echo stuck; sleep 7604; true";
        let liveness = types::Probe { timeout_ms: Some(400), ..probe(exec_check(probe_script)) };
        let task = script_task(1, "", |spec| spec.health = Some(health(Some(liveness), None)));
        session.assign(10, true, vec![task]).await;
        session.await_state(&id(1), "running").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(count_processes("sleep 760") <= 3, "only the current check may have processes");
        host.shell(1, "touch /tmp/hang").await;
        let unready = wait_for_readiness(&mut session, 1, false).await;
        assert!(unready.message.starts_with("unhealthy: "), "{unready:?}");
        let report = session.await_state(&id(1), "failed").await;
        assert_eq!(report.error, "unhealthy: sh: no answer within 400ms");
        assert_eq!(report.exit_code, Some(0), "the task was stopped gracefully");
        assert_eq!(count_processes("sleep 760"), 0);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn http_readiness_follows_the_probe_result() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let script = "mkdir /tmp/www; httpd -f -p 8080 -h /tmp/www &";
        let probes = health(None, Some(probe(http_check(8080, "/ok"))));
        let mut task = script_task(1, script, |spec| spec.health = Some(probes));
        task.target_ports = vec![8080];
        session.assign(10, true, vec![task]).await;
        session.await_state(&id(1), "starting").await;
        let task_id = id(1);
        let premature_report = session.await_state_unacked(&task_id, "running");
        assert!(tokio::time::timeout(Duration::from_millis(700), premature_report).await.is_err());

        host.shell(1, "echo ok > /tmp/www/ok").await;
        let up = wait_for_readiness(&mut session, 1, true).await;
        host.shell(1, "rm /tmp/www/ok").await;
        let down = wait_for_readiness(&mut session, 1, false).await;
        assert!(down.message.contains("8080/ok: status 404"), "{down:?}");
        host.shell(1, "echo ok > /tmp/www/ok").await;
        let up_again = wait_for_readiness(&mut session, 1, true).await;
        assert!(up_again.message.is_empty());
        // `readiness` is a counter that increases with each change of `ready` or `message`.
        assert!(up.readiness < down.readiness && down.readiness < up_again.readiness);

        // A restarted worker resumes with the same readiness and higher sequence numbers.
        host.shell(1, "rm /tmp/www/ok").await;
        wait_for_readiness(&mut session, 1, false).await;
        host.stop_worker(scope).await;
        drop(session);
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let adopted = session.await_state(&id(1), "running").await;
        assert!(!adopted.ready && adopted.readiness > up_again.readiness, "{adopted:?}");
        host.shell(1, "echo ok > /tmp/www/ok").await;
        wait_for_readiness(&mut session, 1, true).await;
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn slow_start_is_not_treated_as_failure() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let script = "mkdir /tmp/www; sleep 2; httpd -f -p 8080 -h /tmp/www &";
        let strict_probe = |start_period_ms| types::Probe {
            retries: Some(1),
            start_period_ms,
            ..probe(tcp_check(8080))
        };
        let with_start_period = script_task(1, script, |spec| {
            spec.health = Some(health(Some(strict_probe(30_000)), None));
        });
        let with_startup_probe = script_task(2, script, |spec| {
            let startup = types::Probe { retries: Some(100), ..probe(tcp_check(8080)) };
            spec.health = Some(types::Health {
                startup: Some(startup),
                ..health(Some(strict_probe(0)), None)
            });
        });
        let without_grace =
            script_task(3, script, |spec| spec.health = Some(health(Some(strict_probe(0)), None)));
        let started = Instant::now();
        session.assign(10, true, vec![with_start_period, with_startup_probe, without_grace]).await;
        let report = session.await_state(&id(3), "failed").await;
        assert!(report.error.contains("connecting to"), "{report:?}");
        for task in [1, 2] {
            assert!(session.await_state(&id(task), "running").await.ready);
        }
        assert!(started.elapsed() > Duration::from_secs(2));
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn image_healthcheck_applies_after_worker_restart() {
    with_real_host(async |mut host| {
        *host.images.healthcheck.lock().unwrap() = Some(Healthcheck {
            test: vec!["CMD-SHELL".into(), "test -e /tmp/well || { echo I am ill; false; }".into()],
            interval_ns: 200_000_000,
            retries: 2,
            ..Default::default()
        });
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let ignore_image = types::Health { ignore_image: true, ..Default::default() };
        let tasks = vec![
            script_task(1, "touch /tmp/well", |_| {}),
            script_task(2, "", |spec| spec.health = Some(ignore_image)),
        ];
        session.assign(10, true, tasks).await;
        session.await_state(&id(1), "running").await;
        session.await_state(&id(2), "running").await;
        host.stop_worker(scope).await;
        drop(session);
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        session.await_state(&id(1), "running").await;
        host.shell(1, "rm /tmp/well").await;
        let report = session.await_state(&id(1), "failed").await;
        assert_eq!(report.error, "unhealthy: /bin/sh: exit code 1: I am ill");
        assert!(is_running(&host, 2).await);
        host.stop_worker(scope).await;
        host
    });
}

fn echo_task(
    number: u64,
    published: u32,
    edit: impl FnOnce(&mut types::TaskSpec),
) -> pb::Assignment {
    script_task(number, "nc -ll -p 7 -e cat &", |spec| {
        spec.host_ports =
            vec![types::PortSpec { published, target: 7, host: true, ..Default::default() }];
        edit(spec);
    })
}

/// Waits until the container echoes data, and returns the connection.
async fn connect_when_ready(port: u16) -> TcpStream {
    let attempts = async {
        loop {
            if let Ok(mut stream) = connect(port).await
                && stream.write_all(b"x").await.is_ok()
                && matches!(stream.read_u8().await, Ok(b'x'))
            {
                return stream;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, attempts).await.expect("the container did not respond")
}

#[test]
fn host_port_follows_task_and_rejects_conflicts() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let port_holder = TcpListener::bind("0.0.0.0:9001").await.unwrap();
        session
            .assign(10, true, vec![echo_task(1, 9000, |_| {}), echo_task(2, 9001, |_| {})])
            .await;
        session.await_state(&id(1), "running").await;
        let report = session.await_state(&id(2), "rejected").await;
        assert!(report.error.contains("host port 9001") && report.error.contains("in use"));
        assert!(report.error.contains("publish another port"), "{report:?}");
        drop(port_holder);
        drop(connect_when_ready(9000).await);

        // The port is open again after a worker restart.
        host.stop_worker(scope).await;
        drop(session);
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        session.await_state(&id(1), "running").await;
        drop(connect_when_ready(9000).await);
        let mut stop = echo_task(1, 9000, |_| {});
        stop.desired_state = "shutdown".into();
        session.assign(11, true, vec![stop]).await;
        session.await_state(&id(1), "shutdown").await;
        assert!(connect(9000).await.is_err());
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn drain_waits_for_connections_until_the_timeout() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let task = |number, port, drain_timeout_ms, desired: &str| {
            let mut task = echo_task(number, port, |spec| spec.drain_timeout_ms = drain_timeout_ms);
            task.desired_state = desired.into();
            task
        };
        // The first task's drain timeout is an hour, so it stops only when its connection closes.
        let tasks =
            |desired: &str| vec![task(1, 9000, 3_600_000, desired), task(2, 9001, 1500, desired)];
        session.assign(10, true, tasks("running")).await;
        session.await_state(&id(1), "running").await;
        session.await_state(&id(2), "running").await;
        let (mut first, mut second) =
            (connect_when_ready(9000).await, connect_when_ready(9001).await);
        let stop_requested = Instant::now();
        session.assign(11, false, tasks("shutdown")).await;
        // The second client never disconnects.
        let report = session.await_state(&id(2), "shutdown").await;
        let waited = stop_requested.elapsed();
        assert!(waited >= Duration::from_millis(1500), "{waited:?}");
        assert_eq!(report.exit_code, Some(0));
        assert!(second.read_u8().await.is_err(), "the connection closes with the container");
        // The first client is still served, but new connections are refused.
        assert!(connect(9000).await.is_err());
        first.write_all(b"y").await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), b'y');
        assert!(is_running(&host, 1).await);
        drop(first);
        session.await_state(&id(1), "shutdown").await;
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn task_is_fenced_when_heartbeats_go_unacknowledged() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let fenced_task = |number, script: &str| {
            let mut task = script_task(number, script, |spec| {
                spec.container.as_mut().unwrap().stop_grace_period_ms = Some(1000);
            });
            task.stop_after_ms = 2000;
            task
        };
        let unfenced_task = script_task(3, "", |_| {});
        let tasks =
            || vec![fenced_task(1, ""), fenced_task(2, "trap '' TERM;"), unfenced_task.clone()];
        session.assign(10, true, tasks()).await;
        for task in 1..=3 {
            session.await_state(&id(task), "running").await;
        }
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert!(is_running(&host, 1).await, "the task runs while heartbeats are acknowledged");

        // The session stays open, but heartbeats are no longer acknowledged.
        host.manager.set_heartbeat_acks(false);
        let cut_off_at = Instant::now();
        let wait_for_exit = async |task| {
            while is_running(&host, task).await {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            cut_off_at.elapsed()
        };
        let stopped_after = wait_for_exit(1).await;
        let killed_after = wait_for_exit(2).await;
        // The timeout counts from when the last acknowledged heartbeat was sent.
        let max_earliness = Duration::from_millis(600);
        // Allowance for delays on a busy host.
        let max_lateness = Duration::from_millis(1500);
        let stop_after = Duration::from_secs(2);
        assert!(
            stopped_after + max_earliness > stop_after && stopped_after < stop_after + max_lateness,
            "{stopped_after:?}"
        );
        let grace = Duration::from_secs(1);
        assert!(
            killed_after + max_earliness > stop_after + grace
                && killed_after < stop_after + grace + max_lateness,
            "{killed_after:?}"
        );
        assert!(is_running(&host, 3).await, "tasks without stop-after keep running");
        for task in [1, 2] {
            let report = session.await_state(&id(task), "lost").await;
            assert_eq!(report.error, "stopped by itself: no manager heard this node for 2 s");
        }
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn fencing_without_managers_is_reported_later() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let mut task = script_task(1, "", |_| {});
        task.stop_after_ms = 4000;
        session.assign(10, true, vec![task.clone()]).await;
        session.await_state(&id(1), "running").await;
        // The worker persists its last manager contact at most one second after the session starts.
        tokio::time::sleep(Duration::from_millis(1200)).await;
        host.manager.set_heartbeat_acks(false);
        host.stop_worker(scope).await;
        drop(session);
        let cut_off_at = Instant::now();
        assert!(is_running(&host, 1).await);
        tokio::time::sleep(Duration::from_millis(3000)).await;
        // The next worker process resumes the timeout from the persisted contact time.
        let scope = host.start_without_manager().await;
        while is_running(&host, 1).await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // A worker that reset the timeout would take seven seconds.
        assert!(cut_off_at.elapsed() < Duration::from_secs(6), "{:?}", cut_off_at.elapsed());
        host.stop_worker(scope).await;
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let report = session.await_state(&id(1), "lost").await;
        assert_eq!(report.error, "stopped by itself: no manager heard this node for 4 s");
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn generic_resources_appear_in_the_environment() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let mut task = script_task(1, "", |spec| {
            spec.generic = [("gpu-a100".to_owned(), 2), ("licence".to_owned(), 3)].into();
        });
        let names = vec!["u1".to_owned(), "u2".to_owned()];
        task.generic = vec![pb::GenericHold { kind: "gpu-a100".into(), names }];
        session.assign(10, true, vec![task]).await;
        session.await_state(&id(1), "running").await;
        let env = host.shell(1, "env | grep RESOURCE | sort").await;
        assert_eq!(env, "CLUSTER_RESOURCE_GPU_A100=u1,u2\nCLUSTER_RESOURCE_LICENCE=3\n");
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn options_reach_the_container() {
    with_real_host(async |mut host| {
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let task = script_task(1, "", |spec| {
            let entry = types::HostEntry { name: "db".into(), address: "10.1.1.1".into() };
            spec.container.as_mut().unwrap().options = Some(Box::new(types::ContainerOptions {
                dns: vec!["10.9.9.9".into()],
                dns_search: vec!["corp".into()],
                dns_options: vec!["ndots:2".into()],
                hosts: vec![entry],
                pids_limit: Some(50),
                cap_drop: vec!["ALL".into()],
                ..Default::default()
            }));
        });
        session.assign(10, true, vec![task, script_task(2, "", |_| {})]).await;
        for task in [1, 2] {
            session.await_state(&id(task), "running").await;
        }
        let dns_config = host.shell(1, "cat /etc/resolv.conf; grep db /etc/hosts").await;
        assert_eq!(dns_config, "nameserver 10.9.9.9\nsearch corp\noptions ndots:2\n10.1.1.1\tdb\n");
        let read_limit = "cat /sys/fs/cgroup/pids/pids.max /sys/fs/cgroup/pids.max 2>/dev/null";
        assert_eq!(host.shell(1, read_limit).await, "50\n");
        assert_eq!(host.shell(2, read_limit).await, "4096\n", "the default PID limit applies");
        let no_capabilities =
            host.shell(1, "grep -c 'CapBnd:.0000000000000000' /proc/self/status").await;
        assert_eq!(no_capabilities, "1\n");
        host.stop_worker(scope).await;
        host
    });
}
