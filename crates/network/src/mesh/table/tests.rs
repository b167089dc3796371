use super::super::endpoints::PublishedPort;
use super::super::ports::PortProtocol;
use super::*;

fn snapshot(version: u64, tasks: &[&str]) -> Endpoints {
    let backends = tasks.iter().map(|task| Backend {
        task_id: (*task).to_owned(),
        node_id: format!("node-of-{task}"),
        node_mesh_addr: ([127, 0, 0, 1], 1).into(),
        target_port: 8080,
    });
    Endpoints {
        version,
        ports: vec![PublishedPort {
            published: 80,
            protocol: PortProtocol::Tcp,
            source: ClientAddressMode::Visitor,
            service_id: "s".to_owned(),
            service_name: "web".to_owned(),
            backends: backends.collect(),
        }],
        ..Endpoints::default()
    }
}

fn table(tasks: &[&str]) -> BackendTable {
    let mut table = BackendTable::new(Duration::from_secs(1), CancellationToken::new());
    assert!(table.replace(&snapshot(1, tasks)));
    table
}

fn pick_backends(table: &mut BackendTable, count: usize, now: Instant) -> Vec<String> {
    (0..count)
        .map(|_| {
            let start = table.advance_cursor(80.into(), now);
            let next = table.next_backend(80.into(), start, &HashSet::new(), now);
            next.unwrap().task_id.clone()
        })
        .collect()
}

#[test]
fn round_robin_position_survives_new_snapshot() {
    let mut table = table(&["b", "a"]);
    let now = Instant::now();
    assert_eq!(pick_backends(&mut table, 3, now), ["a", "b", "a"]);
    table.replace(&snapshot(2, &["a", "b"]));
    assert_eq!(pick_backends(&mut table, 2, now), ["b", "a"]);
}

#[test]
fn outliers_come_last_and_load_stays_even() {
    let mut table = table(&["a", "b", "c"]);
    let now = Instant::now();
    table.mark_outlier(OutlierId::Task("b".into()), now);
    assert_eq!(pick_backends(&mut table, 4, now), ["a", "c", "a", "c"]);
    let tried = HashSet::from(["a".to_owned(), "c".to_owned()]);
    let last = table.next_backend(80.into(), 0, &tried, now).unwrap();
    assert_eq!(last.task_id, "b");
    let later = now + Duration::from_millis(1001);
    assert!(pick_backends(&mut table, 3, later).contains(&"b".to_owned()));
}

#[test]
fn outlier_backoff_doubles_up_to_a_limit() {
    let mut table = table(&["a"]);
    let task = OutlierId::Task("a".into());
    let mut now = Instant::now();
    let mut delays = Vec::new();
    for _ in 0..40 {
        table.mark_outlier(task.clone(), now);
        table.mark_outlier(task.clone(), now);
        let delay = table.outliers[&task].expires_at - now;
        delays.push(delay.as_secs());
        now += delay;
    }
    assert_eq!(delays[..4], [1, 2, 4, 8]);
    assert_eq!(delays[39], 8);
    table.clear_outlier(&task);
    assert!(table.outliers.is_empty());
    assert_eq!(pick_backends(&mut table, 1, now), ["a"]);
}

#[test]
fn older_snapshot_is_rejected() {
    let mut table = table(&["a"]);
    table.replace(&snapshot(7, &["a", "b"]));
    assert!(!table.replace(&snapshot(6, &[])));
    assert_eq!(table.service_summary(80.into()), Some(("web", 2)));
    assert_eq!(table.version, 7);
}

#[test]
fn dial_to_removed_task_is_cancelled() {
    let mut table = table(&["a", "b"]);
    let origin = ConnectionOrigin::Published(80.into());
    let tokens = table.begin_dial(origin, "a", Some("node-of-a")).unwrap();
    table.replace(&snapshot(2, &["b"]));
    assert!(tokens.stop_dialing.is_cancelled());
    assert!(!tokens.abort.is_cancelled());
    assert!(table.has_stale_dials());
    assert!(!table.mark_established(origin, "a"));
    table.end_dial("a", Some("node-of-a"));
    assert!(!table.has_stale_dials() && table.is_idle("a"));
    assert!(table.begin_dial(origin, "a", Some("node-of-a")).is_none());
}

#[test]
fn connections_survive_removal_but_not_node_loss() {
    let mut table = table(&["a", "b"]);
    let origin = ConnectionOrigin::Published(80.into());
    let tokens = table.begin_dial(origin, "a", Some("node-of-a")).unwrap();
    assert!(table.mark_established(origin, "a"));
    table.replace(&snapshot(2, &["b"]));
    assert_eq!(table.open_connections("a"), 1);
    assert!(!tokens.abort.is_cancelled());
    table.abort_node_connections("node-of-a");
    assert!(tokens.abort.is_cancelled());
    table.end_connection("a", Some("node-of-a"));
    assert!(!table.has_node_connections("node-of-a"));
    assert!(table.is_idle("a"));
}

#[test]
fn peer_reaches_only_published_ports_of_local_tasks() {
    let mut table = table(&["a", "b"]);
    table.register_container("a", Ipv4Addr::LOCALHOST);
    assert!(table.begin_dial(ConnectionOrigin::Peer(8080.into()), "a", None).is_some());
    assert!(table.begin_dial(ConnectionOrigin::Peer(22.into()), "a", None).is_none());
    assert!(table.begin_dial(ConnectionOrigin::Peer(8080.into()), "b", None).is_none());
    assert!(table.begin_dial(ConnectionOrigin::Peer(8080.into()), "zzz", None).is_none());
}

#[test]
fn port_of_a_large_cluster_has_idle_connections_only_while_it_is_busy() {
    let (mut table, now) = (table(&["a"]), Instant::now());
    assert_eq!(table.backend_per_node().len(), 1);
    let partial = |version| Endpoints { is_partial: true, ..snapshot(version, &["a"]) };
    table.replace(&partial(2));
    assert!(table.update_busy_services(now).is_empty() && table.backend_per_node().is_empty());

    assert!(table.record_client(80.into(), now));
    assert!(!table.record_client(80.into(), now), "the port is already busy");
    table.replace(&partial(3));
    assert_eq!(table.update_busy_services(now + Duration::from_secs(599)), ["s".to_owned()].into());
    assert_eq!(table.backend_per_node().len(), 1);

    assert!(table.update_busy_services(now + Duration::from_secs(600)).is_empty());
    assert!(table.backend_per_node().is_empty());
}
