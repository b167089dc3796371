//! Tests of the ACME planner: DNS look-ups, orders, renewal and removal of route certificates.

mod leader;

use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    CertificateChange, CertificateSource, DnsProblem, InternalCa, IssuanceStep,
};
use cluster_planner::acme::{
    self, AcmeJob, AcmeJobOutcome, AcmeJobTracker, MAX_CONCURRENT_ORDERS, MAX_DNS_CHECKS,
    MAX_RENEWAL_QUERIES,
};
use proptest::prelude::*;

use self::leader::{AcmeLeader, DAY, HOUR, MINUTE, START_MS};

const APP: &str = "app.example.com";

fn leader_with_app_route() -> AcmeLeader {
    let mut leader = AcmeLeader::new();
    leader.create_routed_service(1, &[APP]);
    leader
}

#[test]
fn unresolvable_host_is_polled_and_recorded_once() {
    let mut leader = leader_with_app_route();
    leader.unresolvable_hosts.insert(APP.into());
    let initial_log_index = leader.log_index;
    leader.run_for(10_000);
    assert_eq!(leader.certificate_problem(APP), "no name; next look-up in 20 seconds");
    leader.run_for(2 * HOUR - 10_000);
    assert_eq!(
        (leader.job_times(AcmeJob::CheckDns).len(), leader.log_index),
        (240, initial_log_index + 1)
    );
    leader.unresolvable_hosts.clear();
    leader.run_for(1);
    assert_eq!(leader.job_times(AcmeJob::Order), [2 * HOUR]);
}

#[test]
fn failed_orders_back_off_or_follow_retry_after() {
    let mut leader = leader_with_app_route();
    leader.order_failure = Some(None);
    leader.run_for(3 * DAY);
    let times = leader.job_times(AcmeJob::Order);
    assert_eq!(times.len(), 6);
    for (pair, wait) in times.windows(2).zip([MINUTE, 10 * MINUTE, 100 * MINUTE, DAY, DAY]) {
        assert!((wait..wait + wait / 10).contains(&(pair[1] - pair[0])), "{times:?}");
    }
    leader.order_failure = Some(Some(4 * DAY + HOUR));
    leader.change_certificates(CertificateChange::Retry { host: APP.into(), new_key: false });
    leader.run_for(1);
    assert_eq!(leader.certificate_problem(APP), "no way; next try in 4 days");
    leader.now_ms -= 365 * DAY;
    leader.job_tracker.reset_timers();
    assert_eq!(leader.plan().jobs.len(), 1, "a back-off computed with a wrong clock is ignored");
}

#[test]
fn renewal_at_two_thirds_of_lifetime_ignores_dns() {
    for lifetime_ms in [160 * HOUR, 45 * DAY, 90 * DAY] {
        let mut leader = leader_with_app_route();
        leader.cert_lifetime_ms = lifetime_ms;
        leader.run_for(1);
        leader.unresolvable_hosts.insert(APP.into());
        leader.run_for(lifetime_ms);
        assert_eq!(leader.job_times(AcmeJob::Order), [0, lifetime_ms - lifetime_ms / 3]);
        assert_eq!(leader.job_times(AcmeJob::QueryRenewal)[..3], [0, 12 * HOUR, 24 * HOUR]);
    }
}

#[test]
fn ca_renewal_window_is_followed_within_limits() {
    for (from, to, expected) in [
        (START_MS + 70 * DAY, START_MS + 72 * DAY, 70 * DAY..72 * DAY),
        (0, 1, 10 * HOUR..11 * HOUR),
        (START_MS + 100 * DAY, START_MS + 101 * DAY, 81 * DAY..81 * DAY + 1),
    ] {
        let mut leader = leader_with_app_route();
        leader.run_for(1);
        leader.apply_issuance_step(APP, IssuanceStep::Window { start_ms: from, end_ms: to });
        leader.run_for(90 * DAY);
        assert!(expected.contains(&leader.job_times(AcmeJob::Order)[1]), "{expected:?}");
    }
}

#[test]
fn ca_rotation_replaces_even_late_stored_certificates() {
    let ca = |root: &str| InternalCa {
        certificate_pem: root.into(),
        key_pem: Secret::new(String::new()),
    };
    let mut leader = leader_with_app_route();
    leader.change_certificates(CertificateChange::CreateCa(ca("old")));
    leader.create_routed_service(2, &["early.internal"]);
    leader.run_for(1);
    leader.change_certificates(CertificateChange::BeginCaRotation(ca("new")));
    assert!(leader.plan().internal_ca_hosts.is_empty(), "clients do not trust the new CA yet");
    assert!(acme::warnings(&leader.state, leader.now_ms)[0].contains("rotate-ca --finish"));

    leader.create_routed_service(3, &["late.internal"]);
    let certificate = leader.new_certificate(CertificateSource::Internal).into();
    leader
        .change_certificates(CertificateChange::FinishCaRotation { certificate_pem: "new".into() });
    leader.apply_issuance_step(
        "late.internal",
        IssuanceStep::Issued { certificate, at_ms: leader.now_ms },
    );
    assert_eq!(leader.plan().internal_ca_hosts, ["early.internal", "late.internal"]);
    leader.run_for(1);
    assert_eq!(leader.job_times(AcmeJob::Order).len(), 1, "the public certificate is not replaced");
    assert!(acme::warnings(&leader.state, leader.now_ms).is_empty());
}

#[test]
fn failed_renewal_raises_a_warning() {
    let mut leader = leader_with_app_route();
    leader.run_for(59 * DAY);
    leader.order_failure = Some(None);
    assert!(acme::warnings(&leader.state, leader.now_ms).is_empty());
    leader.run_for(DAY + HOUR);
    let warning = acme::warnings(&leader.state, leader.now_ms).remove(0);
    let expected = "the certificate of app.example.com expires in 29 days: no way; next try in ";
    assert!(warning.starts_with(expected), "{warning}");
}

#[test]
fn staging_certificates_are_replaced_but_replace_none() {
    let mut leader = AcmeLeader::new();
    let orders_after = |leader: &mut AcmeLeader, directory| {
        leader.set_acme_directory(directory);
        leader.run_for(HOUR);
        leader.job_times(AcmeJob::Order).len()
    };
    leader.create_routed_service(1, &["shop.notexample.com", APP, "*.notexample.com"]);
    assert_eq!(orders_after(&mut leader, "staging"), 1);
    assert_eq!(orders_after(&mut leader, ""), 2);
    assert_eq!(orders_after(&mut leader, "staging"), 2);
    assert!(leader.job_log.iter().all(|job| job.2 == "shop.notexample.com"));
    assert!(acme::warnings(&leader.state, leader.now_ms)[0].contains("staging"));
}

const SHOP: &str = "shop.notexample.com";
const WILDCARD: &str = "*.notexample.com";

fn served_name(leader: &AcmeLeader, host: &str) -> String {
    leader.state.served_certificate(host).expect("a certificate").0.to_owned()
}

#[test]
fn wildcard_replaces_other_orders_only_while_it_can_be_renewed() {
    let mut leader = AcmeLeader::new();
    leader.set_dns_hook("https://hook.example.net");
    leader.create_routed_service(1, &[SHOP, WILDCARD]);
    leader.run_for(HOUR);
    assert_eq!(
        (leader.job_times(AcmeJob::Order).len(), served_name(&leader, SHOP).as_str()),
        (1, WILDCARD)
    );

    leader.order_failure = Some(None);
    leader.run_for(70 * DAY);
    assert!(leader.state.covering_wildcard(SHOP).is_some());
    leader.run_for(8 * DAY);
    assert!(leader.state.covering_wildcard(SHOP).is_none());

    leader.order_failure = None;
    leader.set_dns_hook("");
    leader.run_for(2 * DAY);
    assert_eq!(served_name(&leader, SHOP), SHOP);
}

#[test]
fn staging_wildcard_replaces_no_trusted_certificate() {
    let mut leader = AcmeLeader::new();
    leader.create_routed_service(1, &[SHOP]);
    leader.run_for(DAY);
    leader.set_acme_directory("staging");
    leader.set_dns_hook("https://hook.example.net");
    leader.create_routed_service(2, &["new.notexample.com", WILDCARD]);
    leader.run_for(HOUR);
    assert_eq!(
        [SHOP, "new.notexample.com"].map(|host| served_name(&leader, host)),
        [SHOP, WILDCARD]
    );
}

#[test]
fn unrouted_certificate_is_kept_until_expiry() {
    let mut leader = leader_with_app_route();
    leader.run_for(DAY);
    leader.remove_service(1);
    leader.run_for(88 * DAY);
    assert!(leader.state.served_certificate(APP).is_some());
    leader.run_for(2 * DAY);
    assert_eq!(
        (leader.state.certificates().issuances().count(), leader.job_times(AcmeJob::Order).len()),
        (0, 1)
    );
}

#[test]
fn lookups_are_rate_limited_without_delaying_new_hosts() {
    let mut leader = AcmeLeader::new();
    let hosts: Vec<_> = (0..10_000).map(|number| format!("{number}.example.com")).collect();
    for (id, hosts) in (1..).zip(hosts.chunks(50)) {
        leader.create_routed_service(id, hosts);
    }
    let dns_problem = DnsProblem { problem: "no".into(), since_ms: START_MS, missing_record: None };
    hosts.iter().for_each(|host| {
        leader.apply_issuance_step(host, IssuanceStep::LookedUp(Some(dns_problem.clone())))
    });
    leader.unresolvable_hosts = hosts.into_iter().collect();
    leader.run_for(3000);
    assert_eq!(leader.job_log.len(), 3 * MAX_DNS_CHECKS);
    leader.create_routed_service(1000, &[APP]);
    leader.run_for(1);
    assert!(leader.state.served_certificate(APP).is_some());
}

#[test]
fn unavailable_ca_delays_orders_for_all_hosts() {
    let mut leader = AcmeLeader::new();
    leader.create_routed_service(1, &[APP, "b.example.com"]);
    leader.job_tracker.start_job(APP, AcmeJob::Order, START_MS);
    leader.job_tracker.finish_job(&leader.state, APP, AcmeJobOutcome::CaFailed, START_MS);
    leader.run_for(MINUTE);
    assert_eq!(leader.job_times(AcmeJob::Order), [10_000, 10_000]);
}

#[test]
fn interrupted_orders_back_off_exponentially() {
    let mut leader = leader_with_app_route();
    let mut delays = Vec::new();
    for _ in 0..11 {
        leader.job_tracker.start_job(APP, AcmeJob::Order, leader.now_ms);
        leader.job_tracker.finish_job(
            &leader.state,
            APP,
            AcmeJobOutcome::Interrupted,
            leader.now_ms,
        );
        let wake_at_ms = leader.plan().wake_at_ms.expect("a retry is scheduled");
        delays.push((wake_at_ms - std::mem::replace(&mut leader.now_ms, wake_at_ms)) / 1000);
        leader.job_tracker.start_job(APP, AcmeJob::CheckDns, leader.now_ms);
        leader.job_tracker.finish_job(
            &leader.state,
            APP,
            AcmeJobOutcome::DnsChecked { points_to_cluster: true },
            leader.now_ms,
        );
    }
    assert_eq!(delays, [1, 2, 4, 8, 16, 32, 64, 128, 256, 256, 256]);
}

#[test]
fn lookup_interval_is_unaffected_by_many_routes() {
    let mut leader = leader_with_app_route();
    (2..102).for_each(|id| leader.create_routed_service(id, &[format!("app-{id}.internal")]));
    leader.unresolvable_hosts.insert(APP.into());
    leader.run_for(2 * HOUR);
    assert_eq!(leader.job_times(AcmeJob::CheckDns).len(), 240);
}

/// Uploads a certificate and retires it after `after_ms`. A retired upload is served only until it is replaced.
fn upload_and_retire(leader: &mut AcmeLeader, host: &str, after_ms: u64) {
    let certificate = Some(leader.new_certificate(CertificateSource::Uploaded));
    leader.change_certificates(CertificateChange::Upload { host: host.into(), certificate });
    leader.run_for(after_ms);
    leader.change_certificates(CertificateChange::RetireUpload {
        host: host.into(),
        now_ms: leader.now_ms,
    });
}

fn serving_source(leader: &AcmeLeader, host: &str) -> Option<CertificateSource> {
    leader.state.served_certificate(host).map(|(_, certificate)| certificate.source.clone())
}

#[test]
fn retired_upload_serves_only_hosts_awaiting_a_replacement() {
    const WILDCARD: &str = "*.example.com";
    const NEW: &str = "new.example.com";
    let mut leader = leader_with_app_route();
    leader.run_for(MINUTE);
    let ordered_source = serving_source(&leader, APP);
    leader.order_failure = Some(None);
    leader.create_routed_service(2, &[NEW, WILDCARD]);
    upload_and_retire(&mut leader, WILDCARD, MINUTE);
    leader.run_for(DAY);
    let sources = [APP, NEW, WILDCARD].map(|host| serving_source(&leader, host));
    assert_eq!(sources, [ordered_source, Some(CertificateSource::Uploaded), None]);

    leader.remove_service(2);
    leader.run_for(2 * DAY);
    assert_eq!(serving_source(&leader, NEW), None);
}

#[test]
fn retired_upload_warning_names_the_order_failure() {
    let mut leader = leader_with_app_route();
    leader.order_failure = Some(None);
    upload_and_retire(&mut leader, APP, 80 * DAY);
    leader.run_for(HOUR);
    let warning = acme::warnings(&leader.state, leader.now_ms).remove(0);
    assert!(warning.contains("expires in 9 days: no way"), "{warning}");
}

#[test]
fn withdrawing_retired_wildcard_affects_only_its_hosts() {
    let mut leader = leader_with_app_route();
    leader.run_for(MINUTE);
    leader.order_failure = Some(None);
    let hosts = [APP, "new.example.com", "a.new.example.com"];
    leader.create_routed_service(2, &hosts[1..]);
    upload_and_retire(&mut leader, "*.example.com", MINUTE);
    upload_and_retire(&mut leader, hosts[2], MINUTE);
    leader.change_certificates(CertificateChange::WithdrawUpload { host: "*.example.com".into() });
    assert_eq!(hosts.map(|host| serving_source(&leader, host).is_some()), [true, false, true]);
}

#[test]
fn expired_upload_is_removed_immediately() {
    let mut leader = leader_with_app_route();
    upload_and_retire(&mut leader, APP, 91 * DAY);
    assert_eq!(serving_source(&leader, APP), None);
}

#[test]
fn compromised_certificate_is_revoked_once_after_replacement() {
    let mut leader = leader_with_app_route();
    leader.run_for(MINUTE);
    leader.order_failure = Some(None);
    for _ in 0..2 {
        leader.change_certificates(CertificateChange::ReplaceKey { host: APP.into() });
        leader.run_for(HOUR);
        assert_eq!(acme::due_revocations(&leader.state).count(), 0);
    }
    leader.order_failure = None;
    leader.run_for(DAY);
    assert_eq!(acme::due_revocations(&leader.state).count(), 1);
}

/// Applies the random event with the number `event`. `id` selects the DNS zone.
fn apply_event(leader: &mut AcmeLeader, event: u8, id: u64) {
    let zone = if id == 0 { "lab.internal".to_owned() } else { format!("{id}.example.com") };
    let hosts: Vec<_> = (0..8).map(|number| format!("{number}.{zone}")).collect();
    let owner = leader.state.routes_of_host(&hosts[0]).next().map(|(_, service)| service.id.0);
    let is_routed = owner.is_some();
    let is_uploaded = leader.state.certificates().uploaded_certificate(&hosts[0]).is_some();
    match event {
        0..3 if !is_routed => leader.create_routed_service(leader.log_index, &hosts),
        0 => owner.into_iter().for_each(|id| leader.remove_service(id)),
        3 => leader.unresolvable_hosts.extend(hosts),
        4 => leader.order_failure = leader.order_failure.xor(Some((id == 0).then_some(0))),
        5 => leader.set_acme_directory(&format!("https://{id}.example.com/directory")),
        6 if is_routed && !is_uploaded => {
            leader.change_certificates(CertificateChange::Retry {
                host: hosts[0].clone(),
                new_key: id < 2,
            });
        }
        7 => {
            let certificate =
                (!is_uploaded).then(|| leader.new_certificate(CertificateSource::Uploaded));
            leader.change_certificates(CertificateChange::Upload {
                host: format!("*.{zone}"),
                certificate,
            });
        }
        8 => {
            leader.now_ms += 1000;
            leader.job_tracker = AcmeJobTracker::default();
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// `run_for` also checks that `apply` accepts every step and that planning converges.
    #[test]
    fn rate_limits_hold_and_all_hosts_get_certificates(
        events in prop::collection::vec((0u8..9, 0u64..4, 1..3 * MINUTE), 1..25),
    ) {
        let mut leader = AcmeLeader::new();
        leader.cert_lifetime_ms = 6 * DAY;
        for (event, id, duration_ms) in events {
            apply_event(&mut leader, event, id);
            leader.run_for(duration_ms);
        }
        (leader.order_failure, leader.unresolvable_hosts) = Default::default();
        leader.run_for(7 * DAY);
        for (job, limit) in [(AcmeJob::Order, MAX_CONCURRENT_ORDERS), (AcmeJob::CheckDns, MAX_DNS_CHECKS), (AcmeJob::QueryRenewal, MAX_RENEWAL_QUERIES)] {
            prop_assert!(leader.job_times(job).windows(limit + 1).all(|times| times[limit] - times[0] >= 1000));
        }
        let certificates = leader.state.certificates();
        let mut issued = 0;
        for (route, _) in leader.state.routes().filter(|entry| certificates.uploaded_certificate(&entry.0.host).is_none()) {
            prop_assert!(leader.state.served_certificate(&route.host).is_some_and(|entry| entry.1.not_after_ms > leader.now_ms));
            prop_assert_eq!(leader.certificate_problem(&route.host), "");
            issued += 1;
        }
        prop_assert_eq!(certificates.issuances().count(), issued);
    }
}
