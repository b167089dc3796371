//! Tests of renewals, profiles and CA errors against the mock ACME server.

use serde_json::{Value, json};

use super::mock::{MockAcmeServer, problem_response};
use super::test_env::{RouteTestEnv, server_certificate};
use crate::harness::{TestCluster, eventually};

const APP: &str = "app.example.com";
const DAY_S: u64 = 86_400;

async fn start(validity_s: u64) -> Option<(RouteTestEnv, MockAcmeServer)> {
    let env = RouteTestEnv::new(TestCluster::with_private_dns(1).await?).await;
    let mock = MockAcmeServer::start(&env, validity_s).await;
    Some((env, mock))
}

#[tokio::test]
async fn ca_can_request_early_renewal() {
    let Some((env, mock)) = start(200).await else { return };
    mock.state().renew_next_immediately = true;
    env.create_routes_with_dns("web", &[APP]).await;
    let queried_twice = async || (mock.state().renewal_queries.len() == 2).then_some(());
    eventually("a renewal query for the second certificate", queried_twice).await;
    let state = mock.state();
    assert!(
        state.renewal_queries[0].ends_with(".AIcA"),
        "the serial 00 87 00: {:?}",
        state.renewal_queries
    );
    let replaced: Vec<_> =
        state.new_orders.iter().map(|order| order["replaces"].as_str()).collect();
    assert_eq!(replaced, [None, Some(state.renewal_queries[0].as_str())]);
}

/// The CA rejects both the query for renewal information and the `replaces` field of the renewal order.
#[tokio::test]
async fn renewal_works_without_renewal_info_or_replaces() {
    let Some((env, mock)) = start(6).await else { return };
    mock.state()
        .scripted_responses
        .push(("/renewal-info", problem_response(404, "malformed", "not found", "")));
    env.create_routes_with_dns("web", &[APP]).await;
    let first = env.wait_for_certificate(APP).await;
    let conflict = problem_response(409, "alreadyReplaced", "it has a replacement order", "");
    mock.state().scripted_responses.push(("/new-order", conflict));
    assert_ne!(env.wait_for_new_certificate(&first).await.key, first.key);
    let has_replaces = |order: &Value| order["replaces"].is_string();
    assert_eq!(
        mock.state().new_orders[..3].iter().map(has_replaces).collect::<Vec<_>>(),
        [false, true, false]
    );
}

#[tokio::test]
async fn rate_limit_retry_after_is_respected() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    let rate_limited =
        problem_response(429, "rateLimited", "too many certificates", "retry-after: 259300\r\n");
    mock.state().scripted_responses.push(("/new-order", rate_limited));
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(
        APP,
        "a rate limit of the CA is reached: too many certificates; next try in 3 days",
    )
    .await;
    assert_eq!(mock.state().new_orders.len(), 1);
}

#[tokio::test]
async fn order_is_resumed_after_outage_and_recreated_if_lost() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    let outage = || ("/certificate", (502, String::new(), "<h1>Bad Gateway</h1>".to_owned()));
    mock.state().scripted_responses.push(outage());
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "HTTP 502").await;
    env.retry_certificate(APP, false).await.unwrap();
    let first = env.wait_for_certificate(APP).await;
    assert_eq!(mock.state().new_orders.len(), 1);

    mock.state()
        .scripted_responses
        .extend([outage(), ("/order", problem_response(404, "malformed", "no order", ""))]);
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_problem(APP, "HTTP 502").await;
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_new_certificate(&first).await;
    assert_eq!(mock.state().new_orders.len(), 3);
}

#[tokio::test]
async fn invalid_order_is_not_resumed() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    let order_response = |status: &str, error: Value| {
        let order =
            json!({ "status": status, "authorizations": [], "finalize": "", "error": error });
        (200, "retry-after: 1\r\n".to_owned(), order.to_string())
    };
    mock.state().scripted_responses.extend([
        ("/finalize", order_response("processing", Value::Null)),
        ("/order", order_response("invalid", json!({ "detail": "Error finalizing order" }))),
    ]);
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "the CA gave the order up: Error finalizing order; next try in ")
        .await;
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_certificate(APP).await;
    assert_eq!(mock.state().new_orders.len(), 2);
}

#[tokio::test]
async fn invalid_certificate_from_ca_is_rejected() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    let [_, unrelated_chain, _] = server_certificate();
    let bodies = [unrelated_chain, "x".repeat(300_000)];
    mock.state()
        .scripted_responses
        .extend(bodies.map(|body| ("/certificate", (200, String::new(), body))));
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "the CA's certificate is of no use: the key does not belong").await;
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_problem(APP, "larger than 256 KiB").await;
    assert!(env.ingress.borrow().certificates.is_empty());
}

#[tokio::test]
async fn profile_and_email_are_sent_to_the_ca() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    env.update_settings(|settings| {
        (settings.acme_profile, settings.acme_email) =
            (Some("brief".into()), Some("a@example.com".into()))
    })
    .await;
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "no profile `brief` (it offers classic, shortlived)").await;
    env.update_settings(|settings| settings.acme_profile = Some("shortlived".into())).await;
    let first = env.wait_for_certificate(APP).await;
    assert_eq!(mock.state().new_orders[0]["profile"], "shortlived");

    env.update_settings(|settings| settings.acme_email = Some("b@example.com".into())).await;
    let new_contact =
        eventually("the new address", async || mock.state().contacts.get(1).cloned()).await;
    assert_eq!(new_contact, json!(["mailto:b@example.com"]));

    let deactivated = || {
        problem_response(403, "unauthorized", "Account is not valid, has status deactivated", "")
    };
    mock.state()
        .scripted_responses
        .extend([("/new-order", deactivated()), ("/new-order", deactivated())]);
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_new_certificate(&first).await;
    assert_eq!(mock.state().contacts.len(), 3, "a new account");
}

#[tokio::test]
async fn ca_error_details_are_shown_in_full() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    let link = format!("https://portal.example/sfe/v1/unpause?jwt={}", "x".repeat(600));
    mock.state().scripted_responses.extend([
        ("/directory", problem_response(503, "serverInternal", "Down for maintenance.", "")),
        (
            "/new-order",
            problem_response(429, "rateLimited", &format!("Paused. Please visit: {link}"), ""),
        ),
    ]);
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_problem(APP, "HTTP 503 Service Unavailable: Down for maintenance; next try in ")
        .await;
    env.retry_certificate(APP, false).await.unwrap();
    env.wait_for_problem(APP, &link).await;
}

#[tokio::test]
async fn pending_order_with_failed_authorization_is_abandoned() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    env.create_routes_with_dns("web", &[APP]).await;
    let first = env.wait_for_certificate(APP).await;
    // ZeroSSL returns an empty error.
    let secondary_error =
        json!({ "detail": "During secondary validation: Timeout during connect" });
    for (error, expected) in
        [(json!({}), "failed: no reason"), (secondary_error, "from several countries")]
    {
        let authorization = json!({
            "identifier": { "type": "dns", "value": APP },
            "status": "invalid",
            "challenges": [{ "type": "http-01", "url": "", "status": "invalid", "error": error }],
        });
        let failed_response = ("/authorization", (200, String::new(), authorization.to_string()));
        mock.state().next_order_is_pending = true;
        mock.state().scripted_responses.extend([failed_response.clone(), failed_response]);
        env.retry_certificate(APP, true).await.unwrap();
        env.wait_for_problem(APP, expected).await;
    }
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_new_certificate(&first).await;
    assert_eq!(mock.state().new_orders.len(), 4);
}

#[tokio::test]
async fn refused_response_to_a_challenge_fails_the_order_only_before_its_validation() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    env.create_routes_with_dns("web", &[APP]).await;
    let mut certificate = env.wait_for_certificate(APP).await;
    let base_url = mock.state().base_url.clone();
    let authorization = |status: &str| {
        let url = format!("{base_url}/challenge");
        let body = json!({
            "identifier": { "type": "dns", "value": APP },
            "status": "pending",
            "challenges": [{ "type": "http-01", "url": url, "status": status, "token": "token" }],
        });
        ("/authorization", (200, String::new(), body.to_string()))
    };
    let renew_with_refusal = async |status: u16, kind: &str, status_afterwards: Option<&str>| {
        let refusal = ("/challenge", problem_response(status, kind, "no response expected", ""));
        let responses = [authorization("pending"), refusal].into_iter();
        mock.state().next_order_is_pending = true;
        mock.state().scripted_responses =
            responses.chain(status_afterwards.map(authorization)).collect();
        env.retry_certificate(APP, true).await.unwrap();
    };
    // These are the responses of Pebble and of Let's Encrypt.
    for (status, kind, afterwards) in
        [(400, "malformed", Some("processing")), (409, "conflict", None)]
    {
        renew_with_refusal(status, kind, afterwards).await;
        certificate = env.wait_for_new_certificate(&certificate).await;
        assert!(mock.state().scripted_responses.is_empty());
    }
    assert_eq!(mock.state().new_orders.len(), 3);

    renew_with_refusal(400, "malformed", Some("pending")).await;
    env.wait_for_problem(APP, "no response expected").await;
}

#[tokio::test]
async fn revocation_is_retried_without_a_reason_code() {
    let Some((env, mock)) = start(90 * DAY_S).await else { return };
    env.create_routes_with_dns("web", &[APP]).await;
    env.wait_for_certificate(APP).await;
    mock.state().scripted_responses =
        vec![("/revoke", problem_response(503, "serverInternal", "outage", "")); 20];
    env.retry_certificate(APP, true).await.unwrap();
    env.wait_for_problem(APP, "the previous certificate is not revoked yet").await;
    mock.state().scripted_responses =
        vec![("/revoke", problem_response(400, "badRevocationReason", "no", ""))];
    let is_revoked =
        async || (!env.route_status(APP).await.problem.contains("revoked")).then_some(());
    eventually("the revocation", is_revoked).await;
    let revocations = mock.state().revocations.clone();
    assert!(revocations.len() == 1 && revocations[0]["reason"].is_null(), "{revocations:?}");
}
