//! CI jobs log in with the tokens of a mock of GitHub's issuer, and reach the cluster only through port 443.

use std::path::Path;

use cluster_tests::Cluster;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::wait::eventually;
use serde_json::{Value, json};

use super::job_issuer::{API_HOST, MockIssuer, openssl};
use super::words;

#[test]
fn job_deploys_through_port_443_only_with_a_fitting_token() {
    let cluster = Cluster::up("job-tokens", 1, 1);
    let (issuer, dir) = (MockIssuer::start(&cluster), cluster.lab().dir());
    cluster.ctl_ok(&["cluster", "update", "--api-host", API_HOST]);
    let trust =
        format!("--trust-github me/shop --trust-issuer {} --trust-ca {}", issuer.url, issuer.ca);
    let create = |line: &str| {
        cluster
            .ctl_ok(&words(&format!("user create {line} --role deployer {trust}")))
            .trim()
            .to_owned()
    };
    let main = create(
        "ci --stack shop --allow route=*.preview.internal --allow route=shop.internal --trust-ref refs/heads/main",
    );
    let previews = create("previews --branches-of shop --trust-pull-requests");
    cluster.ctl_fails(1, &["only --branches-of"], &words("user update previews --stack-add shop"));

    let run = |line: &str| issuer.run_step(&cluster, line);
    let succeeds = |line: &str| {
        let output = run(line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout
    };
    let is_refused = |line: &str, reason: &str| {
        let output = run(line);
        assert!(output.code != 0 && output.stderr.contains(reason), "{line}, {reason}: {output:?}");
    };
    eventually("the API host is served", HANG_TIMEOUT, || run(&main).code == 0);
    let compose = "x-branches: {domain: preview.internal}\nservices: {web: {image: 'web:1', x-routes: [shop.internal]}}";
    std::fs::write(dir.join("shop.yaml"), compose).unwrap();
    let deploy = format!("clusterctl stack deploy shop -c {}/shop.yaml", dir.display());
    succeeds(&deploy);
    is_refused("clusterctl context renew", "is for CI jobs");
    is_refused("clusterctl user invite ci", "is for CI jobs");
    assert!(
        cluster
            .ctl_ok(&words("events --audit"))
            .contains("repository=me/shop ref=refs/heads/main run_id=99 actor=octo")
    );

    for (claims, reason) in [
        (json!({"ref": "refs/heads/other"}), "`ref`"),
        (json!({"repository_id": "8"}), "`repository_id`"),
        (json!({"aud": "another-cluster"}), "`aud`"),
        (json!({"iss": "https://elsewhere.test"}), "`iss`"),
        (json!({"event_name": "pull_request"}), "`event_name`"),
        (json!({"exp": 1_000_000}), "has expired"),
    ] {
        *issuer.job.lock().unwrap() = claims;
        is_refused(&main, reason);
    }
    *issuer.job.lock().unwrap() = json!({});
    let context: Value =
        serde_json::from_slice(&std::fs::read(cluster.lab().context_file()).unwrap()).unwrap();
    let (other_key, file) = (dir.join("other-rsa.key"), dir.join("token"));
    openssl(&format!("genrsa -out {} 2048", other_key.display()), b"");
    let with_token = |algorithm: &str, key: &Path| {
        std::fs::write(
            &file,
            issuer.token(context["cluster_id"].as_str().unwrap(), algorithm, key),
        )
        .unwrap();
        format!("{main} --token-file {}", file.display())
    };
    for (algorithm, key) in [
        ("none", &issuer.key),
        ("HS256", &issuer.key),
        ("RS512", &issuer.key),
        ("RS256", &other_key),
    ] {
        is_refused(&with_token(algorithm, key), "was not accepted");
    }
    let login = with_token("RS256", &issuer.key);
    succeeds(&login);
    is_refused(&login, "used before");

    *issuer.job.lock().unwrap() = json!({"event_name": "pull_request_target"});
    is_refused(&previews, "`event_name`");
    *issuer.job.lock().unwrap() =
        json!({"event_name": "pull_request", "ref": "refs/pull/12/merge"});
    succeeds(&previews);
    is_refused(&deploy, "not a stack of yours");
    assert!(
        succeeds(&format!("{deploy} --branch pr-12 --output json"))
            .contains("https://pr-12-shop.preview.internal")
    );
    succeeds("clusterctl stack rm shop --branch pr-12");
    assert_eq!(cluster.ctl_ok(&words("stack ls --quiet")), "shop\n");
    cluster.ctl_ok(&words("user rm previews"));
    is_refused("clusterctl stack ls", "revoked");
}
