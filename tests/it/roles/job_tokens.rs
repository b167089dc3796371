//! CI jobs log in with the tokens of a mock of GitHub's issuer, and reach the cluster only through port 443.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use cluster_lab::ExecTarget;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::wait::eventually;
use cluster_tests::{Cluster, CommandOutput, install};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};

use super::words;
use crate::routes::CertificateFiles;

const API_HOST: &str = "ci.team.internal";
const BEARER: &str = "bearer-of-the-job";

fn openssl(line: &str, input: &[u8]) -> Vec<u8> {
    let mut command = Command::new("openssl");
    let mut child = command
        .args(words(line))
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
struct MockIssuer {
    url: String,
    ca: String,
    key: PathBuf,
    /// The claims in which the next job differs from a push to `main`.
    job: Arc<Mutex<Value>>,
}

impl MockIssuer {
    fn start(cluster: &Cluster) -> Self {
        let (address, key) =
            (cluster.address("worker-1"), cluster.lab().dir().join("issuer-rsa.key"));
        openssl(&format!("genrsa -out {} 2048", key.display()), b"");
        let ca = CertificateFiles::create_ca(cluster, "issuer-ca");
        let files = ca.sign("issuer", &format!("IP:{address}"));
        let listener =
            cluster.lab().in_netns("worker-1", || TcpListener::bind("0.0.0.0:0")).unwrap().unwrap();
        let url = format!("https://{address}:{}", listener.local_addr().unwrap().port());
        let chain = vec![CertificateDer::from_pem_file(&files.certificate).unwrap()];
        let builder = rustls::ServerConfig::builder_with_provider(
            rustls::crypto::ring::default_provider().into(),
        );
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

    fn token(&self, audience: &str, algorithm: &str, key: &Path) -> String {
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

/// Runs a command in a job, which has no route to the manager.
fn run_in_job(cluster: &Cluster, issuer: &MockIssuer, line: &str) -> CommandOutput {
    let (lab, manager) = (cluster.lab(), cluster.address("manager-1"));
    let command = format!(
        "env -u CLUSTERCTL_CONTEXT_FILE NO_PROXY=* CLUSTERCTL_SETTLE=100ms CLUSTERCTL_CONFIG={}/job SSL_CERT_FILE={} \
         ACTIONS_ID_TOKEN_REQUEST_URL={}/token?api-version=2.0 ACTIONS_ID_TOKEN_REQUEST_TOKEN={BEARER} {}/{line}",
        lab.dir().display(),
        issuer.ca,
        issuer.url,
        install::bin_dir().display()
    );
    let route = |verb: &str| {
        assert!(
            lab.exec(ExecTarget::Client, &words(&format!("ip route {verb} prohibit {manager}")))
                .unwrap()
                .success()
        )
    };
    route("add");
    let output = lab.exec_output(ExecTarget::Client, &words(&command)).unwrap().into();
    route("del");
    output
}

#[test]
fn job_deploys_through_port_443_only_with_a_fitting_token() {
    let cluster = Cluster::up("job-tokens", 1, 1);
    let (issuer, dir) = (MockIssuer::start(&cluster), cluster.lab().dir());
    let mut hosts = std::fs::OpenOptions::new().append(true).open(dir.join("hosts")).unwrap();
    writeln!(hosts, "{} {API_HOST}", cluster.address("worker-1")).unwrap();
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

    let run = |line: &str| run_in_job(&cluster, &issuer, line);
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
