//! What a worker measures, against what real containers did and what node-exporter says.

mod cost;
mod exporter;

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::Duration;

use cluster_daemon::OnError;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_worker::measure::{Meter, Usage};
use cluster_worker::task::roster::Roster;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use crate::machine::{exec, on_a_machine, probe, script};
use crate::manager::Manager;
use crate::site::{Site, id};

const MIB: f64 = 1024.0 * 1024.0;

/// A task that uses nothing by itself.
fn idle(number: u64, edit: impl FnOnce(&mut types::TaskSpec)) -> pb::Assignment {
    let mut task = script(number, "", edit);
    // Nothing listens there, and the worker would keep looking.
    task.target_ports.clear();
    task.slot = u32::try_from(number).unwrap();
    let container = task.spec.as_mut().unwrap().container.as_mut().unwrap();
    container.entrypoint = ["sleep", "3600"].map(str::to_owned).into();
    container.stop_grace_period_ms = Some(0);
    task
}

/// The value of each series, by its name with labels.
fn series(text: &str) -> BTreeMap<&str, f64> {
    let mut all = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert_eq!(all.insert(name, value.parse().unwrap()), None, "twice: {name}");
    }
    all
}

fn of_task(text: &str, metric: &str, task: u64) -> Option<f64> {
    let start = format!("container_{metric}{{id=\"/docker/{}\"", id(task));
    series(text).into_iter().find(|(name, _)| name.starts_with(&start)).map(|(_, value)| value)
}

#[track_caller]
fn assert_near(what: &str, found: f64, expected: f64) {
    assert!((found / expected - 1.0).abs() < 0.05, "{what}: {found}, not {expected}");
}

#[test]
fn rates_and_counters_are_within_5_percent_of_what_a_task_burns_allocates_and_sends() {
    on_a_machine(async |mut machine| {
        let (scope, meter) = machine.begin_with_meter().await;
        let (mut session, _) = machine.manager.session().await;
        let limits = types::Resources { cpu_nanos: 500_000_000, memory_bytes: 200 << 20 };
        session.assign(10, true, vec![idle(1, |spec| spec.limits = Some(limits))]).await;
        session.recorded(&id(1), "running").await;
        let mut rounds = meter.usage();
        meter.watch_for(Duration::from_secs(60));
        scope.spawn("measure", OnError::Log, meter.clone().run());
        rounds.changed().await.unwrap();
        let mut seen = vec![Usage::clone(&rounds.borrow_and_update())];
        let before = meter.render().await;

        let listener = TcpListener::bind("10.88.0.1:0").await.unwrap();
        let line = format!(
            "dd if=/dev/zero of=/dev/shm/held bs=1M count=60; nc 10.88.0.1 {} < /dev/shm/held; \
             until [ $(cut -d' ' -f14 /proc/$$/stat) -ge 150 ]; do i=0; while [ $i -lt 50000 ]; do i=$((i+1)); done; done; \
             cut -d' ' -f14-17 /proc/$$/stat",
            listener.local_addr().unwrap().port()
        );
        let receive = async {
            let mut stream = listener.accept().await.unwrap().0.take(60 << 20);
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap();
        };
        let mut work = Box::pin(async { tokio::join!(machine.shell(1, &line), receive).0 });
        let ticks = loop {
            tokio::select! {
                ticks = &mut work => break ticks,
                _ = rounds.changed() => seen.push(Usage::clone(&rounds.borrow_and_update())),
            }
        };
        drop(work);
        let ended_ms = cluster_daemon::date_ms();
        while seen.last().unwrap().at_ms < ended_ms {
            rounds.changed().await.unwrap();
            seen.push(Usage::clone(&rounds.borrow_and_update()));
        }

        let burnt =
            ticks.split_whitespace().map(|ticks| ticks.parse::<f64>().unwrap() / 100.0).sum();
        let sum = |rate: fn(&Usage) -> f64| -> f64 {
            let step =
                |pair: &[Usage]| rate(&pair[1]) * (pair[1].at_ms - pair[0].at_ms) as f64 / 1e3;
            seen.windows(2).map(step).sum()
        };
        assert_near("CPU", sum(|usage| usage.tasks[0].cpu_cores), burnt);
        assert_near("sent", sum(|usage| usage.tasks[0].io.transmit as f64), 60.0 * MIB);
        assert!(sum(|usage| usage.tasks[0].io.receive as f64) < 3.0 * MIB);
        assert!(sum(|usage| usage.node.cpu_cores) > 0.9 * burnt);
        let Usage { node, tasks, .. } = seen.last().unwrap();
        assert_eq!(
            (tasks[0].cpu_limit_cores, tasks[0].memory_limit_bytes),
            (Some(0.5), Some(200 << 20))
        );
        let grown = tasks[0].memory_bytes - seen[0].tasks[0].memory_bytes;
        assert_near("memory", grown as f64, 60.0 * MIB);
        assert!(node.memory_bytes > grown && node.memory_bytes < node.memory_total_bytes);
        assert!(node.disk_free_bytes > 0 && node.disk_free_bytes < node.disk_total_bytes);

        let after = meter.render().await;
        let grown = |name| of_task(&after, name, 1).unwrap() - of_task(&before, name, 1).unwrap();
        assert_near("CPU counter", grown("cpu_usage_seconds_total"), burnt);
        assert_near("sent counter", grown("network_transmit_bytes_total"), 60.0 * MIB);
        assert_near("cache", grown("memory_cache"), 60.0 * MIB);
        // The shell spends 1.5 s in user mode. Its time in the kernel depends on the machine.
        let (user, system) = (grown("cpu_user_seconds_total"), grown("cpu_system_seconds_total"));
        assert!(user > 1.2 && system > 0.0 && system < burnt - 1.0, "{user} + {system} of {burnt}");
        assert!(grown("cpu_cfs_periods_total") >= 15.0);
        assert_eq!(of_task(&after, "spec_cpu_quota", 1), Some(50_000.0));
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn series_have_the_labels_of_dashboards_outlive_the_worker_and_end_with_their_task() {
    on_a_machine(async |mut machine| {
        let (scope, meter) = machine.begin_with_meter().await;
        let (mut session, _) = machine.manager.session().await;
        let readiness = Some(probe(exec("test ! -e /tmp/sick")));
        let health = Some(types::Health { readiness, ..Default::default() });
        let checked =
            pb::Assignment { stack: "shop".into(), ..idle(1, |spec| spec.health = health) };
        let of_host = idle(2, |spec| {
            let host = types::NetworkAttachment { network: "host".into(), ..Default::default() };
            spec.container.as_mut().unwrap().options.get_or_insert_default().networks = vec![host];
        });
        session.assign(10, true, vec![checked.clone()]).await;
        session.recorded(&id(1), "running").await;
        session.assign(11, false, vec![of_host.clone()]).await;
        session.recorded(&id(2), "running").await;

        let text = meter.render().await;
        let (task, docker) = (id(1), "container_label_com_docker");
        let healthy = format!(
            "container_health_state{{id=\"/docker/{task}\",name=\"web.1\",image=\"web:1\",container=\"web\",\
             pod=\"web.1\",namespace=\"shop\",{docker}_stack_namespace=\"shop\",{docker}_swarm_service_name=\"web\",\
             {docker}_swarm_task_name=\"web.1.{task}\",{docker}_swarm_node_id=\"00000000000w1\"}}"
        );
        assert_eq!(series(&text).get(healthy.as_str()), Some(&1.0), "{text}");
        assert_eq!(of_task(&text, "health_state", 2), Some(-1.0));
        assert_eq!(of_task(&text, "threads", 2), Some(1.0));
        assert_eq!(of_task(&text, "spec_memory_limit_bytes", 2), Some(0.0));
        assert_eq!(of_task(&text, "spec_cpu_quota", 2), None);
        assert!(of_task(&text, "network_receive_bytes_total", 1).is_some());
        assert_eq!(of_task(&text, "network_receive_bytes_total", 2), None);
        assert!(!text.contains("device=\"cv"), "cables are no devices of the machine");
        let age = of_task(&text, "last_seen", 1).unwrap()
            - of_task(&text, "start_time_seconds", 1).unwrap();
        assert!((0.0..100.0).contains(&age), "{age}");
        exporter::assert_promtool_accepts(&text);

        machine.shell(1, "touch /tmp/sick").await;
        while session.recorded(&id(1), "running").await.ready {}
        assert_eq!(of_task(&meter.render().await, "health_state", 1), Some(0.0));

        machine.stop(scope).await;
        let (scope, meter) = machine.begin_with_meter().await;
        let (mut session, _) = machine.manager.session().await;
        let ended = pb::Assignment { desired_state: "shutdown".into(), ..of_host };
        session.assign(12, true, vec![checked, ended]).await;
        session.recorded(&id(2), "shutdown").await;
        let later = meter.render().await;
        assert_eq!(series(&later).get(healthy.as_str()), Some(&0.0), "{later}");
        let cpu = |text| of_task(text, "cpu_usage_seconds_total", 1).unwrap();
        assert!(cpu(&later) > cpu(&text));
        assert!(!later.contains(&format!("/docker/{}", id(2))), "{later}");
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn a_mount_that_hangs_is_an_error_of_its_own_and_holds_up_nothing() {
    on_a_machine(async |mut machine| {
        let (scope, meter) = machine.begin_with_meter().await;
        // A file system whose server never answers.
        let server = std::fs::File::options().read(true).write(true).open("/dev/fuse").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
        mount(Some("silent"), folder.path(), Some("fuse"), MsFlags::empty(), Some(&*options))
            .unwrap();
        let labels = format!(
            "{{device=\"silent\",fstype=\"fuse\",mountpoint=\"{}\"}}",
            folder.path().display()
        );

        for _ in 0..3 {
            let text = meter.render().await;
            assert_eq!(series(&text)[&*format!("node_filesystem_device_error{labels}")], 1.0);
            assert!(!text.contains(&format!("node_filesystem_size_bytes{labels}")));
            assert!(text.contains("\nnode_filesystem_size_bytes{"), "{text}");
        }
        scope.spawn("measure", OnError::Log, meter.clone().run());
        assert!(meter.usage().wait_for(|usage| usage.node.disk_total_bytes > 0).await.is_ok());

        drop(server);
        umount2(folder.path(), MntFlags::MNT_DETACH).unwrap();
        machine.stop(scope).await;
        machine
    });
}

#[tokio::test]
async fn metrics_include_the_traffic_process_unless_it_hangs_and_may_leave_out_the_machine() {
    let manager = Manager::start().await;
    let mut site = Site::new(&manager);
    let (scope, node) = site.begin(&[manager.address()]).await;
    std::fs::create_dir_all(node.data.memory()).unwrap();
    let (traffic, _link) = crate::traffic::begun(node.data.memory()).await;
    let meter = Meter::new(node, Roster::default(), false);

    let text = meter.render().await;
    let all = series(&text);
    assert_eq!((all["cluster_connections"], all["cluster_connect_failures_total"]), (0.0, 0.0));
    let mut of_machine = all.keys().filter(|name| name.starts_with("node_"));
    assert!(of_machine.all(|name| name.starts_with("node_meta{")), "{text}");
    exporter::assert_promtool_accepts(&text);

    let pid = Pid::from_raw(traffic.id().unwrap().try_into().unwrap());
    kill(pid, Signal::SIGSTOP).unwrap();
    waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    let text = meter.render().await;
    assert!(text.contains("machine_cpu_cores") && !text.contains("cluster_connections"), "{text}");
    site.stop(scope).await;
}
