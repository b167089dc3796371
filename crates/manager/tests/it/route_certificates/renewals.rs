//! Renewals, profiles and refusals, with the mock.

use serde_json::{Value, json};

use super::mock::{Mock, problem};
use super::site::{Site, server_certificate};
use crate::harness::{Cluster, eventually};

const APP: &str = "app.example.com";
const DAY_S: u64 = 86_400;

async fn start(life_s: u64) -> Option<(Site, Mock)> {
    let site = Site::on(Cluster::with_own_names(1).await?).await;
    let mock = Mock::serving(&site, life_s).await;
    Some((site, mock))
}

#[tokio::test]
async fn the_ca_can_ask_for_an_early_renewal() {
    let Some((site, mock)) = start(200).await else { return };
    mock.books().revokes_next = true;
    site.publish("web", &[APP]).await;
    let asked_twice = async || (mock.books().questions.len() == 2).then_some(());
    eventually("a question about the second certificate", asked_twice).await;
    let books = mock.books();
    assert!(books.questions[0].ends_with(".AIcA"), "the serial 00 87 00: {:?}", books.questions);
    let replaced: Vec<_> = books.new_orders.iter().map(|it| it["replaces"].as_str()).collect();
    assert_eq!(replaced, [None, Some(books.questions[0].as_str())]);
}

#[tokio::test]
async fn a_renewal_needs_neither_renewal_information_nor_replaces() {
    let Some((site, mock)) = start(6).await else { return };
    mock.books().scripted.push(("/renewal-info", problem(404, "malformed", "not found", "")));
    site.publish("web", &[APP]).await;
    let first = site.certificate(APP).await;
    let refusal = problem(409, "alreadyReplaced", "it has a replacement order", "");
    mock.books().scripted.push(("/new-order", refusal));
    assert_ne!(site.next_certificate(&first).await.key, first.key);
    let replaces = |order: &Value| order["replaces"].is_string();
    assert_eq!(
        mock.books().new_orders[..3].iter().map(replaces).collect::<Vec<_>>(),
        [false, true, false]
    );
}

#[tokio::test]
async fn a_rate_limit_is_waited_out() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    let limit = problem(429, "rateLimited", "too many certificates", "retry-after: 259300\r\n");
    mock.books().scripted.push(("/new-order", limit));
    site.publish("web", &[APP]).await;
    site.problem(
        APP,
        "a rate limit of the CA is reached: too many certificates; next try in 3 days",
    )
    .await;
    assert_eq!(mock.books().new_orders.len(), 1);
}

#[tokio::test]
async fn an_order_survives_an_outage_but_not_its_own_loss() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    let outage = || ("/certificate", (502, String::new(), "<h1>Bad Gateway</h1>".to_owned()));
    mock.books().scripted.push(outage());
    site.publish("web", &[APP]).await;
    site.problem(APP, "HTTP 502").await;
    site.retry(APP, false).await.unwrap();
    let first = site.certificate(APP).await;
    assert_eq!(mock.books().new_orders.len(), 1);

    mock.books().scripted.extend([outage(), ("/order", problem(404, "malformed", "no order", ""))]);
    site.retry(APP, true).await.unwrap();
    site.problem(APP, "HTTP 502").await;
    site.retry(APP, false).await.unwrap();
    site.next_certificate(&first).await;
    assert_eq!(mock.books().new_orders.len(), 3);
}

#[tokio::test]
async fn an_order_that_the_ca_gives_up_is_not_taken_up_again() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    let order = |status: &str, error: Value| {
        let order =
            json!({ "status": status, "authorizations": [], "finalize": "", "error": error });
        (200, "retry-after: 1\r\n".to_owned(), order.to_string())
    };
    mock.books().scripted.extend([
        ("/finalize", order("processing", Value::Null)),
        ("/order", order("invalid", json!({ "detail": "Error finalizing order" }))),
    ]);
    site.publish("web", &[APP]).await;
    site.problem(APP, "the CA gave the order up: Error finalizing order; next try in ").await;
    site.retry(APP, false).await.unwrap();
    site.certificate(APP).await;
    assert_eq!(mock.books().new_orders.len(), 2);
}

#[tokio::test]
async fn what_the_ca_returns_is_checked() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    let [_, foreign, _] = server_certificate();
    let answers = [foreign, "x".repeat(300_000)];
    mock.books().scripted.extend(answers.map(|it| ("/certificate", (200, String::new(), it))));
    site.publish("web", &[APP]).await;
    site.problem(APP, "the CA's certificate is of no use: the key does not belong").await;
    site.retry(APP, false).await.unwrap();
    site.problem(APP, "larger than 256 KiB").await;
    assert!(site.front.borrow().certificates.is_empty());
}

#[tokio::test]
async fn profile_and_mail_address_reach_the_ca() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    site.set(|it| {
        (it.acme_profile, it.acme_email) = (Some("brief".into()), Some("a@example.com".into()))
    })
    .await;
    site.publish("web", &[APP]).await;
    site.problem(APP, "no profile `brief` (it offers classic, shortlived)").await;
    site.set(|it| it.acme_profile = Some("shortlived".into())).await;
    let first = site.certificate(APP).await;
    assert_eq!(mock.books().new_orders[0]["profile"], "shortlived");

    site.set(|it| it.acme_email = Some("b@example.com".into())).await;
    let second =
        eventually("the new address", async || mock.books().contacts.get(1).cloned()).await;
    assert_eq!(second, json!(["mailto:b@example.com"]));

    let gone = || problem(403, "unauthorized", "Account is not valid, has status deactivated", "");
    mock.books().scripted.extend([("/new-order", gone()), ("/new-order", gone())]);
    site.retry(APP, true).await.unwrap();
    site.next_certificate(&first).await;
    assert_eq!(mock.books().contacts.len(), 3, "a new account");
}

#[tokio::test]
async fn what_a_ca_says_of_maintenance_and_of_a_paused_account_is_shown_whole() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    let link = format!("https://portal.example/sfe/v1/unpause?jwt={}", "x".repeat(600));
    mock.books().scripted.extend([
        ("/directory", problem(503, "serverInternal", "Down for maintenance.", "")),
        ("/new-order", problem(429, "rateLimited", &format!("Paused. Please visit: {link}"), "")),
    ]);
    site.publish("web", &[APP]).await;
    site.problem(APP, "HTTP 503 Service Unavailable: Down for maintenance; next try in ").await;
    site.retry(APP, false).await.unwrap();
    site.problem(APP, &link).await;
}

#[tokio::test]
async fn a_pending_order_whose_authorization_has_failed_is_given_up() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    site.publish("web", &[APP]).await;
    let first = site.certificate(APP).await;
    // ZeroSSL's error is empty.
    let distant = json!({ "detail": "During secondary validation: Timeout during connect" });
    for (error, words) in [(json!({}), "failed: no reason"), (distant, "from several countries")] {
        let failed = json!({
            "identifier": { "type": "dns", "value": APP },
            "status": "invalid",
            "challenges": [{ "type": "http-01", "url": "", "status": "invalid", "error": error }],
        });
        let failed = ("/authorization", (200, String::new(), failed.to_string()));
        mock.books().is_next_pending = true;
        mock.books().scripted.extend([failed.clone(), failed]);
        site.retry(APP, true).await.unwrap();
        site.problem(APP, words).await;
    }
    site.retry(APP, true).await.unwrap();
    site.next_certificate(&first).await;
    assert_eq!(mock.books().new_orders.len(), 4);
}

#[tokio::test]
async fn revocation_is_reported_during_an_outage_and_repeated_without_a_refused_reason() {
    let Some((site, mock)) = start(90 * DAY_S).await else { return };
    site.publish("web", &[APP]).await;
    site.certificate(APP).await;
    mock.books().scripted = vec![("/revoke", problem(503, "serverInternal", "outage", "")); 20];
    site.retry(APP, true).await.unwrap();
    site.problem(APP, "the previous certificate is not revoked yet").await;
    mock.books().scripted = vec![("/revoke", problem(400, "badRevocationReason", "no", ""))];
    let solved = async || (!site.status(APP).await.problem.contains("revoked")).then_some(());
    eventually("the revocation", solved).await;
    let revocations = mock.books().revocations.clone();
    assert!(revocations.len() == 1 && revocations[0]["reason"].is_null(), "{revocations:?}");
}
