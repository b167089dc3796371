//! Connections to managers, as users of the command line see them.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use cluster_identity::{Ca, Context, Role, Subject, now_unix};
use cluster_pb::control::v1::{
    ListImagesRequest, ListImagesResponse, NodeImages, StoredImage, Volume, VolumePart,
};
use cluster_wire::{Code, Failure};

use crate::testing::fake::{FakeManager, Script};
use crate::testing::{Ran, ca, clusterctl, context};

const HOUR: u64 = 3600;

fn to(ca: &Ca, addresses: &[SocketAddr]) -> Context {
    context(ca, "test", addresses.iter().map(ToString::to_string).collect())
}

/// A port that refuses.
fn closed() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn failing(code: Code) -> Script {
    Script { fail: Some(Failure::new(code, "told so")), ..Default::default() }
}

fn info(context: &Context) -> Ran {
    clusterctl(context, &["cluster", "info", "--quiet"])
}

#[test]
fn the_next_manager_is_asked_when_one_is_away() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, Script::default());
    let ran = info(&to(&ca, &[closed(), manager.address]));
    assert_eq!((ran.code, ran.out.as_str()), (0, "c1\n"), "{}", ran.err);
}

/// One that starts listens only when it has read its state.
#[test]
fn a_manager_that_starts_is_waited_for() {
    let ca = ca("c1");
    let starting = TcpListener::bind("127.0.0.1:0").unwrap();
    let context = to(&ca, &[starting.local_addr().unwrap()]);
    let manager = FakeManager::start(&ca, Script::default());
    let address = manager.address;
    std::thread::spawn(move || {
        // The first two connections are closed at once, and later ones reach the manager.
        for client in starting.incoming().skip(2).flatten() {
            let server = TcpStream::connect(address).unwrap();
            let requests = (client.try_clone().unwrap(), server.try_clone().unwrap());
            for (mut from, mut to) in [requests, (server, client)] {
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    let ran = clusterctl(&context, &["--timeout", "60s", "cluster", "info", "--quiet"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
}

#[test]
fn a_silent_machine_costs_little() {
    let ca = ca("c1");
    // They accept in the kernel and say nothing, as frozen managers do. Dialled one after the other, for 3 s each, they
    // would use up the whole timeout.
    let frozen: Vec<TcpListener> =
        (0..21).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let manager = FakeManager::start(&ca, Script::default());
    let mut addresses: Vec<SocketAddr> =
        frozen.iter().map(|listener| listener.local_addr().unwrap()).collect();
    addresses.push(manager.address);
    let ran = clusterctl(&to(&ca, &addresses), &["--timeout", "60s", "cluster", "info", "--quiet"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
}

#[test]
fn nobody_there_names_every_address() {
    let ca = ca("c1");
    let (first, second) = (closed(), closed());
    let context = to(&ca, &[first, second]);
    let ran = clusterctl(&context, &["--timeout", "300ms", "cluster", "info"]);
    assert_eq!(ran.code, 3);
    for address in [first, second] {
        assert!(ran.err.contains(&address.to_string()), "{}", ran.err);
    }
    assert!(ran.err.contains("refused") && ran.err.contains("hint"), "{}", ran.err);
}

/// Busy means that nothing was done: the same manager is asked again, after a wait.
#[test]
fn a_manager_with_too_much_to_do_is_asked_again() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, Script { busy: 2, ..Default::default() });
    let ran = info(&to(&ca, &[manager.address]));
    assert_eq!((ran.code, ran.out.as_str()), (0, "c1\n"), "{}", ran.err);
    assert_eq!(manager.script.lock().unwrap().asked, 3);

    // As long as the user waits, and then it says so.
    manager.script.lock().unwrap().busy = usize::MAX;
    let context = to(&ca, &[manager.address]);
    let ran = clusterctl(&context, &["--timeout", "500ms", "cluster", "info"]);
    assert_ne!(ran.code, 0);
    assert!(ran.err.contains("E0304"), "{}", ran.err);
}

#[test]
fn time_runs_out_in_silence() {
    let ca = ca("c1");
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let context = to(&ca, &[frozen.local_addr().unwrap()]);
    let ran = clusterctl(&context, &["--timeout", "300ms", "cluster", "info"]);
    assert_eq!(ran.code, 3, "{}", ran.err);
    assert!(ran.err.contains("did not answer within 300ms"), "{}", ran.err);
}

#[test]
fn another_clusters_manager_is_not_believed() {
    let (ours, theirs) = (ca("c1"), ca("c2"));
    let manager = FakeManager::start(&theirs, Script::default());
    let ran = info(&to(&ours, &[manager.address]));
    assert_eq!(ran.code, 3);
    assert!(ran.err.contains("another cluster"), "{}", ran.err);
    assert_eq!(manager.script.lock().unwrap().asked, 0);
}

#[test]
fn a_port_that_is_no_managers_is_named() {
    let ca = ca("c1");
    let web = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = web.local_addr().unwrap();
    let served = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut stream, _) = web.accept().unwrap();
        let _ = stream.read(&mut [0; 64]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    });
    let ran = info(&to(&ca, &[address]));
    served.join().unwrap();
    assert_eq!(ran.code, 3);
    assert!(ran.err.contains("does not speak TLS") && ran.err.contains("addresses"), "{}", ran.err);
}

#[test]
fn an_expired_certificate_is_said_before_anything_is_dialled() {
    let ca = ca("c1");
    let subject = Subject { role: Role::Admin, node_id: "a1".into(), cluster_id: "c1".into() };
    let long_ago = now_unix() - 48 * HOUR;
    let identity = ca.issue(&subject, long_ago, Duration::from_secs(HOUR)).unwrap();
    let manager = FakeManager::start(&ca, Script::default());
    let context = Context::new("old", vec![manager.address.to_string()], &identity).unwrap();
    let ran = info(&context);
    assert_eq!(ran.code, 3);
    let expired = "the certificate of the context `old` expired at 20";
    assert!(ran.err.contains(expired) && ran.err.contains("admin.json"), "{}", ran.err);
}

#[test]
fn a_manager_without_a_leader_passes_the_question_on() {
    let ca = ca("c1");
    let lost = FakeManager::start(&ca, failing(Code::NoLeader));
    let good = FakeManager::start(&ca, Script::default());
    let context = to(&ca, &[lost.address, good.address]);
    let ran = clusterctl(&context, &["service", "create", "--detach", "web:1"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(good.script.lock().unwrap().created.len(), 1);

    let ran = info(&to(&ca, &[lost.address]));
    assert_eq!(ran.code, 3);
    assert!(ran.err.starts_with("error[E0301]: told so"), "{}", ran.err);
}

#[test]
fn a_write_of_unknown_fate_is_never_repeated() {
    let ca = ca("c1");
    // The client dials the second manager too if the first is slow, so either may get the write.
    let [first, second] = [(); 2].map(|()| FakeManager::start(&ca, failing(Code::UnknownOutcome)));
    let context = to(&ca, &[first.address, second.address]);
    let ran = clusterctl(&context, &["service", "create", "--detach", "web:1"]);
    assert_eq!(ran.code, 4);
    assert!(ran.err.contains("error[E0302]") && ran.err.contains("may or may not"), "{}", ran.err);
    assert!([first, second].iter().any(|manager| manager.script.lock().unwrap().asked == 0));
}

#[test]
fn no_answer_in_time_is_code_4() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, Script { silent: true, ..Default::default() });
    let context = to(&ca, &[manager.address]);
    let line = ["--timeout", "500ms", "service", "create", "--detach", "web:1"];
    let ran = clusterctl(&context, &line);
    assert_eq!(ran.code, 4, "{}", ran.err);
    assert!(ran.err.contains("may or may not"), "{}", ran.err);
}

#[test]
fn a_refusal_is_code_1_with_code_and_hint() {
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, failing(Code::PortTaken));
    let ran = clusterctl(&to(&ca, &[manager.address]), &["service", "create", "web:1"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, ""));
    assert!(
        ran.err.starts_with("error[E0104]: told so\nhint: publish another port"),
        "{}",
        ran.err
    );
}

#[test]
fn older_managers_get_no_option_that_they_would_pass_over() {
    let ca = ca("c1");
    let understands = Some(cluster_model::ClusterVersion::V0_2);
    let older = FakeManager::start(&ca, Script { understands, ..Script::default() });
    let context = to(&ca, &[older.address]);
    let create = |options: &[&str]| {
        let line = ["service", "create", "--detach", "--name", "web"];
        clusterctl(&context, &[&line[..], options, &["web:1"]].concat())
    };
    for options in [["--route", "a.test"], ["--mount", "source=data,target=/data,copies=2"]] {
        let ran = create(&options);
        let named = format!("error[E0312]: {}: ", options[0]);
        assert!(ran.code == 1 && ran.err.contains(&named), "{}", ran.err);
        assert!(ran.err.contains("upgrade the managers first"), "{}", ran.err);
    }
    assert!(older.script.lock().unwrap().created.is_empty());
    let known = create(&["--publish", "80:80", "--mount", "source=data,target=/data"]);
    assert_eq!(known.code, 0, "{}", known.err);

    // In the middle of an upgrade there is one that takes it.
    let older = FakeManager::start(&ca, Script { is_of_first_release: true, ..Script::default() });
    let newer = FakeManager::start(&ca, Script::default());
    let context = to(&ca, &[older.address, newer.address]);
    let ran = clusterctl(&context, &["service", "create", "--detach", "--init", "web:1"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(newer.script.lock().unwrap().created.len(), 1);
}

#[test]
fn a_call_that_older_managers_do_not_know_is_no_missing_object() {
    let ca = ca("c1");
    let said = "there is no RPC `/cluster.control.v1.Control/RemoveVolume` here";
    let fail = Some(Failure::new(Code::NotFound, said));
    let manager = FakeManager::start(&ca, Script { fail, ..Default::default() });
    let ran = clusterctl(&to(&ca, &[manager.address]), &["volume", "rm", "data"]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    let told = ran.err.contains("E0312") && ran.err.contains("earlier release");
    assert!(told && !ran.err.contains("E0102"), "{}", ran.err);
}

#[test]
fn the_only_manager_gets_the_whole_timeout_even_if_it_answers_no_pings() {
    let script = Script::default().answer(|_: &ListImagesRequest| {
        // This blocks the manager's only thread for longer than a ping normally may take.
        std::thread::sleep(Duration::from_secs(6));
        Ok(ListImagesResponse::default())
    });
    let (ran, manager) = crate::testing::run(script, &["--timeout", "5m", "image", "ls"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!(manager.sent::<ListImagesRequest>().len(), 1);
}

/// Lists that do not come in pages: 100 images on each of 5,000 nodes, and a volume with data of 50,000 tasks.
#[test]
fn the_longest_answers_of_a_large_cluster_are_read() {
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
    let script = Script { images, volumes: vec![volume], ..Script::default() };
    let ca = ca("c1");
    let manager = FakeManager::start(&ca, script);
    let context = to(&ca, &[manager.address]);
    for (kind, rows) in [("image", 100), ("volume", 50_000)] {
        let ran = clusterctl(&context, &["--timeout", "5m", kind, "ls"]);
        assert_eq!((ran.code, ran.out.lines().count()), (0, 1 + rows), "{kind}: {}", ran.err);
    }
}
