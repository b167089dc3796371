//! Whole command lines against a scripted manager.

use cluster_pb::control::v1::exec_response::Item;
use cluster_pb::control::v1::{
    AddressTried, CreateNetworkRequest, ExecEnded, ExecResponse, ExecStart, ListTasksResponse,
    NameTried, Network, TryName,
};
use cluster_pb::types::v1::Task;

use crate::testing::fake::Script;
use crate::testing::run;

fn networks() -> Script {
    let network = |name: &str, services: &[&str]| Network {
        id: format!("id-{name}"),
        name: name.into(),
        subnets: vec!["10.192.0.0/20".into()],
        services: services.iter().map(|name| (*name).to_owned()).collect(),
        tasks: 3,
        encrypted: (name == "back").then_some(true),
        ipv6: false,
        ..Default::default()
    };
    Script {
        networks: vec![network("default", &["web"]), network("back", &[])],
        ..Default::default()
    }
}

#[test]
fn networks_are_listed_and_shown() {
    let (ran, _manager) = run(networks(), &["network", "ls"]);
    assert_eq!((ran.code, ran.out.lines().count()), (0, 3), "{} {}", ran.out, ran.err);
    let (ran, _manager) = run(networks(), &["network", "inspect", "default"]);
    assert!(ran.out.contains("services") && ran.out.contains("web"), "{}", ran.out);
    assert!(ran.out.contains("decided with the first task"), "{}", ran.out);
    let (ran, _manager) = run(networks(), &["network", "inspect", "front"]);
    assert!(ran.code == 1 && ran.err.contains("no network `front`"), "{}", ran.err);
}

#[test]
fn a_network_gets_more_addresses() {
    let line = ["network", "update", "--subnet-add", "10.201.0.0/24", "back"];
    let (ran, manager) = run(networks(), &line);
    assert_eq!((ran.code, ran.out.as_str()), (0, "back\n"), "{}", ran.err);
    assert_eq!(
        manager.script.lock().unwrap().networks[1].subnets,
        ["10.192.0.0/20", "10.201.0.0/24"]
    );
}

#[test]
fn a_network_is_made_as_docker_makes_it() {
    let line = ["network", "create", "--driver", "overlay", "--internal", "--label", "a=b", "back"];
    let (ran, manager) = run(Script::default(), &line);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let created = manager.sent::<CreateNetworkRequest>();
    assert_eq!((created[0].name.as_str(), created[0].internal), ("back", true));
    assert_eq!((created[0].labels["a"].as_str(), created[0].encrypted), ("b", None));
    assert!(ran.err.contains("are encrypted"), "{}", ran.err);
    for (flag, encrypted) in
        [("--encrypted", true), ("--encrypted=false", false), ("--opt=encrypted", true)]
    {
        let (ran, manager) = run(Script::default(), &["network", "create", flag, "back"]);
        let created = manager.sent::<CreateNetworkRequest>();
        assert_eq!(created[0].encrypted, Some(encrypted), "{flag} {}", ran.err);
    }
}

/// A manager whose worker has tried a name, and the tasks that it lists.
fn tried(addresses: &[(&str, &str)], tasks: &[(&str, &str)]) -> Script {
    let told = |tried: &[(&str, &str)]| {
        let tried = tried.iter().map(|(address, reaction)| AddressTried {
            address: (*address).to_owned(),
            reaction: (*reaction).to_owned(),
            way: if *address == "10.192.0.16" { "direct".to_owned() } else { String::new() },
        });
        tried.collect()
    };
    let listed = tasks.iter().zip(1..).map(|((address, _), slot)| Task {
        service_name: "db".into(),
        slot,
        node_name: format!("worker-{slot}"),
        address: (*address).to_owned(),
        ..Task::default()
    });
    let found = NameTried { addresses: told(addresses), tasks: told(tasks) };
    let program = [
        Item::NameTried(found),
        Item::Ended(ExecEnded { exit_code: Some(0), reason: String::new() }),
    ];
    let program = program.into_iter().map(|item| ExecResponse { item: Some(item) }).collect();
    let tasks = ListTasksResponse { tasks: listed.collect(), ..Default::default() };
    Script { program, tasks, ..networks() }
}

#[test]
fn a_check_says_what_is_wrong_between_two_services() {
    let check = |script: Script, to: &str| run(script, &["network", "check", "web", to]);
    let service = ("10.192.0.3", "accepts");
    let ways = |second| tried(&[service], &[("10.192.0.16", "accepts"), ("10.192.0.32", second)]);

    let (ran, manager) = check(ways("accepts"), "db:5432");
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.contains("db.2") && ran.out.contains("worker-2"), "{}", ran.out);
    let rows = ran.out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let told: Vec<_> = rows.map(|row| row[3].to_owned()).collect();
    assert_eq!(told, ["WAY", "-", "direct", "-"], "a service has no way of its own");
    let asked = manager.sent::<ExecStart>().remove(0);
    let name = TryName { name: "db".into(), port: 5432 };
    assert_eq!((asked.target.as_str(), asked.try_name), ("web", Some(name)));

    for (reaction, words) in [
        ("refuses", "nobody listens on port 5432 of db.2 on worker-2"),
        ("silent", "`web` does not reach db.2 on worker-2"),
        ("unreachable", "7102 and 7103"),
        ("loses large packets", "--mtu"),
    ] {
        let (ran, _manager) = check(ways(reaction), "db:5432");
        assert!(ran.code == 1 && ran.err.contains(words), "{reaction}: {}", ran.err);
    }
    // Nobody asked for a port: the way is there.
    let (ran, _manager) = check(ways("refuses"), "db");
    assert_eq!(ran.code, 0, "{}", ran.err);
    for (to, words) in [("db:0", "1-65535"), (":80", "NAME[:PORT]")] {
        let (ran, _manager) = check(ways("accepts"), to);
        assert!(ran.code == 2 && ran.err.contains(words), "{to}: {}", ran.err);
    }
}

#[test]
fn a_check_of_an_unknown_name_says_where_it_is() {
    let with = |service: &str| {
        let mut script = tried(&[], &[]);
        script.networks[1].services = vec![service.to_owned()];
        run(script, &["network", "check", "web.1", "db"]).0
    };
    let ran = with("db");
    assert!(ran.err.contains("shares no network") && ran.err.contains("--network-add back web"));
    let ran = with("cache");
    assert!(ran.code == 1 && ran.err.contains("finds nobody called `db`"), "{}", ran.err);
}
