use std::time::Duration;

use cluster_identity::{ClusterCa, Role, Subject};
use cluster_runtime::lease::BootInstant;

use super::*;

const HOUR: u64 = 3600;
const NOW: u64 = 1_790_000_000;

fn ca() -> ClusterCa {
    ClusterCa::create("0000000000001", NOW).unwrap()
}

fn next_action(leaf: &LeafCertificate, now: u64, jitter: f64, is_compliant: bool) -> RenewalAction {
    super::next_action(leaf, ClockReadings { local: now, manager: now }, jitter, is_compliant)
}

fn issue_for_hours(ca: &ClusterCa, at: u64, hours: u64) -> Identity {
    issue_for_seconds(ca, at, hours * HOUR)
}

fn issue_for_seconds(ca: &ClusterCa, at: u64, seconds: u64) -> Identity {
    let subject = Subject {
        role: Role::Worker,
        node_id: "0000000000002".into(),
        cluster_id: ca.cluster_id().into(),
    };
    ca.issue(&subject, at, Duration::from_secs(seconds)).unwrap()
}

/// Simulates ten days with certificates that are valid for hours. A running host always has a valid certificate, and
/// the number of renewals is bounded.
#[test]
fn short_lived_certificates_are_renewed_before_expiry() {
    const DAYS: u64 = 10;
    let ca = ca();
    for hours in [1, 6, 24] {
        let (mut now, mut renewals) = (NOW, 0u64);
        let mut leaf = issue_for_hours(&ca, now, hours).leaf().unwrap();
        let jitter = 0.7;
        while now < NOW + DAYS * 24 * HOUR {
            match next_action(&leaf, now, jitter, true) {
                RenewalAction::Wait(seconds) => {
                    assert!(seconds > 0 && now + seconds <= leaf.not_after);
                    now += seconds.min(CHECK_INTERVAL.as_secs());
                }
                RenewalAction::Renew => {
                    assert!(leaf.is_valid_at(now));
                    renewals += 1;
                    leaf = issue_for_hours(&ca, now, hours).leaf().unwrap();
                    assert!(
                        matches!(next_action(&leaf, now, jitter, true), RenewalAction::Wait(_)),
                        "renewed again immediately"
                    );
                }
                RenewalAction::Recover => panic!("the certificate expired on a running host"),
            }
        }
        let expected = DAYS * 24 / hours;
        assert!(renewals > expected && renewals < expected * 2 + 2, "{hours} h: {renewals}");
    }
}

/// Despite clock skew, a node always has a certificate that the managers accept, and does not renew in a tight loop.
#[test]
fn renewal_tolerates_skew_beyond_certificate_lifetime() {
    let ca = ca();
    for (lifetime, skew) in
        [(60, -1_200i64), (10, -1_200), (3_600, -1_200), (3_600, 1_200), (60, 30)]
    {
        let (mut manager_time, mut renewals) = (NOW, 0u64);
        let mut leaf = issue_for_seconds(&ca, manager_time, lifetime).leaf().unwrap();
        while manager_time < NOW + 20 * lifetime {
            let local_time = manager_time.checked_add_signed(skew).unwrap();
            match super::next_action(
                &leaf,
                ClockReadings { local: local_time, manager: manager_time },
                0.7,
                true,
            ) {
                RenewalAction::Wait(seconds) => {
                    manager_time += seconds.min(CHECK_INTERVAL.as_secs())
                }
                RenewalAction::Renew => {
                    renewals += 1;
                    let fresh = issue_for_seconds(&ca, manager_time, lifetime);
                    rpc::check_validity(&fresh, local_time).unwrap();
                    leaf = fresh.leaf().unwrap();
                }
                RenewalAction::Recover => {
                    panic!("{lifetime} s, {skew} s skew: the certificate expired")
                }
            }
            assert!(
                leaf.is_valid_at(manager_time) && leaf.is_valid_at(local_time),
                "{lifetime} s, {skew} s skew"
            );
        }
        assert!((20..=80).contains(&renewals), "{lifetime} s, {skew} s skew: {renewals}");
    }
}

/// A session received a wrong manager time long ago. The issue time of a new certificate is a more recent reading, and
/// replaces that time.
#[test]
fn new_certificate_corrects_the_manager_clock() {
    let leaf = issue_for_hours(&ca(), NOW, 24).leaf().unwrap();
    let stale = ManagerClock::new(NOW - 400 * 24 * HOUR);
    let readings = |clock: ManagerClock| ClockReadings { local: NOW, manager: clock.now() };
    assert_eq!(super::next_action(&leaf, readings(stale), 0.0, true), RenewalAction::Recover);
    let start = BootInstant::now();
    while BootInstant::now() == start {}
    let corrected = ManagerClock::new(leaf.issued_at()).max(stale);
    assert!(matches!(
        super::next_action(&leaf, readings(corrected), 0.0, true),
        RenewalAction::Wait(_)
    ));
}

#[test]
fn expired_or_future_certificate_triggers_recovery() {
    let leaf = issue_for_hours(&ca(), NOW, 24).leaf().unwrap();
    assert_eq!(
        next_action(&leaf, NOW + 24 * HOUR, 0.0, true),
        RenewalAction::Renew,
        "the last second"
    );
    assert_eq!(next_action(&leaf, NOW + 24 * HOUR + 1, 0.0, true), RenewalAction::Recover);
    assert_eq!(next_action(&leaf, NOW + 400 * 24 * HOUR, 0.0, true), RenewalAction::Recover);
    // The certificate was signed by a manager whose clock was hours ahead.
    assert_eq!(next_action(&leaf, NOW - 2 * HOUR, 0.0, true), RenewalAction::Recover);
    assert_eq!(next_action(&leaf, NOW - HOUR, 0.0, true), RenewalAction::Wait(13 * HOUR));
}

#[test]
fn certificate_outside_its_validity_is_rejected() {
    let ca = ca();
    for (hours_ahead, expected) in [(2, "valid only from"), (400 * 24, "valid only from")] {
        let signed = issue_for_hours(&ca, NOW + hours_ahead * HOUR, 24);
        let error = format!("{:#}", rpc::check_validity(&signed, NOW).unwrap_err());
        let skew_message =
            format!("this machine's clock is {} s behind the manager's", hours_ahead * HOUR);
        assert!(error.contains(&skew_message) && error.contains(expected), "{error}");
    }
    let expired = rpc::check_validity(&issue_for_hours(&ca, NOW - 48 * HOUR, 24), NOW).unwrap_err();
    assert!(expired.to_string().contains("172800 s ahead of"), "{expired}");
    assert!(rpc::check_validity(&issue_for_hours(&ca, NOW + HOUR / 2, 24), NOW).is_ok());
}

/// A lagging local clock must not make the certificate's validity seem longer than the managers allow. Each new
/// certificate would seem too long-lived as well, so the node would renew in a tight loop.
#[test]
fn lagging_local_clock_does_not_trigger_renewal() {
    let ca = ca();
    let identity = issue_for_hours(&ca, NOW + HOUR / 2, 24);
    let ca_bundle = ca.cert_pem().to_owned();
    let requirements = CertificateRequirements {
        ca_bundle,
        cert_validity_s: 24 * HOUR,
        needs_confirmation: false,
    };
    assert!(meets_requirements(&identity, &identity.leaf().unwrap(), NOW, Some(&requirements)));
}

#[test]
fn changed_requirements_trigger_renewal() {
    let (old, new) = (ca(), ca());
    let identity = issue_for_hours(&old, NOW, 24);
    let leaf = identity.leaf().unwrap();
    let complies = |ca_bundle: String, hours: u64| {
        let requirements = CertificateRequirements {
            ca_bundle,
            cert_validity_s: hours * HOUR,
            needs_confirmation: false,
        };
        meets_requirements(&identity, &leaf, NOW, Some(&requirements))
    };
    assert!(meets_requirements(&identity, &leaf, NOW, None), "no requirements were received yet");
    assert!(complies(old.cert_pem().into(), 24));
    assert!(complies(old.cert_pem().into(), 2400));
    assert!(!complies(old.cert_pem().into(), 1), "the validity exceeds the limit");
    assert!(!complies(format!("{}{}", new.cert_pem(), old.cert_pem()), 24));
    assert!(!complies(new.cert_pem().into(), 24));
    assert_eq!(next_action(&leaf, NOW, 0.5, false), RenewalAction::Renew);
}
