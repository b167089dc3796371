use super::*;

const HOST: &str = "shop.example.com";
const OWN: &str = "clusterctl 1";
const ADOPTED: &str = "clusterctl 1 (adopted)";

fn ip(last: u8) -> IpAddr {
    [203, 0, 113, last].into()
}

/// The nodes have the addresses 1 to 3.
fn planner(mode: Option<RouteDns>, public: &[u8]) -> RecordPlanner {
    RecordPlanner {
        comment: OWN.into(),
        hosts: mode
            .map(|mode| (HOST.to_owned(), mode))
            .into_iter()
            .chain([("example.com".into(), RouteDns::Off)])
            .collect(),
        addresses: public.iter().copied().map(ip).collect(),
        own_addresses: (1..=3).map(ip).collect(),
        claimed_host: None,
    }
}

fn record(target: RecordTarget, comment: &str) -> DnsRecord {
    let options = RecordOptions { ttl: RECORD_TTL_S, is_proxied: false, comment: comment.into() };
    DnsRecord { id: String::new(), host: HOST.into(), target, options }
}

fn a_records(addresses: &[u8], comment: &str) -> Vec<DnsRecord> {
    addresses.iter().map(|last| record(RecordTarget::Address(ip(*last)), comment)).collect()
}

/// Applies plans until none is left. The name must have a record after each step, even if all writes come last.
fn settle(planner: &RecordPlanner, mut zone: Vec<DnsRecord>) -> (Vec<DnsRecord>, Vec<String>) {
    for _ in 0..3 {
        let plan = planner.plan(&zone, &mut BTreeMap::new(), 0);
        if plan.changes().next().is_none() {
            zone.sort_by_key(DnsRecord::address);
            return (zone, plan.conflicts.into_values().collect());
        }
        for change in &plan.deletions {
            assert!(planner.is_own(change.record()), "{change:?}");
            zone.retain(|record| record != change.record());
            assert!(!zone.is_empty(), "{change:?} removes the last address");
        }
        for change in plan.writes.values().flatten() {
            zone.retain(|record| {
                (&record.host, &record.target) != (&change.record().host, &change.record().target)
            });
            zone.extend(
                (!matches!(change, RecordChange::Delete(_))).then(|| change.record().clone()),
            );
        }
    }
    panic!("the plans do not end: {zone:?}");
}

#[test]
fn records_follow_the_public_nodes_and_the_last_ones_stay() {
    for (before, public, after) in [
        (&[][..], &[1, 2][..], &[1, 2][..]),
        (&[1, 2], &[2], &[2]),
        (&[1], &[3], &[3]),
        (&[1, 9], &[1], &[1]),
        (&[1, 2], &[], &[1, 2]),
    ] {
        let result = settle(&planner(Some(RouteDns::Auto), public), a_records(before, OWN));
        assert_eq!(result, (a_records(after, OWN), Vec::new()));
    }
}

#[test]
fn foreign_records_are_adopted_only_if_all_lead_to_the_cluster() {
    let auto = planner(Some(RouteDns::Auto), &[1, 2]);
    assert_eq!(settle(&auto, a_records(&[1, 3], "")).0, a_records(&[1, 2], ADOPTED));
    let claim =
        RecordPlanner { claimed_host: Some(HOST.into()), ..planner(Some(RouteDns::Auto), &[1, 2]) };
    for (zone, conflict, is_claimable) in [
        (a_records(&[1, 9], ""), "A 203.0.113.9", true),
        (a_records(&[9], "clusterctl 12"), "A 203.0.113.9", true),
        (vec![record(RecordTarget::Alias("example.com".into()), OWN)], "CNAME example.com", true),
        (
            vec![record(RecordTarget::Delegation("ns.example.net".into()), "")],
            "NS ns.example.net",
            false,
        ),
    ] {
        assert_eq!(settle(&auto, zone.clone()), (zone.clone(), vec![conflict.to_owned()]));
        assert_eq!(
            settle(&claim, zone.clone()).0,
            if is_claimable { a_records(&[1, 2], ADOPTED) } else { zone }
        );
    }
}

#[test]
fn foreign_record_beside_own_ones_does_not_stop_a_failover() {
    let zone = |own: &[u8]| [a_records(own, OWN), a_records(&[9], "")].concat();
    let result = settle(&planner(Some(RouteDns::Auto), &[2]), zone(&[1, 2]));
    assert_eq!(result, (zone(&[2]), vec!["A 203.0.113.9".to_owned()]));
}

#[test]
fn alias_of_a_managed_host_is_left_alone_without_a_conflict() {
    let mut planner = planner(Some(RouteDns::Auto), &[]);
    planner.hosts.insert("example.com".into(), RouteDns::Auto);
    let zone = vec![record(RecordTarget::Alias("example.com".into()), "")];
    assert_eq!(settle(&planner, zone.clone()), (zone, Vec::new()));
}

#[test]
fn proxy_follows_the_route_or_else_the_existing_records() {
    let proxies = |zone: &[DnsRecord]| {
        zone.iter().map(|record| record.options.is_proxied).collect::<Vec<_>>()
    };
    let (auto, proxied) =
        (planner(Some(RouteDns::Auto), &[1, 2]), planner(Some(RouteDns::Proxied), &[1, 2]));
    let (zone, _) = settle(&proxied, Vec::new());
    assert_eq!(proxies(&zone), [true, true]);
    assert_eq!(settle(&auto, zone).0, a_records(&[1, 2], OWN));
    let mut by_user = a_records(&[1], "");
    by_user[0].options.is_proxied = true;
    assert_eq!(proxies(&settle(&auto, by_user).0), [true, true]);
}

#[test]
fn name_with_dns_off_keeps_its_records_for_good() {
    let (zone, _) = settle(&planner(Some(RouteDns::Off), &[3]), a_records(&[1, 2], OWN));
    assert_eq!(zone, a_records(&[1, 2], ""));
    let mut since = [(HOST.to_owned(), 0)].into();
    assert_eq!(planner(None, &[3]).plan(&zone, &mut since, u64::MAX).changes().count(), 0);
}

#[test]
fn records_of_a_removed_route_stay_for_an_hour() {
    let (planner, zone, mut since) = (planner(None, &[1]), a_records(&[1], OWN), BTreeMap::new());
    let deletions = [5, 4 + UNROUTED_RETENTION_MS, 5 + UNROUTED_RETENTION_MS]
        .map(|now_ms| planner.plan(&zone, &mut since, now_ms).deletions.len());
    assert_eq!(deletions, [0, 0, 1]);
}

#[test]
fn removed_route_deletes_no_record_that_somebody_else_may_need() {
    let alias = DnsRecord {
        host: "www.example.com".into(),
        ..record(RecordTarget::Alias(HOST.into()), "")
    };
    for zone in [
        a_records(&[1], ADOPTED),
        a_records(&[9], OWN),
        [a_records(&[1], OWN), vec![alias]].concat(),
    ] {
        let plan = planner(None, &[1]).plan(&zone, &mut [(HOST.to_owned(), 0)].into(), u64::MAX);
        assert!(plan.changes().all(|change| matches!(change, RecordChange::Update(record) if record.options.comment.is_empty())), "{plan:?}");
    }
}

#[test]
fn foreign_wildcard_or_delegation_above_a_host_is_a_conflict() {
    for (host, target) in [
        ("*.example.com", RecordTarget::Address(ip(9))),
        ("example.com", RecordTarget::Delegation("ns.example.net".into())),
    ] {
        let conflict = format!("{host} {target}");
        let zone = vec![DnsRecord { host: host.into(), ..record(target, "") }];
        assert_eq!(
            settle(&planner(Some(RouteDns::Auto), &[1]), zone.clone()),
            (zone, vec![conflict])
        );
    }
}

#[test]
fn last_ipv4_address_stays_beside_an_ipv6_one() {
    let mut planner = planner(Some(RouteDns::Auto), &[]);
    planner.addresses.insert("2001:db8::1".parse().unwrap());
    assert_eq!(settle(&planner, a_records(&[1], OWN)).0.len(), 2);
}
