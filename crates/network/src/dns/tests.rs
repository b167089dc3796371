//! Tests of DNS queries against the sample directory. An *application* is a stack of services.

use std::net::Ipv4Addr;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::directory::{DnsClient, DnsClientTask, DnsDirectory, RemovedNames, task_hostname};
use super::lookup::NameIndex;
use super::response::{DnsTransport, QueryAction};
use super::sample::{CLIENT, SHOP_CLIENT, index};

fn build_query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn query_sample(from: Ipv4Addr, query: &Message, transport: DnsTransport) -> Option<Message> {
    query_index(&index(), from, query, transport)
}

fn query_index(
    index: &NameIndex,
    from: Ipv4Addr,
    query: &Message,
    transport: DnsTransport,
) -> Option<Message> {
    match index.handle_query(from, &query.to_vec().unwrap(), transport, 7) {
        QueryAction::Respond(bytes) => {
            let response = Message::from_vec(&bytes).unwrap();
            assert_eq!(response.metadata.id, query.metadata.id);
            assert!(response.answers.iter().all(|record| record.ttl == 0));
            Some(response)
        }
        QueryAction::Forward => None,
        QueryAction::Ignore => panic!("the query was ignored"),
    }
}

/// Returns the sorted last octets of the name's addresses, or `None` for NXDOMAIN.
fn resolve_sample(from: Ipv4Addr, name: &str) -> Option<Vec<u8>> {
    resolve_in(&index(), from, name)
}

fn resolve_in(index: &NameIndex, from: Ipv4Addr, name: &str) -> Option<Vec<u8>> {
    let query = build_query(name, RecordType::A);
    let response =
        query_index(index, from, &query, DnsTransport::Tcp).expect("the query is not forwarded");
    if response.metadata.response_code == ResponseCode::NXDomain {
        return None;
    }
    let last_octet = |data: &RData| match data {
        RData::A(ip) => ip.0.octets()[3],
        other => panic!("{other:?}"),
    };
    let mut found: Vec<u8> =
        response.answers.iter().map(|record| last_octet(&record.data)).collect();
    found.sort_unstable();
    Some(found)
}

#[test]
fn service_resolves_to_virtual_ip_or_ready_tasks() {
    assert_eq!(resolve_sample(CLIENT, "web."), Some(vec![200]));
    assert_eq!(resolve_sample(CLIENT, "WEB.cluster.internal."), Some(vec![200]));
    assert_eq!(resolve_sample(CLIENT, "db."), Some(vec![21]));
    assert_eq!(resolve_sample(CLIENT, "tasks.db."), Some(vec![21, 22]));
    assert_eq!(resolve_sample(CLIENT, "tasks.web."), Some(vec![11, 12, 14]));
    assert_eq!(resolve_sample(CLIENT, "nobody."), None);
    assert_eq!(resolve_sample(CLIENT, "nobody.cluster.internal."), None);
}

/// Resolves `name` as the task at 10.1.0.14, which fills `slot` of `service`. The directory lists only that service's
/// tasks in `running_slots`.
fn resolve_as_task(service: &str, slot: &str, name: &str, running_slots: &[&str]) -> Vec<u8> {
    let mut directory = index().directory;
    let entry = directory.services.iter_mut().find(|entry| entry.name == service).unwrap();
    entry.tasks.retain(|task| running_slots.contains(&task.slot.as_str()));
    let address = Ipv4Addr::new(10, 1, 0, 14);
    let task = Some(DnsClientTask {
        service: service.to_owned(),
        slot: slot.to_owned(),
        addresses: [("1".to_owned(), address)].into(),
    });
    let client = DnsClient { task, ..directory.clients[&CLIENT].clone() };
    directory.clients.insert(address, client);
    resolve_in(&NameIndex::new(directory), address, name).unwrap()
}

#[test]
fn hidden_task_resolves_only_within_its_service() {
    let mut directory = index().directory;
    let db = directory.services.iter_mut().find(|entry| entry.name == "db").unwrap();
    db.tasks[1].is_hidden = true;
    let sibling = Ipv4Addr::new(10, 1, 0, 21);
    let task =
        Some(DnsClientTask { service: "db".into(), slot: "1".into(), ..DnsClientTask::default() });
    let client = DnsClient { task, ..directory.clients[&CLIENT].clone() };
    directory.clients.insert(sibling, client);
    let index = NameIndex::new(directory);
    assert_eq!(resolve_in(&index, CLIENT, "tasks.db."), Some(vec![21]));
    assert_eq!(resolve_in(&index, CLIENT, "db-2."), Some(Vec::new()));
    assert_eq!(resolve_in(&index, sibling, "db-2."), Some(vec![22]));
}

#[test]
fn sole_task_resolves_service_names_to_itself() {
    for name in ["web.", "front.", "web-1.", "web.cluster.internal."] {
        // The task is not yet reported as running; in the second case its slot still has the old task.
        assert_eq!(resolve_as_task("web", "1", name, &[]), [14], "{name}");
        assert_eq!(resolve_as_task("web", "1", name, &["1"]), [14], "{name}");
    }
    assert_eq!(resolve_as_task("db", "1", "db.", &["1"]), [14], "service without a virtual IP");
    assert_eq!(resolve_as_task("shop_web", "1", "web.shop.", &[]), [14]);
    assert_eq!(resolve_as_task("db", "1", "web.", &[]), [200], "another service");
}

#[test]
fn task_with_siblings_resolves_the_virtual_ip() {
    assert_eq!(resolve_as_task("web", "1", "web.", &["1", "2"]), [200]);
    assert_eq!(resolve_as_task("web", "3", "web.", &["1"]), [200]);
    assert_eq!(resolve_as_task("web", "1", "web-1.", &["1", "2"]), [14]);
    assert_eq!(resolve_as_task("web", "1", "web-2.", &["1", "2"]), [12]);
}

#[test]
fn alias_may_be_a_public_domain_name() {
    assert_eq!(resolve_sample(CLIENT, "sso.example.com."), Some(vec![200]));
    let other = build_query("www.example.com.", RecordType::A);
    assert!(query_sample(CLIENT, &other, DnsTransport::Tcp).is_none(), "other names are forwarded");
}

#[test]
fn service_without_shared_network_is_not_resolved() {
    assert_eq!(resolve_sample(CLIENT, "far."), None);
    assert_eq!(resolve_sample(CLIENT, "tasks.far.cluster.internal."), None);
}

#[test]
fn own_application_wins_then_oldest_service() {
    assert_eq!(resolve_sample(SHOP_CLIENT, "web."), Some(vec![201]));
    assert_eq!(resolve_sample(SHOP_CLIENT, "front."), Some(vec![201]));
    assert_eq!(resolve_sample(CLIENT, "front."), Some(vec![200]));
    assert_eq!(resolve_sample(CLIENT, "web.shop."), Some(vec![201]));
    assert_eq!(resolve_sample(CLIENT, "shop_web."), Some(vec![201]));
    assert_eq!(resolve_sample(CLIENT, "web.shop.cluster.internal."), Some(vec![201]));
}

#[test]
fn services_of_one_application_share_an_alias() {
    let mut directory = index().directory;
    let application = |name: &str| Some(name.to_owned());
    let mut set_alias = |position: usize, application, alias: &str| {
        let service = &mut directory.services[position];
        service.application = application;
        service.networks[0].aliases = vec![alias.to_owned()];
    };
    // `db` has no virtual IP, so it resolves to its ready task.
    set_alias(0, application("logs"), "loki");
    set_alias(2, application("logs"), "Loki");
    set_alias(1, application("shop"), "loki");
    set_alias(3, application("logs"), "loki");
    let resolve = |directory: &DnsDirectory, from, name: &str| {
        resolve_in(&NameIndex::new(directory.clone()), from, name)
    };
    // The service in the other network is left out.
    assert_eq!(resolve(&directory, CLIENT, "loki."), Some(vec![21, 200]));
    assert_eq!(resolve(&directory, CLIENT, "tasks.loki."), Some(vec![11, 12, 14, 21, 22]));
    assert_eq!(resolve(&directory, CLIENT, "loki.logs."), Some(vec![21, 200]));
    assert_eq!(resolve(&directory, CLIENT, "loki-2."), Some(vec![12]), "oldest service wins");
    assert_eq!(resolve(&directory, SHOP_CLIENT, "loki."), Some(vec![201]), "own application wins");

    directory.services[0].application = None;
    assert_eq!(
        resolve(&directory, CLIENT, "loki."),
        Some(vec![200]),
        "older unrelated service wins"
    );
    directory.services[4].name = "loki".to_owned();
    assert_eq!(
        resolve(&directory, CLIENT, "loki.").map(|all| all.len()),
        Some(200),
        "name wins over alias"
    );
}

#[test]
fn slot_resolves_to_newest_ready_task() {
    assert_eq!(resolve_sample(CLIENT, "web-1."), Some(vec![11]));
    assert_eq!(resolve_sample(CLIENT, "web-2.web.cluster.internal."), Some(vec![12]));
    assert_eq!(resolve_sample(CLIENT, "db-2."), Some(vec![22]));
    assert_eq!(resolve_sample(CLIENT, "web-3."), None);
}

#[test]
fn name_with_underscores_resolves_with_dashes_unless_that_name_is_taken() {
    assert_eq!(resolve_sample(CLIENT, "shop-web."), Some(vec![201]));
    let resolve_with_names = |names: [&str; 2], query: &str| {
        let mut directory = index().directory;
        for (service, name) in directory.services.iter_mut().zip(names) {
            name.clone_into(&mut service.name);
        }
        resolve_in(&NameIndex::new(directory), CLIENT, query)
    };
    assert_eq!(resolve_with_names(["shop-web", "shop_web"], "shop-web."), Some(vec![200]));
    assert_eq!(resolve_with_names(["web", "shop_web_app"], "web-app.shop."), Some(vec![201]));
    assert_eq!(resolve_with_names(["web", "web_9"], "web-9."), None);
}

#[test]
fn task_resolves_by_host_name() {
    assert_eq!(task_hostname("shop_web", "1"), "shop-web-1");
    let mut directory = index().directory;
    let mut set_name =
        |position: usize, name: &str| directory.services[position].name = name.to_owned();
    let long = "Long_".repeat(20);
    set_name(0, "my_web");
    set_name(2, &long);
    let long_hostname = task_hostname(&long, "2");
    assert_eq!(long_hostname.len(), 63);
    let resolve = |directory: &DnsDirectory, name: &str| {
        resolve_in(&NameIndex::new(directory.clone()), CLIENT, name)
    };
    assert_eq!(resolve(&directory, "my-web-1."), Some(vec![11]));
    assert_eq!(resolve(&directory, "MY-web-2.cluster.internal."), Some(vec![12]));
    assert_eq!(resolve(&directory, &long_hostname), Some(vec![22]));
    assert_eq!(resolve(&directory, "my-web-3."), None);

    // A service's own names take precedence over host names, even while it has no task in that slot.
    directory.services[4].name = "my-web".to_owned();
    directory.services[4].tasks.retain(|task| task.slot == "2");
    assert_eq!(resolve(&directory, "my-web-1."), None);
    assert_eq!(resolve(&directory, "my-web-2."), Some(vec![2]));
    directory.services[1].networks[0].aliases = vec!["my-web-1".to_owned()];
    assert_eq!(resolve(&directory, "my-web-1."), Some(vec![201]));
}

#[test]
fn srv_targets_resolve_to_addresses() {
    let request = build_query("_6379._tcp.web.", RecordType::SRV);
    let response = query_sample(CLIENT, &request, DnsTransport::Udp).unwrap();
    assert_eq!((response.answers.len(), response.additionals.len()), (2, 2));
    for record in &response.answers {
        let RData::SRV(srv) = &record.data else { panic!("{record:?}") };
        assert_eq!(srv.port, 6379);
        assert_eq!(resolve_sample(CLIENT, &srv.target.to_ascii()).unwrap().len(), 1);
    }
}

#[test]
fn reverse_lookup_returns_visible_names() {
    let reverse_lookup = |text: &str| {
        let response =
            query_sample(CLIENT, &build_query(text, RecordType::PTR), DnsTransport::Udp)?;
        let found = response.answers.first().map(|record| record.data.to_string());
        Some(found.unwrap_or_else(|| response.metadata.response_code.to_string()))
    };
    let task_name = reverse_lookup("11.0.1.10.in-addr.arpa.").unwrap();
    assert_eq!(task_name, "web-1.web.cluster.internal.");
    assert_eq!(reverse_lookup("200.0.1.10.in-addr.arpa.").unwrap(), "web.cluster.internal.");
    // The cases are: an address in another network, an unassigned cluster address, and an external address.
    assert!(reverse_lookup("200.0.2.10.in-addr.arpa.").unwrap().contains("Non-Existent"));
    assert!(reverse_lookup("99.0.1.10.in-addr.arpa.").unwrap().contains("Non-Existent"));
    assert_eq!(reverse_lookup("1.2.0.192.in-addr.arpa."), None);
}

#[test]
fn ipv6_networks_have_aaaa_and_ptr_records() {
    let mut directory = index().directory;
    directory.ipv6 = vec![("10.1.0.0/24".parse().unwrap(), "fd01::/96".parse().unwrap())];
    let index = NameIndex::new(directory);
    let send = |name, kind| {
        let query = build_query(name, kind).to_vec().unwrap();
        let QueryAction::Respond(bytes) = index.handle_query(CLIENT, &query, DnsTransport::Udp, 7)
        else {
            panic!("no local response")
        };
        let answers = Message::from_vec(&bytes).unwrap().answers;
        answers.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(send("web.", RecordType::AAAA), ["fd01::a01:c8"]);
    assert_eq!(send("tasks.db.", RecordType::AAAA).len(), 2);
    assert!(send("tasks.many.", RecordType::AAAA).is_empty(), "subnet without IPv6");
    let digits = "fd01000000000000000000000a01000b".chars().rev().map(String::from);
    let arpa = digits.collect::<Vec<_>>().join(".") + ".ip6.arpa.";
    assert_eq!(send(&arpa, RecordType::PTR), ["web-1.web.cluster.internal."]);
}

#[test]
fn missing_record_type_returns_empty_noerror() {
    for kind in [RecordType::AAAA, RecordType::MX, RecordType::TXT] {
        let response = query_sample(CLIENT, &build_query("web.", kind), DnsTransport::Udp).unwrap();
        assert_eq!(response.metadata.response_code, ResponseCode::NoError);
        assert!(response.answers.is_empty() && response.metadata.authoritative);
    }
}

#[test]
fn external_names_are_forwarded() {
    for name in ["example.com.", "tasks.example.com.", "_http._tcp.example.com."] {
        assert_eq!(
            query_sample(CLIENT, &build_query(name, RecordType::A), DnsTransport::Udp),
            None,
            "{name}"
        );
    }
}

#[test]
fn unknown_names_of_an_application_are_not_forwarded() {
    let index = index();
    for name in ["db.shop.", "DB.Shop.", "tasks.db.shop.", "db-1.db.shop."] {
        assert_eq!(resolve_in(&index, CLIENT, name), None, "{name}");
    }
    let send =
        |name, kind| query_index(&index, CLIENT, &build_query(name, kind), DnsTransport::Udp);
    let srv_response =
        send("_5432._tcp.db.shop.", RecordType::SRV).expect("the query is not forwarded");
    assert_eq!(srv_response.metadata.response_code, ResponseCode::NXDomain);
    // These names cannot belong to a service of the application, so they are forwarded.
    for name in ["www.example.shop.", "db.market.", "shop.example."] {
        assert_eq!(send(name, RecordType::A), None, "{name}");
    }
}

#[test]
fn application_does_not_shadow_domains_for_unrelated_clients() {
    let mut directory = index().directory;
    // This service shares no network with any client.
    directory.services[3].application = Some("AI".to_owned());
    directory.clients.get_mut(&SHOP_CLIENT).unwrap().application = Some("ai".to_owned());
    let public_query = build_query("x.ai.", RecordType::A);
    let mut index = NameIndex::new(directory.clone());
    assert_eq!(query_index(&index, CLIENT, &public_query, DnsTransport::Udp), None);
    assert_eq!(resolve_in(&index, SHOP_CLIENT, "x.ai."), None, "the client's own application");
    directory.services[3].networks[0].network = "1".to_owned();
    index = NameIndex::new(directory);
    assert_eq!(resolve_in(&index, CLIENT, "x.ai."), None, "shared network");
}

#[test]
fn names_of_a_removed_application_are_not_forwarded() {
    let removed = |application: &str, network: &str| RemovedNames {
        application: application.to_owned(),
        network: network.to_owned(),
        names: vec!["DB".to_owned(), "web".to_owned()],
    };
    let removed = vec![removed("Market", "1"), removed("ai", "2"), removed("shop", "1")];
    let index = NameIndex::new(DnsDirectory { removed, ..index().directory });
    for name in ["db.market.", "tasks.db.market.", "db-1.market.", "db-1.db.market."] {
        assert_eq!(resolve_in(&index, CLIENT, name), None, "{name}");
    }
    // The first name never belonged to a service, and the second was in a network that the client is not in.
    for name in ["news.market.", "db.ai."] {
        let query = build_query(name, RecordType::A);
        assert_eq!(query_index(&index, CLIENT, &query, DnsTransport::Udp), None, "{name}");
    }
    assert_eq!(resolve_in(&index, CLIENT, "web.shop."), Some(vec![201]), "redeployed service");
}

#[test]
fn services_resolve_under_search_domains() {
    let mut directory = index().directory;
    let client = directory.clients.get_mut(&CLIENT).unwrap();
    client.search = [".", "Lan", "corp.example.", "shop"].map(str::to_owned).to_vec();
    let index = NameIndex::new(directory);
    for (name, expected) in [
        ("web.lan.", 200),
        ("WEB.Corp.Example.", 200),
        ("web-2.lan.", 12),
        ("web.shop.lan.", 201),
        ("web.cluster.internal.lan.", 200),
        ("sso.example.com.", 200),
    ] {
        assert_eq!(resolve_in(&index, CLIENT, name), Some(vec![expected]), "{name}");
    }
    // These names never leave the cluster.
    for name in ["nobody.", "nobody.cluster.internal.lan.", "lan."] {
        assert_eq!(resolve_in(&index, CLIENT, name), None, "{name}");
    }
    // These names may be the user's own hosts, so they are forwarded. The client in the last case has no such search
    // domain.
    for (from, name) in [
        (CLIENT, "printer.lan."),
        (CLIENT, "www.shop.lan."),
        (CLIENT, "printer.shop."),
        (SHOP_CLIENT, "web.lan."),
    ] {
        let query = build_query(name, RecordType::A);
        assert_eq!(query_index(&index, from, &query, DnsTransport::Udp), None, "{name}");
    }
}

#[test]
fn queries_of_an_isolated_task_are_refused_instead_of_forwarded() {
    let mut directory = index().directory;
    let client = directory.clients.get_mut(&CLIENT).unwrap();
    client.is_isolated = true;
    client.resolvers = vec![Ipv4Addr::new(192, 0, 2, 53).into()];
    let index = NameIndex::new(directory);
    assert_eq!(resolve_in(&index, CLIENT, "web."), Some(vec![200]));
    for (name, kind) in [
        ("data.example.com.", RecordType::A),
        ("data.example.com.", RecordType::TXT),
        ("1.2.0.192.in-addr.arpa.", RecordType::PTR),
    ] {
        let query = build_query(name, kind);
        for transport in [DnsTransport::Udp, DnsTransport::Tcp] {
            let response =
                query_index(&index, CLIENT, &query, transport).expect("the query is not forwarded");
            assert_eq!(response.metadata.response_code, ResponseCode::Refused, "{name}");
            assert_eq!(query_index(&index, SHOP_CLIENT, &query, transport), None, "{name}");
        }
    }
}

#[test]
fn unknown_client_gets_servfail() {
    let unknown_client = Ipv4Addr::new(10, 9, 9, 9);
    let response =
        query_sample(unknown_client, &build_query("web.", RecordType::A), DnsTransport::Udp)
            .unwrap();
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
}

#[test]
fn large_udp_response_is_truncated() {
    let mut request = build_query("tasks.many.", RecordType::A);
    let over_tcp = query_sample(CLIENT, &request, DnsTransport::Tcp).unwrap();
    assert_eq!((over_tcp.answers.len(), over_tcp.metadata.truncation), (200, false));
    let over_udp = query_sample(CLIENT, &request, DnsTransport::Udp).unwrap();
    assert!(over_udp.metadata.truncation && over_udp.to_vec().unwrap().len() <= 512);
    assert_eq!(over_udp.answers.len(), 30);
    request.set_edns(Edns::new());
    request.edns.as_mut().unwrap().set_max_payload(4096);
    let with_edns = query_sample(CLIENT, &request, DnsTransport::Udp).unwrap();
    assert!(with_edns.answers.len() > 70 && with_edns.to_vec().unwrap().len() <= 1232);
}

#[test]
fn invalid_query_is_ignored_or_rejected() {
    let index = index();
    let reply = |bytes: &[u8]| index.handle_query(CLIENT, bytes, DnsTransport::Udp, 0);
    assert_eq!(reply(b""), QueryAction::Ignore);
    assert_eq!(reply(&[0; 11]), QueryAction::Ignore);
    let response = build_query("web.", RecordType::A).into_response().to_vec().unwrap();
    assert_eq!(reply(&response), QueryAction::Ignore);
    assert!(matches!(reply(&[1, 2, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0]), QueryAction::Respond(_)));
}
