//! Tests how the CLI connects to managers and reports connection errors.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use cluster_identity::{ClusterCa, Context, Role, Subject, now_unix};
use cluster_pb::control::v1::{
    ListImagesRequest, ListImagesResponse, NodeImages, StoredImage, Volume, VolumePart,
};
use cluster_wire::{ApiError, Code};

use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{CliOutput, ca, clusterctl, context};

const HOUR: u64 = 3600;

fn context_for(ca: &ClusterCa, addresses: &[SocketAddr]) -> Context {
    context(ca, "test", addresses.iter().map(ToString::to_string).collect())
}

/// Returns an address that refuses connections.
fn closed_port() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn failing_script(code: Code) -> ManagerScript {
    ManagerScript { fail: Some(ApiError::new(code, "scripted failure")), ..Default::default() }
}

fn cluster_info(context: &Context) -> CliOutput {
    clusterctl(context, &["cluster", "info", "--quiet"])
}

#[test]
fn unreachable_manager_fails_over_to_the_next() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, ManagerScript::default());
    let output = cluster_info(&context_for(&ca, &[closed_port(), manager.address]));
    assert_eq!((output.code, output.out.as_str()), (0, "c1\n"), "{}", output.err);
}

/// A starting manager listens only after it has loaded its state.
#[test]
fn client_waits_for_a_starting_manager() {
    let ca = ca("c1");
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let context = context_for(&ca, &[proxy.local_addr().unwrap()]);
    let manager = FakeManager::start(&ca, ManagerScript::default());
    let address = manager.address;
    std::thread::spawn(move || {
        // The first two connections are closed at once, and later ones reach the manager.
        for client in proxy.incoming().skip(2).flatten() {
            let server = TcpStream::connect(address).unwrap();
            let requests = (client.try_clone().unwrap(), server.try_clone().unwrap());
            for (mut from, mut to) in [requests, (server, client)] {
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    let output = clusterctl(&context, &["--timeout", "60s", "cluster", "info", "--quiet"]);
    assert_eq!(output.code, 0, "{}", output.err);
}

#[test]
fn unresponsive_managers_do_not_exhaust_the_timeout() {
    let ca = ca("c1");
    // The kernel accepts these connections but nothing responds, as with managers that hang. Dialled sequentially, for
    // 3 s each, they would use up the whole timeout.
    let silent_listeners: Vec<TcpListener> =
        (0..21).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let manager = FakeManager::start(&ca, ManagerScript::default());
    let mut addresses: Vec<SocketAddr> =
        silent_listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
    addresses.push(manager.address);
    let output = clusterctl(
        &context_for(&ca, &addresses),
        &["--timeout", "60s", "cluster", "info", "--quiet"],
    );
    assert_eq!(output.code, 0, "{}", output.err);
}

#[test]
fn connection_error_lists_every_address() {
    let ca = ca("c1");
    let (first, second) = (closed_port(), closed_port());
    let context = context_for(&ca, &[first, second]);
    let output = clusterctl(&context, &["--timeout", "300ms", "cluster", "info"]);
    assert_eq!(output.code, 3);
    for address in [first, second] {
        assert!(output.err.contains(&address.to_string()), "{}", output.err);
    }
    assert!(output.err.contains("refused") && output.err.contains("hint"), "{}", output.err);
}

/// `Busy` means that the request had no effect, so the client retries on the same manager after a delay.
#[test]
fn busy_manager_is_retried() {
    let ca = ca("c1");
    let manager =
        FakeManager::start(&ca, ManagerScript { busy_responses: 2, ..Default::default() });
    let output = cluster_info(&context_for(&ca, &[manager.address]));
    assert_eq!((output.code, output.out.as_str()), (0, "c1\n"), "{}", output.err);
    assert_eq!(manager.script.lock().unwrap().request_count, 3);

    // The client retries until the timeout, and then reports the error.
    manager.script.lock().unwrap().busy_responses = usize::MAX;
    let context = context_for(&ca, &[manager.address]);
    let output = clusterctl(&context, &["--timeout", "500ms", "cluster", "info"]);
    assert_ne!(output.code, 0);
    assert!(output.err.contains("E0304"), "{}", output.err);
}

#[test]
fn unresponsive_manager_times_out() {
    let ca = ca("c1");
    let silent_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let context = context_for(&ca, &[silent_listener.local_addr().unwrap()]);
    let output = clusterctl(&context, &["--timeout", "300ms", "cluster", "info"]);
    assert_eq!(output.code, 3, "{}", output.err);
    assert!(output.err.contains("did not answer within 300ms"), "{}", output.err);
}

#[test]
fn manager_of_another_cluster_is_rejected() {
    let (own_ca, foreign_ca) = (ca("c1"), ca("c2"));
    let manager = FakeManager::start(&foreign_ca, ManagerScript::default());
    let output = cluster_info(&context_for(&own_ca, &[manager.address]));
    assert_eq!(output.code, 3);
    assert!(output.err.contains("another cluster"), "{}", output.err);
    assert_eq!(manager.script.lock().unwrap().request_count, 0);
}

#[test]
fn non_tls_port_is_diagnosed() {
    let ca = ca("c1");
    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = web.local_addr().unwrap();
    let server_thread = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut stream, _) = web.accept().unwrap();
        let _ = stream.read(&mut [0; 64]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    });
    let output = cluster_info(&context_for(&ca, &[address]));
    server_thread.join().unwrap();
    assert_eq!(output.code, 3);
    assert!(
        output.err.contains("does not speak TLS") && output.err.contains("addresses"),
        "{}",
        output.err
    );
}

#[test]
fn expired_certificate_is_reported_before_dialling() {
    let ca = ca("c1");
    let subject = Subject { role: Role::Admin, node_id: "a1".into(), cluster_id: "c1".into() };
    let long_ago = now_unix() - 48 * HOUR;
    let identity = ca.issue(&subject, long_ago, Duration::from_secs(HOUR)).unwrap();
    let manager = FakeManager::start(&ca, ManagerScript::default());
    let context = Context::new("old", vec![manager.address.to_string()], &identity).unwrap();
    let output = cluster_info(&context);
    assert_eq!(output.code, 3);
    let expired = "the certificate of the context `old` expired at 20";
    assert!(output.err.contains(expired) && output.err.contains("admin.json"), "{}", output.err);
}

#[test]
fn leaderless_manager_fails_over_to_the_next() {
    let ca = ca("c1");
    let leaderless = FakeManager::start(&ca, failing_script(Code::NoLeader));
    let healthy = FakeManager::start(&ca, ManagerScript::default());
    let context = context_for(&ca, &[leaderless.address, healthy.address]);
    let output = clusterctl(&context, &["service", "create", "--detach", "web:1"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(healthy.script.lock().unwrap().created.len(), 1);

    let output = cluster_info(&context_for(&ca, &[leaderless.address]));
    assert_eq!(output.code, 3);
    assert!(output.err.starts_with("error[E0301]: scripted failure"), "{}", output.err);
}

#[test]
fn write_with_unknown_outcome_is_not_retried() {
    let ca = ca("c1");
    // The client dials the second manager too if the first is slow, so either may get the write.
    let [first, second] =
        [(); 2].map(|()| FakeManager::start(&ca, failing_script(Code::UnknownOutcome)));
    let context = context_for(&ca, &[first.address, second.address]);
    let output = clusterctl(&context, &["service", "create", "--detach", "web:1"]);
    assert_eq!(output.code, 4);
    assert!(
        output.err.contains("error[E0302]") && output.err.contains("may or may not"),
        "{}",
        output.err
    );
    assert!(
        [first, second].iter().any(|manager| manager.script.lock().unwrap().request_count == 0)
    );
}

#[test]
fn response_timeout_exits_with_4() {
    let ca = ca("c1");
    let manager =
        FakeManager::start(&ca, ManagerScript { unresponsive: true, ..Default::default() });
    let context = context_for(&ca, &[manager.address]);
    let line = ["--timeout", "500ms", "service", "create", "--detach", "web:1"];
    let output = clusterctl(&context, &line);
    assert_eq!(output.code, 4, "{}", output.err);
    assert!(output.err.contains("may or may not"), "{}", output.err);
}

#[test]
fn rejection_exits_with_1_and_prints_hint() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, failing_script(Code::PortTaken));
    let output = clusterctl(&context_for(&ca, &[manager.address]), &["service", "create", "web:1"]);
    assert_eq!((output.code, output.out.as_str()), (1, ""));
    assert!(
        output.err.starts_with("error[E0104]: scripted failure\nhint: publish another port"),
        "{}",
        output.err
    );
}

#[test]
fn options_unsupported_by_old_managers_are_rejected() {
    let ca = ca("c1");
    let feature_version = Some(cluster_model::ClusterVersion::V0_2);
    let older =
        FakeManager::start(&ca, ManagerScript { feature_version, ..ManagerScript::default() });
    let context = context_for(&ca, &[older.address]);
    let create = |options: &[&str]| {
        let line = ["service", "create", "--detach", "--name", "web"];
        clusterctl(&context, &[&line[..], options, &["web:1"]].concat())
    };
    for options in [["--route", "a.test"], ["--mount", "source=data,target=/data,copies=2"]] {
        let output = create(&options);
        let expected = format!("error[E0312]: {}: ", options[0]);
        assert!(output.code == 1 && output.err.contains(&expected), "{}", output.err);
        assert!(output.err.contains("upgrade the managers first"), "{}", output.err);
    }
    assert!(older.script.lock().unwrap().created.is_empty());
    let supported = create(&["--publish", "80:80", "--mount", "source=data,target=/data"]);
    assert_eq!(supported.code, 0, "{}", supported.err);

    // During an upgrade, the client finds a manager that supports the option.
    let older = FakeManager::start(
        &ca,
        ManagerScript { is_first_release: true, ..ManagerScript::default() },
    );
    let newer = FakeManager::start(&ca, ManagerScript::default());
    let context = context_for(&ca, &[older.address, newer.address]);
    let output = clusterctl(&context, &["service", "create", "--detach", "--init", "web:1"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(newer.script.lock().unwrap().created.len(), 1);
}

#[test]
fn unknown_rpc_is_not_reported_as_not_found() {
    let ca = ca("c1");
    let message = "there is no RPC `/cluster.control.v1.Control/RemoveVolume` here";
    let fail = Some(ApiError::new(Code::NotFound, message));
    let manager = FakeManager::start(&ca, ManagerScript { fail, ..Default::default() });
    let output = clusterctl(&context_for(&ca, &[manager.address]), &["volume", "rm", "data"]);
    assert_eq!(output.code, 1, "{}", output.err);
    let reports_old_release =
        output.err.contains("E0312") && output.err.contains("earlier release");
    assert!(reports_old_release && !output.err.contains("E0102"), "{}", output.err);
}

#[test]
fn sole_manager_gets_full_timeout_despite_missed_pings() {
    let script = ManagerScript::default().with_handler(|_: &ListImagesRequest| {
        // This blocks the manager's only thread for longer than a ping normally may take.
        std::thread::sleep(Duration::from_secs(6));
        Ok(ListImagesResponse::default())
    });
    let (output, manager) = crate::testing::run(script, &["--timeout", "5m", "image", "ls"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.received::<ListImagesRequest>().len(), 1);
}

/// The image and volume lists are not paginated. The largest cases are 100 images on each of 5,000 nodes, and a volume
/// with one part (node-local instance) for each of 50,000 tasks.
#[test]
fn largest_unpaginated_responses_are_accepted() {
    let image = |number: u64| StoredImage {
        name: format!("registry.example.com/shop/service:{number:03}"),
        digest: format!("sha256:{number:064x}"),
        size_bytes: 200 << 20,
    };
    let images: Vec<StoredImage> = (0..100).map(image).collect();
    let node = |number: u64| NodeImages {
        node_id: format!("{number:013}"),
        node_name: format!("worker-{number}"),
        images: images.clone(),
        ..NodeImages::default()
    };
    let part = |slot: u64| VolumePart {
        name: slot.to_string(),
        node: format!("worker-{}", slot % 5000),
        tasks: 1,
        used_bytes: Some(30 << 20),
        ..VolumePart::default()
    };
    let parts = (1..=50_000).map(part).collect();
    let volume = Volume { name: "data".into(), parts, ..Volume::default() };
    let images = (0..5000).map(node).collect();
    let script = ManagerScript { images, volumes: vec![volume], ..ManagerScript::default() };
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = context_for(&ca, &[manager.address]);
    for (kind, rows) in [("image", 100), ("volume", 50_000)] {
        let output = clusterctl(&context, &["--timeout", "5m", kind, "ls"]);
        assert_eq!(
            (output.code, output.out.lines().count()),
            (0, 1 + rows),
            "{kind}: {}",
            output.err
        );
    }
}
