use std::time::Duration;

use cluster_identity::{Ca, Role, Subject};
use cluster_runtime::lease::Moment;

use super::*;

const HOUR: u64 = 3600;
const NOW: u64 = 1_790_000_000;

fn ca() -> Ca {
    Ca::create("0000000000001", NOW).unwrap()
}

fn next_step(leaf: &Leaf, now: u64, jitter: f64, is_wanted: bool) -> Next {
    super::next_step(leaf, Dates { here: now, there: now }, jitter, is_wanted)
}

fn issued(ca: &Ca, at: u64, hours: u64) -> Identity {
    issued_for(ca, at, hours * HOUR)
}

fn issued_for(ca: &Ca, at: u64, seconds: u64) -> Identity {
    let subject = Subject {
        role: Role::Worker,
        node_id: "0000000000002".into(),
        cluster_id: ca.cluster_id().into(),
    };
    ca.issue(&subject, at, Duration::from_secs(seconds)).unwrap()
}

/// Days of certificates that live for hours, on a clock that moves by leaps: a machine that is
/// awake is never without a valid one, and renews a bounded number of times.
#[test]
fn certificates_of_hours_under_a_moved_clock() {
    const DAYS: u64 = 10;
    let ca = ca();
    for hours in [1, 6, 24] {
        let (mut now, mut renewals) = (NOW, 0u64);
        let mut leaf = issued(&ca, now, hours).leaf().unwrap();
        let jitter = 0.7;
        while now < NOW + DAYS * 24 * HOUR {
            match next_step(&leaf, now, jitter, true) {
                Next::Wait(seconds) => {
                    assert!(seconds > 0 && now + seconds <= leaf.not_after);
                    now += seconds.min(CHECK_PERIOD.as_secs());
                }
                Next::Renew => {
                    assert!(leaf.is_valid_at(now));
                    renewals += 1;
                    leaf = issued(&ca, now, hours).leaf().unwrap();
                    assert!(
                        matches!(next_step(&leaf, now, jitter, true), Next::Wait(_)),
                        "no loop"
                    );
                }
                Next::Recover => panic!("it expired while awake"),
            }
        }
        let expected = DAYS * 24 / hours;
        assert!(renewals > expected && renewals < expected * 2 + 2, "{hours} h: {renewals}");
    }
}

/// A node is never without a certificate that counts with managers whose clock is another, and does not renew without
/// a pause.
#[test]
fn a_clock_that_is_off_by_more_than_certificates_live_loses_no_node() {
    let ca = ca();
    for (life, off) in [(60, -1_200i64), (10, -1_200), (3_600, -1_200), (3_600, 1_200), (60, 30)] {
        let (mut there, mut renewals) = (NOW, 0u64);
        let mut leaf = issued_for(&ca, there, life).leaf().unwrap();
        while there < NOW + 20 * life {
            let here = there.checked_add_signed(off).unwrap();
            match super::next_step(&leaf, Dates { here, there }, 0.7, true) {
                Next::Wait(seconds) => there += seconds.min(CHECK_PERIOD.as_secs()),
                Next::Renew => {
                    renewals += 1;
                    let fresh = issued_for(&ca, there, life);
                    calls::check_clocks(&fresh, here).unwrap();
                    leaf = fresh.leaf().unwrap();
                }
                Next::Recover => panic!("{life} s, {off} s off: it expired"),
            }
            assert!(leaf.is_valid_at(there) && leaf.is_valid_at(here), "{life} s, {off} s off");
        }
        assert!((20..=80).contains(&renewals), "{life} s, {off} s off: {renewals}");
    }
}

/// A session received a wrong date long ago; the signer of the new certificate had another.
#[test]
fn a_new_certificate_tells_the_managers_date() {
    let leaf = issued(&ca(), NOW, 24).leaf().unwrap();
    let heard = Date::new(NOW - 400 * 24 * HOUR);
    let dates = |date: Date| Dates { here: NOW, there: date.now() };
    assert_eq!(super::next_step(&leaf, dates(heard), 0.0, true), Next::Recover);
    let begun = Moment::now();
    while Moment::now() == begun {}
    let there = Date::new(leaf.made()).max(heard);
    assert!(matches!(super::next_step(&leaf, dates(there), 0.0, true), Next::Wait(_)));
}

#[test]
fn who_cannot_show_its_certificate_recovers() {
    let leaf = issued(&ca(), NOW, 24).leaf().unwrap();
    assert_eq!(next_step(&leaf, NOW + 24 * HOUR, 0.0, true), Next::Renew, "the last second");
    assert_eq!(next_step(&leaf, NOW + 24 * HOUR + 1, 0.0, true), Next::Recover);
    assert_eq!(next_step(&leaf, NOW + 400 * 24 * HOUR, 0.0, true), Next::Recover);
    // A manager signed it whose clock was hours ahead.
    assert_eq!(next_step(&leaf, NOW - 2 * HOUR, 0.0, true), Next::Recover);
    assert_eq!(next_step(&leaf, NOW - HOUR, 0.0, true), Next::Wait(13 * HOUR));
}

#[test]
fn a_certificate_of_another_time_is_not_taken() {
    let ca = ca();
    for (ahead, says) in [(2, "valid only from"), (400 * 24, "valid only from")] {
        let signed = issued(&ca, NOW + ahead * HOUR, 24);
        let error = format!("{:#}", calls::check_clocks(&signed, NOW).unwrap_err());
        let off = format!("this machine's clock is {} s behind the manager's", ahead * HOUR);
        assert!(error.contains(&off) && error.contains(says), "{error}");
    }
    let expired = calls::check_clocks(&issued(&ca, NOW - 48 * HOUR, 24), NOW).unwrap_err();
    assert!(expired.to_string().contains("172800 s ahead of"), "{expired}");
    assert!(calls::check_clocks(&issued(&ca, NOW + HOUR / 2, 24), NOW).is_ok());
}

/// Else it would renew without a pause: each new certificate would end as late as the last.
#[test]
fn a_clock_that_is_behind_the_managers_is_no_reason_to_renew() {
    let ca = ca();
    let identity = issued(&ca, NOW + HOUR / 2, 24);
    let cas = ca.cert_pem().to_owned();
    let wanted = WantedCertificate { cas, cert_validity_s: 24 * HOUR, confirm: false };
    assert!(is_wanted(&identity, &identity.leaf().unwrap(), NOW, Some(&wanted)));
}

#[test]
fn what_the_managers_want_is_a_reason_to_renew() {
    let (old, new) = (ca(), ca());
    let identity = issued(&old, NOW, 24);
    let leaf = identity.leaf().unwrap();
    let wanted = |cas: String, hours: u64| {
        let wanted = WantedCertificate { cas, cert_validity_s: hours * HOUR, confirm: false };
        is_wanted(&identity, &leaf, NOW, Some(&wanted))
    };
    assert!(is_wanted(&identity, &leaf, NOW, None), "nothing was heard yet");
    assert!(wanted(old.cert_pem().into(), 24));
    assert!(wanted(old.cert_pem().into(), 2400));
    assert!(!wanted(old.cert_pem().into(), 1), "it lives longer than certificates shall");
    assert!(!wanted(format!("{}{}", new.cert_pem(), old.cert_pem()), 24));
    assert!(!wanted(new.cert_pem().into(), 24));
    assert_eq!(next_step(&leaf, NOW, 0.5, false), Next::Renew);
}
