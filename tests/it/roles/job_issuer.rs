//! A mock of the token issuer of GitHub Actions, and the environment of its jobs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use cluster_lab::ExecTarget;
use cluster_tests::certificates::CertificateFiles;
use cluster_tests::{Cluster, CommandOutput, install};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

pub const API_HOST: &str = "ci.team.internal";
const BEARER: &str = "bearer-of-the-job";

pub fn openssl(line: &str, input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("openssl");
    let mut child = command
        .args(line.split(' '))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap().stdout
}

/// An issuer that signs with OpenSSL, and serves its keys and the tokens of jobs as GitHub does.
#[derive(Clone)]
pub struct MockIssuer {
    pub url: String,
    pub ca: String,
    pub key: PathBuf,
    /// The claims in which the next job differs from a push to `main`.
    pub job: Arc<Mutex<Value>>,
}

impl MockIssuer {
    /// Also lets clients resolve [`API_HOST`].
    pub fn start(cluster: &Cluster) -> Self {
        let (address, key) =
            (cluster.address("worker-1"), cluster.lab().dir().join("issuer-rsa.key"));
        openssl(&format!("genrsa -out {} 2048", key.display()), b"");
        let hosts =
            std::fs::OpenOptions::new().append(true).open(cluster.lab().dir().join("hosts"));
        writeln!(hosts.unwrap(), "{address} {API_HOST}").unwrap();
        let ca = CertificateFiles::create_ca(cluster, "issuer-ca");
        let files = ca.sign("issuer", &format!("IP:{address}"));
        let listener =
            cluster.lab().in_netns("worker-1", || TcpListener::bind("0.0.0.0:0")).unwrap().unwrap();
        let url = format!("https://{address}:{}", listener.local_addr().unwrap().port());
        let chain = vec![CertificateDer::from_pem_file(&files.certificate).unwrap()];
        let builder =
            rustls::ServerConfig::builder_with_provider(cluster_identity::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(
            builder
                .with_single_cert(chain, PrivateKeyDer::from_pem_file(&files.key).unwrap())
                .unwrap(),
        );
        let issuer = Self { url, ca: ca.certificate, key, job: Arc::new(Mutex::new(json!({}))) };
        let server = issuer.clone();
        std::thread::spawn(move || {
            for tcp in listener.incoming().flatten() {
                let mut tls = rustls::StreamOwned::new(
                    rustls::ServerConnection::new(config.clone()).unwrap(),
                    tcp,
                );
                let head = BufReader::new(&mut tls)
                    .lines()
                    .map_while(Result::ok)
                    .take_while(|line| !line.is_empty());
                let body = server.respond(&Vec::from_iter(head).join(" ")).to_string();
                drop(write!(
                    tls,
                    "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                ));
            }
        });
        issuer
    }

    /// Runs a shell script as a step of a job, which has no route to the manager.
    pub fn run_step(&self, cluster: &Cluster, script: &str) -> CommandOutput {
        let (lab, manager) = (cluster.lab(), cluster.address("manager-1"));
        let (dir, programs) = (lab.dir().display(), install::bin_dir());
        let programs = programs.display();
        let script = format!(
            "unset CLUSTERCTL_CONTEXT_FILE; cd {dir}; export PATH={programs}:$PATH NO_PROXY='*' CLUSTERCTL_CONFIG={dir}/job \
             SSL_CERT_FILE={} ACTIONS_ID_TOKEN_REQUEST_URL='{}/token?api-version=2.0' ACTIONS_ID_TOKEN_REQUEST_TOKEN={BEARER}\n{script}",
            self.ca, self.url,
        );
        let route = |verb| {
            let command = ["ip", "route", verb, "prohibit", &manager.to_string()];
            assert!(lab.exec(ExecTarget::Client, &command).unwrap().success());
        };
        route("add");
        let output = lab.exec_output(ExecTarget::Client, &["bash", "-ec", &script]).unwrap().into();
        route("del");
        output
    }

    fn respond(&self, head: &str) -> Value {
        match head.split(' ').nth(1).unwrap_or_default() {
            "/.well-known/openid-configuration" => {
                json!({"issuer": self.url, "jwks_uri": format!("{}/keys", self.url)})
            }
            "/keys" => {
                let modulus = String::from_utf8(openssl(
                    &format!("rsa -in {} -noout -modulus", self.key.display()),
                    b"",
                ))
                .unwrap();
                let n = BASE64
                    .encode(hex::decode(modulus.trim().trim_start_matches("Modulus=")).unwrap());
                json!({"keys": [{"kty": "EC", "kid": "other"}, {"kty": "RSA", "use": "sig", "kid": "one", "n": n, "e": "AQAB"}]})
            }
            path => match path
                .strip_prefix("/token?api-version=2.0&audience=")
                .filter(|_| head.contains(BEARER))
            {
                Some(audience) => json!({"value": self.token(audience, "RS256", &self.key)}),
                None => json!({}),
            },
        }
    }

    pub fn token(&self, audience: &str, algorithm: &str, key: &Path) -> String {
        let now = cluster_identity::now_unix();
        let mut claims = json!({
            "iss": self.url, "aud": audience, "exp": now + 300, "nbf": now - 5, "jti": rand::random::<u64>().to_string(),
            "repository": "me/shop", "repository_id": "7", "ref": "refs/heads/main", "event_name": "push", "run_id": "99", "actor": "octo",
        });
        claims
            .as_object_mut()
            .unwrap()
            .extend(self.job.lock().unwrap().as_object().unwrap().clone());
        let message = [json!({"alg": algorithm, "typ": "JWT", "kid": "one"}), claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        let signer = match algorithm {
            "none" => return format!("{message}."),
            "HS256" => "-sha256 -hmac one".to_owned(),
            _ => format!("-sha{} -sign {}", &algorithm[2..], key.display()),
        };
        format!(
            "{message}.{}",
            BASE64.encode(openssl(&format!("dgst -binary {signer}"), message.as_bytes()))
        )
    }
}
