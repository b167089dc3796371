use super::*;
use crate::networks::{ClusterNetwork, Membership, Named, NetworkNode, RemovedServices, Serving};

fn told() -> Networks {
    let address = |last: u8| Ipv4Addr::new(10, 192, 0, last);
    let serving = |slot, last| Serving {
        slot,
        addresses: BTreeMap::from([("net".to_owned(), address(last))]),
        created_at_ms: 1,
        is_ready: true,
        is_hidden: false,
    };
    let joined =
        Membership { network: "net".into(), address: Some(address(200)), aliases: Vec::new() };
    let db = Named {
        name: "shop_db".into(),
        application: Some("shop".into()),
        created_at_ms: 5,
        networks: vec![joined],
        tasks: BTreeMap::from([("t1".into(), serving(1, 2)), ("t9".into(), serving(2, 18))]),
    };
    let shared = ClusterNetwork {
        name: "default".into(),
        subnets: vec!["10.192.0.0/20".into()],
        internal: false,
        encrypted: true,
        ipv6_prefix: String::new(),
    };
    let member = |last: u8, block: &str| NetworkNode {
        address: Ipv4Addr::new(192, 0, 2, last).into(),
        mtu: 0,
        blocks: vec![block.into()],
        public_key: if last == 2 { "ab".repeat(32) } else { String::new() },
    };
    let nodes = [("n1", member(1, "10.192.0.0/28")), ("n2", member(2, "10.192.0.16/28"))];
    Networks {
        pool: "10.192.0.0/10".into(),
        networks: BTreeMap::from([("net".into(), shared)]),
        nodes: nodes.map(|(id, member)| (id.to_owned(), member)).into(),
        services: BTreeMap::from([("s".into(), db)]),
        removed: Vec::new(),
    }
}

fn own() -> Own {
    let encryption = Some(Encryption { public_key: "cd".repeat(32), by_kernel: true });
    Own { node: "n1".into(), underlay: Ipv4Addr::new(192, 0, 2, 1).into(), mtu: 1400, encryption }
}

fn here(last: u8, service: &str) -> Here {
    let addresses = vec![("net".to_owned(), Ipv4Addr::new(10, 192, 0, last))];
    let search = vec!["lan".to_owned()];
    let service = service.to_owned();
    let place = Place { addresses, service, slot: 1, search, ..Place::default() };
    Here { netns: "/x".into(), place }
}

#[test]
fn the_router_leads_to_tasks_here_and_elsewhere() {
    let tasks = BTreeMap::from([("t1".to_owned(), here(2, "s"))]);
    let wanted = wanted(&own(), &told(), &tasks).unwrap();
    assert_eq!(wanted.check(), Ok(()));
    assert_eq!(wanted.nodes["n2"].mtu, 1400, "one that does not say is like this one");
    let keys = ["n1", "n2"].map(|node| wanted.nodes[node].key.unwrap().to_string());
    assert_eq!(keys, ["cd".repeat(32), "ab".repeat(32)], "its own key it knows best");
    assert!(wanted.networks["net"].encrypted);
    let behind: Vec<String> =
        wanted.services[&Ipv4Addr::new(10, 192, 0, 200)].iter().map(ToString::to_string).collect();
    assert_eq!(behind, ["10.192.0.2", "10.192.0.18"]);
    assert_eq!(wanted.tasks["t1"].addresses[0].0, "net");
}

/// The resolver must not forget whom a task asks while its worker starts again.
#[test]
fn a_task_that_was_taken_over_keeps_its_resolvers() {
    let said = Place { resolvers: vec![Ipv4Addr::new(192, 0, 2, 53).into()], ..here(2, "s").place };
    let place = kept_place(vec![Ipv4Addr::new(10, 192, 0, 2)], Some(&said));
    let tasks = BTreeMap::from([("t1".to_owned(), Here { netns: "/x".into(), place })]);
    let networks = told();
    let wanted = wanted(&own(), &networks, &tasks).unwrap();
    let directory = directory(&networks, &tasks, &wanted);
    let asker = &directory.askers[&Ipv4Addr::new(10, 192, 0, 2)];
    assert_eq!((&asker.resolvers, &asker.search), (&said.resolvers, &said.search));
    assert_eq!(asker.networks, ["net"]);
    assert!(kept_place(Vec::new(), None).resolvers.is_empty());
}

#[test]
fn a_task_is_isolated_if_all_its_networks_are_internal() {
    let mut told = told();
    let back = ClusterNetwork {
        name: "back".into(),
        subnets: vec!["10.192.16.0/20".into()],
        internal: true,
        ..told.networks["net"].clone()
    };
    told.networks.insert("back".into(), back);
    let is_isolated = |addresses: &[(&str, Ipv4Addr)]| {
        let mut task = here(2, "s");
        task.place.addresses = addresses.iter().map(|(id, ip)| ((*id).to_owned(), *ip)).collect();
        let tasks = BTreeMap::from([("t1".to_owned(), task)]);
        let wanted = wanted(&own(), &told, &tasks).unwrap();
        directory(&told, &tasks, &wanted).askers[&addresses[0].1].is_isolated
    };
    let open = ("net", Ipv4Addr::new(10, 192, 0, 2));
    let internal = ("back", Ipv4Addr::new(10, 192, 16, 2));
    assert!(is_isolated(&[internal]));
    assert!(!is_isolated(&[internal, open]));
    assert!(!is_isolated(&[open]));
}

#[test]
fn the_resolver_gets_the_removed_names_of_networks_that_exist() {
    let entry = |network: &str| RemovedServices {
        stack: "blog".to_owned(),
        network: network.to_owned(),
        names: vec!["db".to_owned()],
    };
    let told = Networks { removed: vec![entry("gone"), entry("default")], ..told() };
    let tasks = BTreeMap::new();
    let wanted = wanted(&own(), &told, &tasks).unwrap();
    let expected = names::RemovedNames {
        application: "blog".to_owned(),
        network: "net".to_owned(),
        names: vec!["db".to_owned()],
    };
    assert_eq!(directory(&told, &tasks, &wanted).removed, [expected]);
}

#[test]
fn a_task_asks_as_one_of_its_application() {
    // The second was taken over, and only its id tells what it belongs to; nobody knows the third.
    let tasks = [("new", here(3, "s")), ("t1", here(2, "")), ("x", here(4, ""))];
    let tasks: BTreeMap<String, Here> = tasks.map(|(id, here)| (id.to_owned(), here)).into();
    let told = told();
    let wanted = wanted(&own(), &told, &tasks).unwrap();
    let directory = directory(&told, &tasks, &wanted);
    let application = |last| directory.askers[&Ipv4Addr::new(10, 192, 0, last)].application.clone();
    assert_eq!([application(3), application(2)], [Some("shop".into()), Some("shop".into())]);
    assert_eq!(application(4), None);
    assert!(directory.askers.values().all(|asker| asker.search == ["lan"]));
    let itself = |last| {
        let own = directory.askers[&Ipv4Addr::new(10, 192, 0, last)].itself.clone()?;
        Some((own.service, own.slot, own.addresses["net"].octets()[3]))
    };
    // Of the first no manager has told that it runs.
    assert_eq!(itself(3), Some(("shop_db".into(), "1".into(), 3)));
    assert_eq!(itself(2), Some(("shop_db".into(), "1".into(), 2)));
    assert_eq!(itself(4), None);
    assert_eq!(directory.services[0].tasks.len(), 2);
}
