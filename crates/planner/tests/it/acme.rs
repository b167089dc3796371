//! When certificates of routes are looked up, ordered, renewed and dropped.

mod leader;

use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    CertificateChange, DnsProblem, InternalCa, IssuanceStep, Source,
};
use cluster_planner::acme::{self, Job, LOOK_UPS_MAX, Memory, ORDERS_MAX, Outcome, QUESTIONS_MAX};
use proptest::prelude::*;

use self::leader::{DAY, HOUR, Leader, MINUTE, START};

const APP: &str = "app.example.com";

fn with_app() -> Leader {
    let mut leader = Leader::new();
    leader.route(1, &[APP]);
    leader
}

#[test]
fn a_name_without_an_address_is_only_looked_up_and_written_once() {
    let mut leader = with_app();
    leader.without_address.insert(APP.into());
    let index = leader.index;
    leader.live(10_000);
    assert_eq!(leader.problem(APP), "no name; next look-up in 20 seconds");
    leader.live(2 * HOUR - 10_000);
    assert_eq!((leader.times(Job::LookUp).len(), leader.index), (240, index + 1));
    leader.without_address.clear();
    leader.live(1);
    assert_eq!(leader.times(Job::Order), [2 * HOUR]);
}

#[test]
fn failures_wait_longer_each_time_or_as_the_ca_says() {
    let mut leader = with_app();
    leader.refusal = Some(None);
    leader.live(3 * DAY);
    let times = leader.times(Job::Order);
    assert_eq!(times.len(), 6);
    for (pair, wait) in times.windows(2).zip([MINUTE, 10 * MINUTE, 100 * MINUTE, DAY, DAY]) {
        assert!((wait..wait + wait / 10).contains(&(pair[1] - pair[0])), "{times:?}");
    }
    leader.refusal = Some(Some(4 * DAY + HOUR));
    leader.change(CertificateChange::Retry { host: APP.into(), new_key: false });
    leader.live(1);
    assert_eq!(leader.problem(APP), "no way; next try in 4 days");
    leader.now_ms -= 365 * DAY;
    leader.memory.forget_moments();
    assert_eq!(leader.plan().jobs.len(), 1, "a wait of a wrong clock does not hold");
}

#[test]
fn renewal_comes_after_two_thirds_of_any_life_whatever_dns_says() {
    for life_ms in [160 * HOUR, 45 * DAY, 90 * DAY] {
        let mut leader = with_app();
        leader.life_ms = life_ms;
        leader.live(1);
        leader.without_address.insert(APP.into());
        leader.live(life_ms);
        assert_eq!(leader.times(Job::Order), [0, life_ms - life_ms / 3]);
        assert_eq!(leader.times(Job::AskRenewal)[..3], [0, 12 * HOUR, 24 * HOUR]);
    }
}

#[test]
fn the_window_of_the_ca_decides_within_reason() {
    for (from, to, expected) in [
        (START + 70 * DAY, START + 72 * DAY, 70 * DAY..72 * DAY),
        (0, 1, 10 * HOUR..11 * HOUR),
        (START + 100 * DAY, START + 101 * DAY, 81 * DAY..81 * DAY + 1),
    ] {
        let mut leader = with_app();
        leader.live(1);
        leader.step(APP, IssuanceStep::Window { start_ms: from, end_ms: to });
        leader.live(90 * DAY);
        assert!(expected.contains(&leader.times(Job::Order)[1]), "{expected:?}");
    }
}

#[test]
fn certificates_of_a_rotated_ca_are_replaced_even_if_they_are_stored_late() {
    let ca = |root: &str| InternalCa {
        certificate_pem: root.into(),
        key_pem: Secret::new(String::new()),
    };
    let mut leader = with_app();
    leader.change(CertificateChange::CreateCa(ca("old")));
    leader.route(2, &["early.internal"]);
    leader.live(1);
    leader.change(CertificateChange::BeginCaRotation(ca("new")));
    assert!(leader.plan().internal.is_empty(), "clients do not trust the new CA yet");
    assert!(acme::warnings(&leader.state, leader.now_ms)[0].contains("rotate-ca --finish"));

    leader.route(3, &["late.internal"]);
    let certificate = leader.certificate(Source::Internal).into();
    leader.change(CertificateChange::FinishCaRotation { certificate_pem: "new".into() });
    leader.step("late.internal", IssuanceStep::Issued { certificate, at_ms: leader.now_ms });
    assert_eq!(leader.plan().internal, ["early.internal", "late.internal"]);
    leader.live(1);
    assert_eq!(leader.times(Job::Order).len(), 1, "the public certificate is not replaced");
    assert!(acme::warnings(&leader.state, leader.now_ms).is_empty());
}

#[test]
fn a_renewal_that_fails_is_a_warning() {
    let mut leader = with_app();
    leader.live(59 * DAY);
    leader.refusal = Some(None);
    assert!(acme::warnings(&leader.state, leader.now_ms).is_empty());
    leader.live(DAY + HOUR);
    let warning = acme::warnings(&leader.state, leader.now_ms).remove(0);
    let expected = "the certificate of app.example.com expires in 29 days: no way; next try in ";
    assert!(warning.starts_with(expected), "{warning}");
}

#[test]
fn staging_replaces_no_certificate_but_its_own_are_replaced() {
    let mut leader = Leader::new();
    let orders_after = |leader: &mut Leader, directory| {
        leader.order_from(directory);
        leader.live(HOUR);
        leader.times(Job::Order).len()
    };
    leader.route(1, &["shop.notexample.com", APP, "*.notexample.com"]);
    assert_eq!(orders_after(&mut leader, "staging"), 1);
    assert_eq!(orders_after(&mut leader, ""), 2);
    assert_eq!(orders_after(&mut leader, "staging"), 2);
    assert!(leader.jobs.iter().all(|job| job.2 == "shop.notexample.com"));
    assert!(acme::warnings(&leader.state, leader.now_ms)[0].contains("staging"));
}

#[test]
fn a_certificate_without_a_route_is_kept_until_it_expires() {
    let mut leader = with_app();
    leader.live(DAY);
    leader.remove(1);
    leader.live(88 * DAY);
    assert!(leader.state.certificates().serving(APP).is_some());
    leader.live(2 * DAY);
    assert_eq!(
        (leader.state.certificates().issuances().count(), leader.times(Job::Order).len()),
        (0, 1)
    );
}

#[test]
fn many_names_flood_nobody_and_hold_up_no_new_one() {
    let mut leader = Leader::new();
    let hosts: Vec<_> = (0..10_000).map(|number| format!("{number}.example.com")).collect();
    for (id, hosts) in (1..).zip(hosts.chunks(50)) {
        leader.route(id, hosts);
    }
    let dns = DnsProblem { problem: "no".into(), since_ms: START };
    hosts.iter().for_each(|host| leader.step(host, IssuanceStep::LookedUp(Some(dns.clone()))));
    leader.without_address = hosts.into_iter().collect();
    leader.live(3000);
    assert_eq!(leader.jobs.len(), 3 * LOOK_UPS_MAX);
    leader.route(1000, &[APP]);
    leader.live(1);
    assert!(leader.state.certificates().serving(APP).is_some());
}

#[test]
fn a_ca_that_is_away_is_not_tried_with_every_name() {
    let mut leader = Leader::new();
    leader.route(1, &[APP, "b.example.com"]);
    leader.memory.begin(APP, Job::Order, START);
    leader.memory.end(&leader.state, APP, Outcome::CaRefuses, START);
    leader.live(MINUTE);
    assert_eq!(leader.times(Job::Order), [10_000, 10_000]);
}

#[test]
fn orders_that_cannot_be_stored_are_begun_ever_more_rarely() {
    let mut leader = with_app();
    let mut rests = Vec::new();
    for _ in 0..11 {
        leader.memory.begin(APP, Job::Order, leader.now_ms);
        leader.memory.end(&leader.state, APP, Outcome::Interrupted, leader.now_ms);
        let wake_at_ms = leader.plan().wake_at_ms.expect("it goes on");
        rests.push((wake_at_ms - std::mem::replace(&mut leader.now_ms, wake_at_ms)) / 1000);
        leader.memory.begin(APP, Job::LookUp, leader.now_ms);
        leader.memory.end(
            &leader.state,
            APP,
            Outcome::LookedUp { leads_here: true },
            leader.now_ms,
        );
    }
    assert_eq!(rests, [1, 2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
}

#[test]
fn look_ups_stay_frequent_among_many_routes() {
    let mut leader = with_app();
    (2..102).for_each(|id| leader.route(id, &[format!("app-{id}.internal")]));
    leader.without_address.insert(APP.into());
    leader.live(2 * HOUR);
    assert_eq!(leader.times(Job::LookUp).len(), 240);
}

fn upload_and_retire(leader: &mut Leader, host: &str, after_ms: u64) {
    let certificate = Some(leader.certificate(Source::Uploaded));
    leader.change(CertificateChange::Upload { host: host.into(), certificate });
    leader.live(after_ms);
    leader.change(CertificateChange::RetireUpload { host: host.into(), date_ms: leader.now_ms });
}

fn source(leader: &Leader, host: &str) -> Option<Source> {
    leader.state.certificates().serving(host).map(|(_, it)| it.source.clone())
}

#[test]
fn removed_upload_serves_only_hosts_that_wait_for_a_successor() {
    const WILDCARD: &str = "*.example.com";
    const NEW: &str = "new.example.com";
    let mut leader = with_app();
    leader.live(MINUTE);
    let ordered = source(&leader, APP);
    leader.refusal = Some(None);
    leader.route(2, &[NEW, WILDCARD]);
    upload_and_retire(&mut leader, WILDCARD, MINUTE);
    leader.live(DAY);
    let sources = [APP, NEW, WILDCARD].map(|host| source(&leader, host));
    assert_eq!(sources, [ordered, Some(Source::Uploaded), None]);

    leader.remove(2);
    leader.live(2 * DAY);
    assert_eq!(source(&leader, NEW), None);
}

#[test]
fn warning_about_a_removed_upload_names_the_failure_of_its_order() {
    let mut leader = with_app();
    leader.refusal = Some(None);
    upload_and_retire(&mut leader, APP, 80 * DAY);
    leader.live(HOUR);
    let warning = acme::warnings(&leader.state, leader.now_ms).remove(0);
    assert!(warning.contains("expires in 9 days: no way"), "{warning}");
}

#[test]
fn withdrawing_a_removed_wildcard_affects_only_the_hosts_that_serve_it() {
    let mut leader = with_app();
    leader.live(MINUTE);
    leader.refusal = Some(None);
    let hosts = [APP, "new.example.com", "a.new.example.com"];
    leader.route(2, &hosts[1..]);
    upload_and_retire(&mut leader, "*.example.com", MINUTE);
    upload_and_retire(&mut leader, hosts[2], MINUTE);
    leader.change(CertificateChange::WithdrawUpload { host: "*.example.com".into() });
    assert_eq!(hosts.map(|host| source(&leader, host).is_some()), [true, false, true]);
}

#[test]
fn expired_upload_is_removed_at_once() {
    let mut leader = with_app();
    upload_and_retire(&mut leader, APP, 91 * DAY);
    assert_eq!(source(&leader, APP), None);
}

#[test]
fn compromised_certificate_is_revoked_once_and_not_while_it_serves() {
    let mut leader = with_app();
    leader.live(MINUTE);
    leader.refusal = Some(None);
    for _ in 0..2 {
        leader.change(CertificateChange::ReplaceKey { host: APP.into() });
        leader.live(HOUR);
        assert_eq!(acme::due_revocations(&leader.state).count(), 0);
    }
    leader.refusal = None;
    leader.live(DAY);
    assert_eq!(acme::due_revocations(&leader.state).count(), 1);
}

fn happen(leader: &mut Leader, event: u8, id: u64) {
    let zone = if id == 0 { "lab.internal".to_owned() } else { format!("{id}.example.com") };
    let hosts: Vec<_> = (0..8).map(|number| format!("{number}.{zone}")).collect();
    let owner = leader.state.routes_of_host(&hosts[0]).next().map(|(_, service)| service.id.0);
    let is_routed = owner.is_some();
    let is_uploaded = leader.state.certificates().uploaded_for(&hosts[0]).is_some();
    match event {
        0..3 if !is_routed => leader.route(leader.index, &hosts),
        0 => owner.into_iter().for_each(|id| leader.remove(id)),
        3 => leader.without_address.extend(hosts),
        4 => leader.refusal = leader.refusal.xor(Some((id == 0).then_some(0))),
        5 => leader.order_from(&format!("https://{id}.example.com/directory")),
        6 if is_routed && !is_uploaded => {
            leader.change(CertificateChange::Retry { host: hosts[0].clone(), new_key: id < 2 });
        }
        7 => {
            let certificate = (!is_uploaded).then(|| leader.certificate(Source::Uploaded));
            leader.change(CertificateChange::Upload { host: format!("*.{zone}"), certificate });
        }
        8 => {
            leader.now_ms += 1000;
            leader.memory = Memory::default();
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// `live` also checks that `apply` takes every step, and that plans come to rest.
    #[test]
    fn whatever_happens_bounds_hold_and_every_host_is_served_in_the_end(
        events in prop::collection::vec((0u8..9, 0u64..4, 1..3 * MINUTE), 1..25),
    ) {
        let mut leader = Leader::new();
        leader.life_ms = 6 * DAY;
        for (event, id, span_ms) in events {
            happen(&mut leader, event, id);
            leader.live(span_ms);
        }
        (leader.refusal, leader.without_address) = Default::default();
        leader.live(7 * DAY);
        for (job, most) in [(Job::Order, ORDERS_MAX), (Job::LookUp, LOOK_UPS_MAX), (Job::AskRenewal, QUESTIONS_MAX)] {
            prop_assert!(leader.times(job).windows(most + 1).all(|it| it[most] - it[0] >= 1000));
        }
        let all = leader.state.certificates();
        let mut issued = 0;
        for (route, _) in leader.state.routes().filter(|it| all.uploaded_for(&it.0.host).is_none()) {
            prop_assert!(all.serving(&route.host).is_some_and(|it| it.1.not_after_ms > leader.now_ms));
            prop_assert_eq!(leader.problem(&route.host), "");
            issued += 1;
        }
        prop_assert_eq!(all.issuances().count(), issued);
    }
}
