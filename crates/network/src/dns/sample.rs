//! A small sample directory for tests and fuzz targets.

use std::net::Ipv4Addr;

use super::directory::{DnsAttachment, DnsClient, DnsDirectory, DnsService, DnsTask};
use super::lookup::NameIndex;

pub const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 2);
/// A client that belongs to the application (stack) `shop`.
pub const SHOP_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 3);

fn service(name: &str, created: u64, network: &str, address: Option<[u8; 4]>) -> DnsService {
    let network = DnsAttachment {
        network: network.to_owned(),
        address: address.map(Ipv4Addr::from),
        aliases: Vec::new(),
    };
    DnsService { name: name.to_owned(), created, networks: vec![network], ..DnsService::default() }
}

/// Builds a task. The second octet of `ip` is the id of its network.
fn task(slot: &str, created: u64, is_ready: bool, ip: [u8; 4]) -> DnsTask {
    let addresses = [(ip[1].to_string(), ip.into())].into();
    DnsTask { slot: slot.to_owned(), created, is_ready, is_hidden: false, addresses }
}

pub fn index() -> NameIndex {
    let mut web = service("web", 5, "1", Some([10, 1, 0, 200]));
    web.tasks = vec![
        task("1", 1, true, [10, 1, 0, 11]),
        task("1", 9, false, [10, 1, 0, 14]),
        task("2", 2, true, [10, 1, 0, 12]),
    ];
    web.networks[0].aliases = vec!["Front".to_owned(), "sso.example.com".to_owned()];
    let mut shop_web = service("shop_web", 7, "1", Some([10, 1, 0, 201]));
    shop_web.application = Some("shop".to_owned());
    shop_web.networks[0].aliases = vec!["front".to_owned()];
    let mut db = service("db", 6, "1", None);
    db.tasks = vec![task("1", 3, true, [10, 1, 0, 21]), task("2", 4, false, [10, 1, 0, 22])];
    let other_network = service("far", 1, "2", Some([10, 2, 0, 200]));
    let mut many = service("many", 8, "1", None);
    many.tasks = (0..200u8).map(|n| task(&n.to_string(), 1, true, [10, 1, 1, n])).collect();
    let client = |application: Option<&str>| DnsClient {
        application: application.map(str::to_owned),
        networks: vec!["1".to_owned()],
        ..DnsClient::default()
    };
    NameIndex::new(DnsDirectory {
        services: vec![web, shop_web, db, other_network, many],
        clients: [(CLIENT, client(None)), (SHOP_CLIENT, client(Some("shop")))].into(),
        cluster_subnets: vec!["10.0.0.0/8".parse().expect("the subnet is valid")],
        ..DnsDirectory::default()
    })
}
