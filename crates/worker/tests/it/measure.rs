//! Compares a worker's metrics with the known usage of real containers, and with node-exporter.

mod cost;
mod exporter;

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::Duration;

use cluster_daemon::OnError;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_worker::stats::{ResourceUsage, StatsCollector};
use cluster_worker::task::task_info::TaskInfoMap;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use crate::mock_manager::MockManager;
use crate::real_host::{exec_check, probe, script_task, with_real_host};
use crate::simulated_host::{SimulatedHost, id};

const MIB: f64 = 1024.0 * 1024.0;

/// Returns a task that uses no resources on its own.
fn idle_task(number: u64, edit: impl FnOnce(&mut types::TaskSpec)) -> pb::Assignment {
    let mut task = script_task(number, "", edit);
    // Nothing listens on the default target port, so the worker would keep polling it.
    task.target_ports.clear();
    task.slot = u32::try_from(number).unwrap();
    let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
    container.entrypoint = ["sleep", "3600"].map(str::to_owned).into();
    container.stop_grace_period_ms = Some(0);
    task
}

/// Parses Prometheus text into a map from each series (name and labels) to its value.
fn parse_series(text: &str) -> BTreeMap<&str, f64> {
    let mut values = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert_eq!(values.insert(name, value.parse().unwrap()), None, "duplicate series: {name}");
    }
    values
}

fn task_metric(text: &str, metric: &str, task: u64) -> Option<f64> {
    let prefix = format!("container_{metric}{{id=\"/docker/{}\"", id(task));
    parse_series(text)
        .into_iter()
        .find(|(name, _)| name.starts_with(&prefix))
        .map(|(_, value)| value)
}

#[track_caller]
fn assert_near(label: &str, actual: f64, expected: f64) {
    assert!((actual / expected - 1.0).abs() < 0.05, "{label}: {actual}, not {expected}");
}

#[test]
fn usage_metrics_are_accurate_within_5_percent() {
    with_real_host(async |mut host| {
        let (scope, stats) = host.start_with_stats().await;
        let (mut session, _) = host.manager.accept_session().await;
        let limits = types::Resources { cpu_nanos: 500_000_000, memory_bytes: 200 << 20 };
        session.assign(10, true, vec![idle_task(1, |spec| spec.limits = Some(limits))]).await;
        session.await_state(&id(1), "running").await;
        let mut usage_rx = stats.subscribe();
        stats.sample_faster_for(Duration::from_secs(60));
        scope.spawn("measure", OnError::Log, stats.clone().run());
        usage_rx.changed().await.unwrap();
        let mut samples = vec![ResourceUsage::clone(&usage_rx.borrow_and_update())];
        let before = stats.render().await;

        let listener = TcpListener::bind("10.88.0.1:0").await.unwrap();
        let script = format!(
            "dd if=/dev/zero of=/dev/shm/held bs=1M count=60; nc 10.88.0.1 {} < /dev/shm/held; \
             until [ $(cut -d' ' -f14 /proc/$$/stat) -ge 150 ]; do i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done; done; \
             cut -d' ' -f14-17 /proc/$$/stat",
            listener.local_addr().unwrap().port()
        );
        let receive = async {
            let mut stream = listener.accept().await.unwrap().0.take(60 << 20);
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap();
        };
        let mut work = Box::pin(async { tokio::join!(host.shell(1, &script), receive).0 });
        let ticks = loop {
            tokio::select! {
                ticks = &mut work => break ticks,
                _ = usage_rx.changed() => samples.push(ResourceUsage::clone(&usage_rx.borrow_and_update())),
            }
        };
        drop(work);
        let ended_ms = cluster_daemon::unix_time_ms();
        while samples.last().unwrap().at_ms < ended_ms {
            usage_rx.changed().await.unwrap();
            samples.push(ResourceUsage::clone(&usage_rx.borrow_and_update()));
        }

        // The interface also counts headers and retransmissions, whose share depends on the size of the segments.
        let counters = host.shell(1, "cat /sys/class/net/*/statistics/tx_bytes").await;
        let sent: f64 =
            counters.split_whitespace().map(|bytes| bytes.parse::<f64>().unwrap()).sum();
        assert!(sent >= 60.0 * MIB, "{counters}");
        let cpu_seconds =
            ticks.split_whitespace().map(|ticks| ticks.parse::<f64>().unwrap() / 100.0).sum();
        let integrate = |rate: fn(&ResourceUsage) -> f64| -> f64 {
            let step = |pair: &[ResourceUsage]| {
                rate(&pair[1]) * (pair[1].at_ms - pair[0].at_ms) as f64 / 1e3
            };
            samples.windows(2).map(step).sum()
        };
        assert_near("CPU", integrate(|usage| usage.tasks[0].cpu_cores), cpu_seconds);
        assert_near("sent", integrate(|usage| usage.tasks[0].io.transmit as f64), sent);
        assert!(integrate(|usage| usage.tasks[0].io.receive as f64) < 3.0 * MIB);
        assert!(integrate(|usage| usage.node.cpu_cores) > 0.9 * cpu_seconds);
        let ResourceUsage { node, tasks, .. } = samples.last().unwrap();
        assert_eq!(
            (tasks[0].cpu_limit_cores, tasks[0].memory_limit_bytes),
            (Some(0.5), Some(200 << 20))
        );
        let memory_increase = tasks[0].memory_bytes - samples[0].tasks[0].memory_bytes;
        assert_near("memory", memory_increase as f64, 60.0 * MIB);
        assert!(node.memory_bytes > memory_increase && node.memory_bytes < node.memory_total_bytes);
        assert!(node.disk_free_bytes > 0 && node.disk_free_bytes < node.disk_total_bytes);

        let after = stats.render().await;
        let increase =
            |name| task_metric(&after, name, 1).unwrap() - task_metric(&before, name, 1).unwrap();
        assert_near("CPU counter", increase("cpu_usage_seconds_total"), cpu_seconds);
        assert_near("sent counter", increase("network_transmit_bytes_total"), sent);
        assert_near("cache", increase("memory_cache"), 60.0 * MIB);
        // The shell spends 1.5 s in user mode. Its kernel time depends on the host.
        let (user, system) =
            (increase("cpu_user_seconds_total"), increase("cpu_system_seconds_total"));
        assert!(
            user > 1.2 && system > 0.0 && system < cpu_seconds - 1.0,
            "{user} + {system} of {cpu_seconds}"
        );
        assert!(increase("cpu_cfs_periods_total") >= 15.0);
        assert_eq!(task_metric(&after, "spec_cpu_quota", 1), Some(50_000.0));
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn series_have_dashboard_labels_and_follow_task_lifetime() {
    with_real_host(async |mut host| {
        let (scope, stats) = host.start_with_stats().await;
        let (mut session, _) = host.manager.accept_session().await;
        let readiness = Some(probe(exec_check("test ! -e /tmp/sick")));
        let health = Some(types::Health { readiness, ..Default::default() });
        // A scheduled job has a new name in each run, so its series carry the name of its service.
        let probed_task = pb::Assignment {
            stack: "shop".into(),
            service_name: "web-1700000000".into(),
            parent_name: "web".into(),
            ..idle_task(1, |spec| spec.health = health)
        };
        let host_network_task = idle_task(2, |spec| {
            let network = types::NetworkAttachment { network: "host".into(), ..Default::default() };
            spec.container.as_mut().unwrap().options.get_or_insert_default().networks =
                vec![network];
        });
        session.assign(10, true, vec![probed_task.clone()]).await;
        session.await_state(&id(1), "running").await;
        session.assign(11, false, vec![host_network_task.clone()]).await;
        session.await_state(&id(2), "running").await;

        let text = stats.render().await;
        let (task, label_prefix) = (id(1), "container_label_com_docker");
        let health_series = format!(
            "container_health_state{{id=\"/docker/{task}\",name=\"web.1\",image=\"web:1\",container=\"web\",\
             pod=\"web.1\",namespace=\"shop\",{label_prefix}_stack_namespace=\"shop\",{label_prefix}_swarm_service_name=\"web\",\
             {label_prefix}_swarm_task_name=\"web.1.{task}\",{label_prefix}_swarm_node_id=\"00000000000w1\"}}"
        );
        assert_eq!(parse_series(&text).get(health_series.as_str()), Some(&1.0), "{text}");
        assert_eq!(task_metric(&text, "health_state", 2), Some(-1.0));
        assert_eq!(task_metric(&text, "threads", 2), Some(1.0));
        assert_eq!(task_metric(&text, "spec_memory_limit_bytes", 2), Some(0.0));
        assert_eq!(task_metric(&text, "spec_cpu_quota", 2), None);
        assert!(task_metric(&text, "network_receive_bytes_total", 1).is_some());
        assert_eq!(task_metric(&text, "network_receive_bytes_total", 2), None);
        assert!(!text.contains("device=\"cv"), "veth pairs must not appear as host devices");
        let age = task_metric(&text, "last_seen", 1).unwrap()
            - task_metric(&text, "start_time_seconds", 1).unwrap();
        assert!((0.0..100.0).contains(&age), "{age}");
        exporter::assert_promtool_accepts(&text);

        host.shell(1, "touch /tmp/sick").await;
        while session.await_state(&id(1), "running").await.ready {}
        assert_eq!(task_metric(&stats.render().await, "health_state", 1), Some(0.0));

        host.stop_worker(scope).await;
        let (scope, stats) = host.start_with_stats().await;
        let (mut session, _) = host.manager.accept_session().await;
        let stopped = pb::Assignment { desired_state: "shutdown".into(), ..host_network_task };
        session.assign(12, true, vec![probed_task, stopped]).await;
        session.await_state(&id(2), "shutdown").await;
        let later = stats.render().await;
        assert_eq!(parse_series(&later).get(health_series.as_str()), Some(&0.0), "{later}");
        let cpu = |text| task_metric(text, "cpu_usage_seconds_total", 1).unwrap();
        assert!(cpu(&later) > cpu(&text));
        assert!(!later.contains(&format!("/docker/{}", id(2))), "{later}");
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn hung_mount_is_reported_without_blocking_other_metrics() {
    with_real_host(async |mut host| {
        let (scope, stats) = host.start_with_stats().await;
        // Mount a FUSE file system whose server never responds.
        let fuse_device =
            std::fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", fuse_device.as_raw_fd());
        mount(Some("silent"), dir.path(), Some("fuse"), MsFlags::empty(), Some(&*options)).unwrap();
        let labels = format!(
            "{{device=\"silent\",fstype=\"fuse\",mountpoint=\"{}\"}}",
            dir.path().display()
        );

        for _ in 0..3 {
            let text = stats.render().await;
            assert_eq!(parse_series(&text)[&*format!("node_filesystem_device_error{labels}")], 1.0);
            assert!(!text.contains(&format!("node_filesystem_size_bytes{labels}")));
            assert!(text.contains("\nnode_filesystem_size_bytes{"), "{text}");
        }
        scope.spawn("measure", OnError::Log, stats.clone().run());
        assert!(stats.subscribe().wait_for(|usage| usage.node.disk_total_bytes > 0).await.is_ok());

        drop(fuse_device);
        umount2(dir.path(), MntFlags::MNT_DETACH).unwrap();
        host.stop_worker(scope).await;
        host
    });
}

#[tokio::test]
async fn metrics_skip_hung_traffic_process_and_disabled_host_metrics() {
    let manager = MockManager::start().await;
    let mut host = SimulatedHost::new(&manager);
    let (scope, node) = host.start_with_node(&[manager.address()]).await;
    std::fs::create_dir_all(node.data.run_dir()).unwrap();
    let (traffic, _link) = crate::traffic::start_configured_process(node.data.run_dir()).await;
    let stats = StatsCollector::new(node, TaskInfoMap::default(), false);

    let text = stats.render().await;
    let values = parse_series(&text);
    assert_eq!(
        (values["cluster_connections"], values["cluster_connect_failures_total"]),
        (0.0, 0.0)
    );
    let mut host_series = values.keys().filter(|name| name.starts_with("node_"));
    assert!(host_series.all(|name| name.starts_with("node_meta{")), "{text}");
    exporter::assert_promtool_accepts(&text);

    let pid = Pid::from_raw(traffic.id().unwrap().try_into().unwrap());
    kill(pid, Signal::SIGSTOP).unwrap();
    waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    let text = stats.render().await;
    assert!(text.contains("machine_cpu_cores") && !text.contains("cluster_connections"), "{text}");
    host.stop_worker(scope).await;
}
