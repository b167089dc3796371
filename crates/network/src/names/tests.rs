//! Questions and answers over a small directory.

use std::net::Ipv4Addr;

use hickory_proto::op::{Edns, Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};

use super::answer::{Reply, Transport};
use super::directory::{Asker, Directory, Itself, RemovedNames, hostname};
use super::lookup::Index;
use super::sample::{CLIENT, SHOPPER, index};

fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn reply(from: Ipv4Addr, question: &Message, by: Transport) -> Option<Message> {
    reply_of(&index(), from, question, by)
}

fn reply_of(index: &Index, from: Ipv4Addr, question: &Message, by: Transport) -> Option<Message> {
    match index.reply(from, &question.to_vec().unwrap(), by, 7) {
        Reply::Answer(bytes) => {
            let answer = Message::from_vec(&bytes).unwrap();
            assert_eq!(answer.metadata.id, question.metadata.id);
            assert!(answer.answers.iter().all(|record| record.ttl == 0));
            Some(answer)
        }
        Reply::Forward => None,
        Reply::Silence => panic!("no answer"),
    }
}

/// Addresses in order; `None` for a name that nobody has.
fn addresses(from: Ipv4Addr, name: &str) -> Option<Vec<u8>> {
    addresses_in(&index(), from, name)
}

fn addresses_in(index: &Index, from: Ipv4Addr, name: &str) -> Option<Vec<u8>> {
    let question = question(name, RecordType::A);
    let answer = reply_of(index, from, &question, Transport::Tcp).expect("ours");
    if answer.metadata.response_code == ResponseCode::NXDomain {
        return None;
    }
    let last = |data: &RData| match data {
        RData::A(ip) => ip.0.octets()[3],
        other => panic!("{other:?}"),
    };
    let mut found: Vec<u8> = answer.answers.iter().map(|record| last(&record.data)).collect();
    found.sort_unstable();
    Some(found)
}

#[test]
fn a_service_is_found_by_its_address_or_its_ready_tasks() {
    assert_eq!(addresses(CLIENT, "web."), Some(vec![200]));
    assert_eq!(addresses(CLIENT, "WEB.cluster.internal."), Some(vec![200]));
    assert_eq!(addresses(CLIENT, "db."), Some(vec![21]));
    assert_eq!(addresses(CLIENT, "tasks.db."), Some(vec![21, 22]));
    assert_eq!(addresses(CLIENT, "tasks.web."), Some(vec![11, 12, 14]));
    assert_eq!(addresses(CLIENT, "nobody."), None);
    assert_eq!(addresses(CLIENT, "nobody.cluster.internal."), None);
}

/// What a task of `web`, or of another service, finds from 10.1.0.14.
fn found_by_itself(service: &str, slot: &str, name: &str, others: &[&str]) -> Vec<u8> {
    let mut directory = index().directory;
    let known = directory.services.iter_mut().find(|known| known.name == service).unwrap();
    known.tasks.retain(|task| others.contains(&task.slot.as_str()));
    let address = Ipv4Addr::new(10, 1, 0, 14);
    let itself = Some(Itself {
        service: service.to_owned(),
        slot: slot.to_owned(),
        addresses: [("1".to_owned(), address)].into(),
    });
    let asker = Asker { itself, ..directory.askers[&CLIENT].clone() };
    directory.askers.insert(address, asker);
    addresses_in(&Index::new(directory), address, name).unwrap()
}

#[test]
fn hidden_task_is_found_only_by_its_own_service() {
    let mut directory = index().directory;
    let db = directory.services.iter_mut().find(|known| known.name == "db").unwrap();
    db.tasks[1].is_hidden = true;
    let sibling = Ipv4Addr::new(10, 1, 0, 21);
    let itself = Some(Itself { service: "db".into(), slot: "1".into(), ..Itself::default() });
    let asker = Asker { itself, ..directory.askers[&CLIENT].clone() };
    directory.askers.insert(sibling, asker);
    let index = Index::new(directory);
    assert_eq!(addresses_in(&index, CLIENT, "tasks.db."), Some(vec![21]));
    assert_eq!(addresses_in(&index, CLIENT, "db-2."), Some(Vec::new()));
    assert_eq!(addresses_in(&index, sibling, "db-2."), Some(vec![22]));
}

#[test]
fn a_task_without_siblings_finds_itself_by_its_service_s_names() {
    for name in ["web.", "front.", "web-1.", "web.cluster.internal."] {
        // Nobody has told yet that it runs; another task of its slot still does.
        assert_eq!(found_by_itself("web", "1", name, &[]), [14], "{name}");
        assert_eq!(found_by_itself("web", "1", name, &["1"]), [14], "{name}");
    }
    assert_eq!(found_by_itself("db", "1", "db.", &["1"]), [14], "without an address");
    assert_eq!(found_by_itself("shop_web", "1", "web.shop.", &[]), [14]);
    assert_eq!(found_by_itself("db", "1", "web.", &[]), [200], "another service");
}

#[test]
fn a_task_with_siblings_finds_its_service() {
    assert_eq!(found_by_itself("web", "1", "web.", &["1", "2"]), [200]);
    assert_eq!(found_by_itself("web", "3", "web.", &["1"]), [200]);
    assert_eq!(found_by_itself("web", "1", "web-1.", &["1", "2"]), [14]);
    assert_eq!(found_by_itself("web", "1", "web-2.", &["1", "2"]), [12]);
}

#[test]
fn a_name_may_be_that_of_a_site() {
    assert_eq!(addresses(CLIENT, "sso.example.com."), Some(vec![200]));
    let other = question("www.example.com.", RecordType::A);
    assert!(reply(CLIENT, &other, Transport::Tcp).is_none(), "others are asked");
}

#[test]
fn what_shares_no_network_has_no_name() {
    assert_eq!(addresses(CLIENT, "far."), None);
    assert_eq!(addresses(CLIENT, "tasks.far.cluster.internal."), None);
}

#[test]
fn the_own_application_comes_first_and_then_the_oldest() {
    assert_eq!(addresses(SHOPPER, "web."), Some(vec![201]));
    assert_eq!(addresses(SHOPPER, "front."), Some(vec![201]));
    assert_eq!(addresses(CLIENT, "front."), Some(vec![200]));
    assert_eq!(addresses(CLIENT, "web.shop."), Some(vec![201]));
    assert_eq!(addresses(CLIENT, "shop_web."), Some(vec![201]));
    assert_eq!(addresses(CLIENT, "web.shop.cluster.internal."), Some(vec![201]));
}

#[test]
fn services_of_one_application_share_an_alias() {
    let mut directory = index().directory;
    let application = |name: &str| Some(name.to_owned());
    let mut call = |at: usize, application, alias: &str| {
        let service = &mut directory.services[at];
        service.application = application;
        service.networks[0].aliases = vec![alias.to_owned()];
    };
    // `db` has no address: it is found by its ready task.
    call(0, application("logs"), "loki");
    call(2, application("logs"), "Loki");
    call(1, application("shop"), "loki");
    call(3, application("logs"), "loki");
    let found = |directory: &Directory, from, name: &str| {
        addresses_in(&Index::new(directory.clone()), from, name)
    };
    // The one in a network apart has no part in it.
    assert_eq!(found(&directory, CLIENT, "loki."), Some(vec![21, 200]));
    assert_eq!(found(&directory, CLIENT, "tasks.loki."), Some(vec![11, 12, 14, 21, 22]));
    assert_eq!(found(&directory, CLIENT, "loki.logs."), Some(vec![21, 200]));
    assert_eq!(found(&directory, CLIENT, "loki-2."), Some(vec![12]), "the oldest one's");
    assert_eq!(found(&directory, SHOPPER, "loki."), Some(vec![201]), "its own application's");

    directory.services[0].application = None;
    assert_eq!(found(&directory, CLIENT, "loki."), Some(vec![200]), "an older stranger's");
    directory.services[4].name = "loki".to_owned();
    assert_eq!(found(&directory, CLIENT, "loki.").map(|all| all.len()), Some(200), "a name");
}

#[test]
fn a_slot_is_its_newest_ready_task() {
    assert_eq!(addresses(CLIENT, "web-1."), Some(vec![11]));
    assert_eq!(addresses(CLIENT, "web-2.web.cluster.internal."), Some(vec![12]));
    assert_eq!(addresses(CLIENT, "db-2."), Some(vec![22]));
    assert_eq!(addresses(CLIENT, "web-3."), None);
}

#[test]
fn a_task_is_found_by_its_host_name() {
    assert_eq!(hostname("shop_web", "1"), "shop-web-1");
    let mut directory = index().directory;
    let mut call = |at: usize, name: &str| directory.services[at].name = name.to_owned();
    let long = "Long_".repeat(20);
    call(0, "my_web");
    call(2, &long);
    let own = hostname(&long, "2");
    assert_eq!(own.len(), 63);
    let found = |directory: &Directory, name: &str| {
        addresses_in(&Index::new(directory.clone()), CLIENT, name)
    };
    assert_eq!(found(&directory, "my-web-1."), Some(vec![11]));
    assert_eq!(found(&directory, "MY-web-2.cluster.internal."), Some(vec![12]));
    assert_eq!(found(&directory, &own), Some(vec![22]));
    assert_eq!(found(&directory, "my-web-3."), None);

    // Names that services have are theirs, also while they have no such task.
    directory.services[4].name = "my-web".to_owned();
    directory.services[4].tasks.retain(|task| task.slot == "2");
    assert_eq!(found(&directory, "my-web-1."), None);
    assert_eq!(found(&directory, "my-web-2."), Some(vec![2]));
    directory.services[1].networks[0].aliases = vec!["my-web-1".to_owned()];
    assert_eq!(found(&directory, "my-web-1."), Some(vec![201]));
}

#[test]
fn ports_come_with_names_that_have_addresses() {
    let ask = question("_6379._tcp.web.", RecordType::SRV);
    let answer = reply(CLIENT, &ask, Transport::Udp).unwrap();
    assert_eq!((answer.answers.len(), answer.additionals.len()), (2, 2));
    for record in &answer.answers {
        let RData::SRV(found) = &record.data else { panic!("{record:?}") };
        assert_eq!(found.port, 6379);
        assert_eq!(addresses(CLIENT, &found.target.to_ascii()).unwrap().len(), 1);
    }
}

#[test]
fn addresses_have_names() {
    let name = |text: &str| {
        let answer = reply(CLIENT, &question(text, RecordType::PTR), Transport::Udp)?;
        let found = answer.answers.first().map(|record| record.data.to_string());
        Some(found.unwrap_or_else(|| answer.metadata.response_code.to_string()))
    };
    let known = name("11.0.1.10.in-addr.arpa.").unwrap();
    assert_eq!(known, "web-1.web.cluster.internal.");
    assert_eq!(name("200.0.1.10.in-addr.arpa.").unwrap(), "web.cluster.internal.");
    // In another network; inside, and nobody's; outside.
    assert!(name("200.0.2.10.in-addr.arpa.").unwrap().contains("Non-Existent"));
    assert!(name("99.0.1.10.in-addr.arpa.").unwrap().contains("Non-Existent"));
    assert_eq!(name("1.2.0.192.in-addr.arpa."), None);
}

#[test]
fn names_in_networks_with_ipv6_have_such_addresses_too() {
    let mut directory = index().directory;
    directory.ipv6 = vec![("10.1.0.0/24".parse().unwrap(), "fd01::/96".parse().unwrap())];
    let index = Index::new(directory);
    let ask = |name, kind| {
        let question = question(name, kind).to_vec().unwrap();
        let Reply::Answer(bytes) = index.reply(CLIENT, &question, Transport::Udp, 7) else {
            panic!("no answer")
        };
        let answers = Message::from_vec(&bytes).unwrap().answers;
        answers.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(ask("web.", RecordType::AAAA), ["fd01::a01:c8"]);
    assert_eq!(ask("tasks.db.", RecordType::AAAA).len(), 2);
    assert!(ask("tasks.many.", RecordType::AAAA).is_empty(), "a subnet without");
    let digits = "fd01000000000000000000000a01000b".chars().rev().map(String::from);
    let arpa = digits.collect::<Vec<_>>().join(".") + ".ip6.arpa.";
    assert_eq!(ask(&arpa, RecordType::PTR), ["web-1.web.cluster.internal."]);
}

#[test]
fn a_known_name_without_such_records_is_no_error() {
    for kind in [RecordType::AAAA, RecordType::MX, RecordType::TXT] {
        let answer = reply(CLIENT, &question("web.", kind), Transport::Udp).unwrap();
        assert_eq!(answer.metadata.response_code, ResponseCode::NoError);
        assert!(answer.answers.is_empty() && answer.metadata.authoritative);
    }
}

#[test]
fn the_rest_is_for_others() {
    for name in ["example.com.", "tasks.example.com.", "_http._tcp.example.com."] {
        assert_eq!(reply(CLIENT, &question(name, RecordType::A), Transport::Udp), None, "{name}");
    }
}

#[test]
fn what_an_application_does_not_have_is_not_asked_of_the_outside() {
    let index = index();
    for name in ["db.shop.", "DB.Shop.", "tasks.db.shop.", "db-1.db.shop."] {
        assert_eq!(addresses_in(&index, CLIENT, name), None, "{name}");
    }
    let ask = |name, kind| reply_of(&index, CLIENT, &question(name, kind), Transport::Udp);
    let port = ask("_5432._tcp.db.shop.", RecordType::SRV).expect("ours");
    assert_eq!(port.metadata.response_code, ResponseCode::NXDomain);
    // No service could be called so.
    for name in ["www.example.shop.", "db.market.", "shop.example."] {
        assert_eq!(ask(name, RecordType::A), None, "{name}");
    }
}

#[test]
fn an_application_hides_no_site_from_strangers() {
    let mut directory = index().directory;
    // In a network that no asker is in.
    directory.services[3].application = Some("AI".to_owned());
    directory.askers.get_mut(&SHOPPER).unwrap().application = Some("ai".to_owned());
    let site = question("x.ai.", RecordType::A);
    let mut index = Index::new(directory.clone());
    assert_eq!(reply_of(&index, CLIENT, &site, Transport::Udp), None);
    assert_eq!(addresses_in(&index, SHOPPER, "x.ai."), None, "its own application");
    directory.services[3].networks[0].network = "1".to_owned();
    index = Index::new(directory);
    assert_eq!(addresses_in(&index, CLIENT, "x.ai."), None, "in one network with it");
}

#[test]
fn names_of_a_removed_application_are_not_forwarded() {
    let removed = |application: &str, network: &str| RemovedNames {
        application: application.to_owned(),
        network: network.to_owned(),
        names: vec!["DB".to_owned(), "web".to_owned()],
    };
    let removed = vec![removed("Market", "1"), removed("ai", "2"), removed("shop", "1")];
    let index = Index::new(Directory { removed, ..index().directory });
    for name in ["db.market.", "tasks.db.market.", "db-1.market.", "db-1.db.market."] {
        assert_eq!(addresses_in(&index, CLIENT, name), None, "{name}");
    }
    // The first never was a service, and the second was in a network of others.
    for name in ["news.market.", "db.ai."] {
        let question = question(name, RecordType::A);
        assert_eq!(reply_of(&index, CLIENT, &question, Transport::Udp), None, "{name}");
    }
    assert_eq!(addresses_in(&index, CLIENT, "web.shop."), Some(vec![201]), "it is deployed again");
}

#[test]
fn services_are_found_where_the_asker_searches() {
    let mut directory = index().directory;
    let asker = directory.askers.get_mut(&CLIENT).unwrap();
    asker.search = [".", "Lan", "corp.example.", "shop"].map(str::to_owned).to_vec();
    let index = Index::new(directory);
    for (name, found) in [
        ("web.lan.", 200),
        ("WEB.Corp.Example.", 200),
        ("web-2.lan.", 12),
        ("web.shop.lan.", 201),
        ("web.cluster.internal.lan.", 200),
        ("sso.example.com.", 200),
    ] {
        assert_eq!(addresses_in(&index, CLIENT, name), Some(vec![found]), "{name}");
    }
    // These names never leave the cluster.
    for name in ["nobody.", "nobody.cluster.internal.lan.", "lan."] {
        assert_eq!(addresses_in(&index, CLIENT, name), None, "{name}");
    }
    // These may be machines of the user; another asker does not search there.
    for (from, name) in [
        (CLIENT, "printer.lan."),
        (CLIENT, "www.shop.lan."),
        (CLIENT, "printer.shop."),
        (SHOPPER, "web.lan."),
    ] {
        let question = question(name, RecordType::A);
        assert_eq!(reply_of(&index, from, &question, Transport::Udp), None, "{name}");
    }
}

#[test]
fn queries_of_an_isolated_task_are_refused_instead_of_forwarded() {
    let mut directory = index().directory;
    let asker = directory.askers.get_mut(&CLIENT).unwrap();
    asker.is_isolated = true;
    asker.resolvers = vec![Ipv4Addr::new(192, 0, 2, 53).into()];
    let index = Index::new(directory);
    assert_eq!(addresses_in(&index, CLIENT, "web."), Some(vec![200]));
    for (name, kind) in [
        ("data.example.com.", RecordType::A),
        ("data.example.com.", RecordType::TXT),
        ("1.2.0.192.in-addr.arpa.", RecordType::PTR),
    ] {
        let question = question(name, kind);
        for by in [Transport::Udp, Transport::Tcp] {
            let answer = reply_of(&index, CLIENT, &question, by).expect("it is not forwarded");
            assert_eq!(answer.metadata.response_code, ResponseCode::Refused, "{name}");
            assert_eq!(reply_of(&index, SHOPPER, &question, by), None, "{name}");
        }
    }
}

#[test]
fn a_stranger_is_told_to_ask_again() {
    let stranger = Ipv4Addr::new(10, 9, 9, 9);
    let answer = reply(stranger, &question("web.", RecordType::A), Transport::Udp).unwrap();
    assert_eq!(answer.metadata.response_code, ResponseCode::ServFail);
}

#[test]
fn a_long_list_is_cut_to_what_fits() {
    let mut ask = question("tasks.many.", RecordType::A);
    let whole = reply(CLIENT, &ask, Transport::Tcp).unwrap();
    assert_eq!((whole.answers.len(), whole.metadata.truncation), (200, false));
    let plain = reply(CLIENT, &ask, Transport::Udp).unwrap();
    assert!(plain.metadata.truncation && plain.to_vec().unwrap().len() <= 512);
    assert_eq!(plain.answers.len(), 30);
    ask.set_edns(Edns::new());
    ask.edns.as_mut().unwrap().set_max_payload(4096);
    let larger = reply(CLIENT, &ask, Transport::Udp).unwrap();
    assert!(larger.answers.len() > 70 && larger.to_vec().unwrap().len() <= 1232);
}

#[test]
fn what_is_no_question_gets_no_answer_or_a_refusal() {
    let index = index();
    let reply = |bytes: &[u8]| index.reply(CLIENT, bytes, Transport::Udp, 0);
    assert_eq!(reply(b""), Reply::Silence);
    assert_eq!(reply(&[0; 11]), Reply::Silence);
    let answer = question("web.", RecordType::A).into_response().to_vec().unwrap();
    assert_eq!(reply(&answer), Reply::Silence);
    assert!(matches!(reply(&[1, 2, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0]), Reply::Answer(_)));
}
