//! The verbs of `alert` against a scripted manager.

use cluster_pb::control::v1 as pb;

use crate::testing::fake::Script;
use crate::testing::run;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_target_has_one_destination_and_only_the_flags_that_suit_it() {
    for line in [
        "alert create ops",
        "alert create ops --webhook https://a.test --mail a@b.test",
        "alert create ops --mail a@b.test --format slack",
        "alert create ops --mail a@b.test --header-secret token",
        "alert create ops --alive https://a.test --when down",
    ] {
        assert!(
            crate::Cli::parse_words(["clusterctl"].into_iter().chain(words(line))).is_err(),
            "{line}"
        );
    }
    let line = "alert create ops --mail a@b.test,c@b.test --only stack=shop --when down --lines 0";
    let (ran, manager) = run(Script::default(), &words(line));
    assert_eq!((ran.code, ran.out.as_str()), (0, "ops\n"), "{ran:?}");
    assert!(ran.err.contains("no service matches `--only stack=shop`"), "{ran:?}");
    let sent = manager.sent::<pb::CreateAlertTargetRequest>().remove(0).target.unwrap();
    assert_eq!((sent.kind.as_str(), sent.recipients.len()), ("mail", 2));
    assert_eq!(
        (sent.only, sent.only_when_down, sent.lines),
        (vec!["stack=shop".into()], true, Some(0))
    );

    for (host, format) in
        [("discord.com", "discord"), ("ntfy.sh", "text"), ("a.westus.logic.azure.com:443", "teams")]
    {
        let line = format!("alert create ops --webhook https://{host}/KEY");
        let (ran, _) = run(Script::default(), &words(&line));
        assert!(
            ran.err.contains(&format!("--format {format}")) && !ran.err.contains("KEY"),
            "{ran:?}"
        );
    }
}

#[test]
fn the_list_names_targets_that_fail_and_open_troubles() {
    let script = Script { time_ms: Some(1_000_000), ..Script::default() }.answer(
        |_: &pb::ListAlertsRequest| {
            let (name, kind, format) = ("ops".into(), "webhook".into(), "slack".into());
            let target = pb::AlertTarget {
                name,
                kind,
                format,
                url: "https://a.test".into(),
                ..Default::default()
            };
            let status = pb::AlertTargetStatus {
                target: Some(target),
                waiting: 2,
                failure: "HTTP 404 Not Found".into(),
                failing_since_ms: 850_000,
                ..Default::default()
            };
            let (kind, text) = ("node_down".into(), "worker-2 is down".into());
            let trouble = pb::Trouble { kind, text, since_ms: 790_000, ..Default::default() };
            Ok(pb::ListAlertsResponse {
                targets: vec![status],
                troubles: vec![trouble],
                ..Default::default()
            })
        },
    );
    let (ran, _) = run(script, &words("alert ls"));
    let lines: Vec<String> =
        ran.out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert_eq!(
        lines[1],
        "ops slack https://a.test fails for 2 minutes: HTTP 404 Not Found; 2 waiting"
    );
    assert_eq!(lines[4], "node down 3 minutes ago worker-2 is down");
}

#[test]
fn a_test_that_is_not_delivered_fails_with_the_reason() {
    let script = Script::default().answer(|_: &pb::TestAlertTargetRequest| {
        Ok(pb::TestAlertTargetResponse { manager: "m1".into(), failure: "HTTP 410 Gone".into() })
    });
    let (ran, _) = run(script, &words("alert test ops"));
    assert!(ran.code == 1 && ran.err.contains("HTTP 410 Gone") && ran.out.is_empty(), "{ran:?}");
}
