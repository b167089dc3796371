//! A mock ACME server for features that Pebble (the test server of Let's Encrypt) lacks: renewal information (RFC
//! 9773), profiles, rate limits and injected failures.
//!
//! Every name is already authorized unless a test asks for `dns-persist-01`, and signatures are not verified.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use cluster_identity::routes::RouteCa;
use cluster_identity::{format_date, now_unix};
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair, SerialNumber};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::test_env::{RouteTestEnv, read_request, server_certificate};

/// An HTTP response: status, additional header lines, and body.
pub type MockResponse = (u16, String, String);

/// The mock's configuration and its record of the requests that it received.
#[derive(Default)]
pub struct MockAcmeState {
    pub base_url: String,
    pub validity_s: u64,
    /// If set, the next response with renewal information requests an immediate renewal.
    pub renew_next_immediately: bool,
    /// If set, the next response about an order reports it as pending.
    pub next_order_is_pending: bool,
    /// If set, orders are pending until the client responds to their `dns-persist-01` challenge.
    pub awaits_persistent_challenge: bool,
    /// Scripted responses. Each is returned once, to the next request whose path starts with its prefix.
    pub scripted_responses: Vec<(&'static str, MockResponse)>,
    /// Payloads of all new-order requests, including rejected ones.
    pub new_orders: Vec<Value>,
    /// The `contact` field of each account request (creation, update or deactivation).
    pub contacts: Vec<Value>,
    /// The old and the new public key of each accepted key change.
    pub key_changes: Vec<(Value, Value)>,
    /// Identifiers of the certificates whose renewal information was requested.
    pub renewal_queries: Vec<String>,
    /// The payloads of accepted revocations.
    pub revocations: Vec<Value>,
    /// Issued chains, each with the index of its order in `new_orders`.
    chains: Vec<(usize, String)>,
}

pub struct MockAcmeServer(Arc<Mutex<MockAcmeState>>);

/// Returns an ACME problem document.
pub fn problem_response(status: u16, kind: &str, detail: &str, headers: &str) -> MockResponse {
    let kind = format!("urn:ietf:params:acme:error:{kind}");
    (
        status,
        headers.into(),
        json!({ "type": kind, "detail": detail, "status": status }).to_string(),
    )
}

impl MockAcmeServer {
    /// Starts the server and configures the cluster to order certificates from it.
    pub async fn start(env: &RouteTestEnv, validity_s: u64) -> Self {
        let [root, chain, key] = server_certificate();
        let chain = vec![CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(cluster_identity::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("https://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(MockAcmeState {
            base_url: base.clone(),
            validity_s,
            ..MockAcmeState::default()
        }));
        let (mock, directory) = (Self(state.clone()), format!("{base}/directory"));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let Some((path, body)) = read_request(&mut stream).await else { continue };
                let (status, headers, body) =
                    state.lock().unwrap().respond(&base, &path, decode_payload(&body));
                let common_headers = format!(
                    "connection: close\r\nreplay-nonce: n\r\ncontent-length: {}",
                    body.len()
                );
                let response =
                    format!("HTTP/1.1 {status} -\r\n{headers}{common_headers}\r\n\r\n{body}");
                let _ = stream.write_all(response.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        env.use_acme_server(&directory, &root).await;
        mock
    }

    pub fn state(&self) -> MutexGuard<'_, MockAcmeState> {
        self.0.lock().unwrap()
    }
}

fn persistent_challenge(base: &str) -> Value {
    let url = format!("{base}/challenge");
    json!({ "type": "dns-persist-01", "url": url, "status": "pending", "issuer-domain-names": ["ca.example"] })
}

fn decode_payload(jws: &[u8]) -> Value {
    let decode = || {
        let jws: Value = serde_json::from_slice(jws).ok()?;
        serde_json::from_slice(&BASE64.decode(jws["payload"].as_str()?).ok()?).ok()
    };
    decode().unwrap_or_default()
}

impl MockAcmeState {
    fn respond(&mut self, base: &str, path: &str, payload: Value) -> MockResponse {
        if path == "/new-order" {
            self.new_orders.push(payload.clone());
        }
        if let Some(index) =
            self.scripted_responses.iter().position(|(prefix, _)| path.starts_with(prefix))
        {
            return self.scripted_responses.remove(index).1;
        }
        let (endpoint, resource_id) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let order_number = || resource_id.parse::<usize>().unwrap();
        let ok = |body: String| (200, String::new(), body);
        match endpoint {
            "directory" => ok(json!({
                "newNonce": format!("{base}/nonce"),
                "newAccount": format!("{base}/account"),
                "newOrder": format!("{base}/new-order"),
                "keyChange": format!("{base}/key-change"),
                "revokeCert": format!("{base}/revoke"),
                "renewalInfo": format!("{base}/renewal-info"),
                "meta": { "profiles": { "classic": "", "shortlived": "" } },
            })
            .to_string()),
            "revoke" => {
                self.revocations.push(payload);
                ok(String::new())
            }
            "nonce" => ok(String::new()),
            "account" => {
                self.contacts.push(payload["contact"].clone());
                let location = format!("location: {base}/account/{}\r\n", self.contacts.len());
                (
                    if resource_id.is_empty() { 201 } else { 200 },
                    location,
                    r#"{"status":"valid"}"#.into(),
                )
            }
            "key-change" => {
                let decode_field = |name: &str| -> Value {
                    let bytes = BASE64.decode(payload[name].as_str().unwrap()).unwrap();
                    serde_json::from_slice(&bytes).unwrap()
                };
                let old_key = decode_field("payload")["oldKey"].clone();
                self.key_changes.push((old_key, decode_field("protected")["jwk"].clone()));
                ok(String::new())
            }
            "new-order" => {
                let number = self.new_orders.len() - 1;
                (201, format!("location: {base}/order/{number}\r\n"), self.order_json(base, number))
            }
            "order" => ok(self.order_json(base, order_number())),
            "authorization" => ok(json!({
                "identifier": self.new_orders[order_number()]["identifiers"][0],
                "status": "pending",
                "challenges": [persistent_challenge(base)],
            })
            .to_string()),
            "challenge" => {
                self.awaits_persistent_challenge = false;
                ok(persistent_challenge(base).to_string())
            }
            "finalize" => {
                self.sign(order_number(), payload["csr"].as_str().unwrap());
                ok(self.order_json(base, order_number()))
            }
            "certificate" => ok(self.chain(order_number()).unwrap().to_owned()),
            "renewal-info" => {
                self.renewal_queries.push(resource_id.to_owned());
                let is_urgent = std::mem::take(&mut self.renew_next_immediately);
                let start = if is_urgent {
                    now_unix() - 3600
                } else {
                    now_unix() + self.validity_s * 2 / 3
                };
                let window = json!({ "start": format_date(start), "end": format_date(start + 2) });
                (
                    200,
                    "retry-after: 21600\r\n".into(),
                    json!({ "suggestedWindow": window }).to_string(),
                )
            }
            _ => panic!("a request for {path}"),
        }
    }

    fn chain(&self, number: usize) -> Option<&str> {
        self.chains
            .iter()
            .find(|(order_number, _)| *order_number == number)
            .map(|(_, chain)| chain.as_str())
    }

    /// Returns the JSON of an order. It echoes `replaces` and `profile` from the request.
    fn order_json(&mut self, base: &str, number: usize) -> String {
        let mut order = self.new_orders[number].clone();
        order["authorizations"] = json!([format!("{base}/authorization/{number}")]);
        order["finalize"] = format!("{base}/finalize/{number}").into();
        let is_pending =
            std::mem::take(&mut self.next_order_is_pending) || self.awaits_persistent_challenge;
        order["status"] = if is_pending { "pending" } else { "ready" }.into();
        if self.chain(number).is_some() {
            order["status"] = "valid".into();
            order["certificate"] = format!("{base}/certificate/{number}").into();
        }
        order.to_string()
    }

    /// Signs the CSR of an order. The serial number is 0x87 followed by the order's number, so its high bit is set and
    /// its DER encoding needs a leading zero byte.
    fn sign(&mut self, number: usize, csr_base64: &str) {
        let ca = RouteCa::create("mock", now_unix()).unwrap();
        let key = KeyPair::from_pem(ca.key_pem().expose()).unwrap();
        let issuer = Issuer::from_ca_cert_pem(ca.cert_pem(), key).unwrap();
        let der = BASE64.decode(csr_base64).unwrap().into();
        let mut csr = CertificateSigningRequestParams::from_der(&der).unwrap();
        let params = &mut csr.params;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_unix());
        params.not_after = params.not_before + Duration::from_secs(self.validity_s);
        params.serial_number = Some(SerialNumber::from_slice(&[0x87, number.try_into().unwrap()]));
        params.use_authority_key_identifier_extension = true;
        self.chains.push((number, csr.signed_by(&issuer).unwrap().pem() + ca.cert_pem()));
    }
}
