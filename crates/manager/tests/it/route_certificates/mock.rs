//! An ACME server for what Pebble lacks: renewal information (RFC 9773), profiles, rate limits and bad days.
//!
//! Every name is authorized already, and signatures are not checked.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use cluster_identity::routes::RouteCa;
use cluster_identity::{date, now_unix};
use rcgen::{CertificateSigningRequestParams, Issuer, KeyPair, SerialNumber};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::site::{Site, read_request, server_certificate};

/// Status, further header lines, and body.
pub type Answer = (u16, String, String);

#[derive(Default)]
pub struct Books {
    pub life_s: u64,
    /// The next certificate that is asked about is to be renewed at once.
    pub revokes_next: bool,
    /// The next answer about an order calls it pending.
    pub is_next_pending: bool,
    /// Given once each, to the next request whose path begins so.
    pub scripted: Vec<(&'static str, Answer)>,
    /// Payloads, also of refused requests.
    pub new_orders: Vec<Value>,
    pub contacts: Vec<Value>,
    /// The old and the new public key of each accepted key change.
    pub key_changes: Vec<(Value, Value)>,
    /// Identifiers of the certificates that were asked about.
    pub questions: Vec<String>,
    /// The payloads of accepted revocations.
    pub revocations: Vec<Value>,
    /// By the order's place in `new_orders`.
    chains: Vec<(usize, String)>,
}

pub struct Mock(Arc<Mutex<Books>>);

pub fn problem(status: u16, kind: &str, detail: &str, headers: &str) -> Answer {
    let kind = format!("urn:ietf:params:acme:error:{kind}");
    (
        status,
        headers.into(),
        json!({ "type": kind, "detail": detail, "status": status }).to_string(),
    )
}

impl Mock {
    /// The site orders from it from now on.
    pub async fn serving(site: &Site, life_s: u64) -> Self {
        let [root, chain, key] = server_certificate();
        let chain = vec![CertificateDer::from_pem_slice(chain.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        let config = ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("https://{}", listener.local_addr().unwrap());
        let books = Arc::new(Mutex::new(Books { life_s, ..Books::default() }));
        let (mock, directory) = (Self(books.clone()), format!("{base}/directory"));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut stream) = acceptor.accept(stream).await else { continue };
                let Some((path, body)) = read_request(&mut stream).await else { continue };
                let (status, headers, body) =
                    books.lock().unwrap().answer(&base, &path, payload(&body));
                let always = format!(
                    "connection: close\r\nreplay-nonce: n\r\ncontent-length: {}",
                    body.len()
                );
                let answer = format!("HTTP/1.1 {status} -\r\n{headers}{always}\r\n\r\n{body}");
                let _ = stream.write_all(answer.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        site.order_from(&directory, &root).await;
        mock
    }

    pub fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock().unwrap()
    }
}

fn payload(jws: &[u8]) -> Value {
    let read = || {
        let jws: Value = serde_json::from_slice(jws).ok()?;
        serde_json::from_slice(&BASE64.decode(jws["payload"].as_str()?).ok()?).ok()
    };
    read().unwrap_or_default()
}

impl Books {
    fn answer(&mut self, base: &str, path: &str, payload: Value) -> Answer {
        if path == "/new-order" {
            self.new_orders.push(payload.clone());
        }
        if let Some(place) = self.scripted.iter().position(|(start, _)| path.starts_with(start)) {
            return self.scripted.remove(place).1;
        }
        let (kind, rest) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let number = || rest.parse().unwrap();
        let ok = |body: String| (200, String::new(), body);
        match kind {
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
                (if rest.is_empty() { 201 } else { 200 }, location, r#"{"status":"valid"}"#.into())
            }
            "key-change" => {
                let part = |name: &str| -> Value {
                    let bytes = BASE64.decode(payload[name].as_str().unwrap()).unwrap();
                    serde_json::from_slice(&bytes).unwrap()
                };
                let old_key = part("payload")["oldKey"].clone();
                self.key_changes.push((old_key, part("protected")["jwk"].clone()));
                ok(String::new())
            }
            "new-order" => {
                let number = self.new_orders.len() - 1;
                (201, format!("location: {base}/order/{number}\r\n"), self.order(base, number))
            }
            "order" => ok(self.order(base, number())),
            "finalize" => {
                self.sign(number(), payload["csr"].as_str().unwrap());
                ok(self.order(base, number()))
            }
            "certificate" => ok(self.chain(number()).unwrap().to_owned()),
            "renewal-info" => {
                self.questions.push(rest.to_owned());
                let is_urgent = std::mem::take(&mut self.revokes_next);
                let start =
                    if is_urgent { now_unix() - 3600 } else { now_unix() + self.life_s * 2 / 3 };
                let window = json!({ "start": date(start), "end": date(start + 2) });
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
        self.chains.iter().find(|(of, _)| *of == number).map(|(_, chain)| chain.as_str())
    }

    /// It repeats `replaces` and `profile`.
    fn order(&mut self, base: &str, number: usize) -> String {
        let mut order = self.new_orders[number].clone();
        order["authorizations"] = json!([format!("{base}/authorization/{number}")]);
        order["finalize"] = format!("{base}/finalize/{number}").into();
        let is_pending = std::mem::take(&mut self.is_next_pending);
        order["status"] = if is_pending { "pending" } else { "ready" }.into();
        if self.chain(number).is_some() {
            order["status"] = "valid".into();
            order["certificate"] = format!("{base}/certificate/{number}").into();
        }
        order.to_string()
    }

    /// The serial number is 0x87 and the order's number: its first bit needs a zero byte before it.
    fn sign(&mut self, number: usize, request: &str) {
        let ca = RouteCa::create("mock", now_unix()).unwrap();
        let key = KeyPair::from_pem(ca.key_pem().expose()).unwrap();
        let issuer = Issuer::from_ca_cert_pem(ca.cert_pem(), key).unwrap();
        let der = BASE64.decode(request).unwrap().into();
        let mut request = CertificateSigningRequestParams::from_der(&der).unwrap();
        let params = &mut request.params;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_unix());
        params.not_after = params.not_before + Duration::from_secs(self.life_s);
        params.serial_number = Some(SerialNumber::from_slice(&[0x87, number.try_into().unwrap()]));
        params.use_authority_key_identifier_extension = true;
        self.chains.push((number, request.signed_by(&issuer).unwrap().pem() + ca.cert_pem()));
    }
}
