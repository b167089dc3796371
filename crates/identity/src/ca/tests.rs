use super::*;
use crate::testing::{DAY, ca, error_chain, member, member_issued_in_past, subject};
use crate::{Identity, LeafCertificate, Role, now_unix};

fn csr() -> String {
    KeyAndCsr::generate().unwrap().csr_pem
}

#[test]
fn ca_ignores_names_and_extensions_in_csr() {
    let ca = ca("clusterone");
    let now = now_unix();
    // The CSR requests another name, role and CA status. None of them may appear in the certificate.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["manager.evil.example".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::OrganizationalUnitName, "manager");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let request = params.serialize_request(&key).unwrap().pem().unwrap();
    let subject = subject(&ca, Role::Worker, "node1");
    let chain = ca.sign(request.as_bytes(), &subject, now, DAY).unwrap();

    let leaf = LeafCertificate::from_pem(&chain).unwrap();
    assert_eq!(leaf.subject, subject);
    assert_eq!(leaf.not_before, now - 3600);
    assert_eq!(leaf.not_after, now + DAY.as_secs());
    assert!(leaf.is_valid_at(now) && !leaf.is_valid_at(now + 2 * DAY.as_secs()));
    let ders = certificate::pem_to_der_chain(&chain).unwrap();
    assert_eq!(ders.len(), 2);
    assert_eq!(CaDigest::from_der(&ders[1]), ca.digest());
    let parsed = certificate::parse(&ders[0]).unwrap();
    assert!(!parsed.is_ca());
    let names = parsed.subject_alternative_name().unwrap().unwrap();
    let names: Vec<String> = names.value.general_names.iter().map(ToString::to_string).collect();
    assert_eq!(
        names,
        [
            "DNSName(worker.clusterone.cluster.internal)",
            "DNSName(node1.clusterone.cluster.internal)"
        ]
    );
}

#[test]
fn repeated_der_csr_gets_distinct_serial_numbers() {
    let ca = ca("clusterone");
    let der = pem::parse(csr()).unwrap().into_contents();
    let subject = subject(&ca, Role::Manager, "node1");
    let serial = || {
        let chain = ca.sign(&der, &subject, now_unix(), DAY).unwrap();
        let leaf = certificate::pem_to_der_chain(&chain).unwrap().remove(0);
        certificate::parse(&leaf).unwrap().raw_serial().to_vec()
    };
    assert_ne!(serial(), serial());
}

#[test]
fn root_is_valid_for_twenty_years() {
    let ca = ca("clusterone");
    let root = certificate::pem_to_der_chain(ca.cert_pem()).unwrap().remove(0);
    let root = certificate::parse(&root).unwrap();
    let years = (root.validity().not_after.timestamp() - now_unix().cast_signed()) / (365 * 86400);
    assert!((19..=20).contains(&years), "{years}");
    assert!(root.is_ca());
}

#[test]
fn reloaded_ca_signs_under_the_same_root() {
    let first = ca("clusterone");
    let second = ClusterCa::from_pem(first.cert_pem(), first.key_pem()).unwrap();
    assert_eq!(second.digest(), first.digest());
    assert_eq!(second.cluster_id(), "clusterone");
    let identity = second.issue(&subject(&second, Role::Admin, "root"), now_unix(), DAY).unwrap();
    let leaf = certificate::pem_to_der_chain(&identity.chain_pem).unwrap().remove(0);
    let roots = certificate::pem_to_der_chain(first.cert_pem()).unwrap();
    certificate::check_issued_by(&leaf, &roots).unwrap();
}

#[test]
fn corrupt_or_mismatched_ca_fails_to_load() {
    let (one, two) = (ca("clusterone"), ca("clustertwo"));
    let load_error = |cert: &str, key: &SecretPem| ClusterCa::from_pem(cert, key).err().unwrap();
    assert!(matches!(load_error(one.cert_pem(), two.key_pem()), CaError::RootKeyMismatch));
    assert!(matches!(load_error("garbage", one.key_pem()), CaError::RootCertificate(_)));
    let bad_key = SecretPem::new("garbage");
    assert!(matches!(load_error(one.cert_pem(), &bad_key), CaError::RootKey(_)));
    let identity = one.issue(&subject(&one, Role::Manager, "node1"), now_unix(), DAY).unwrap();
    assert!(matches!(load_error(&identity.chain_pem, &identity.key_pem), CaError::NotClusterCa));
}

#[test]
fn invalid_csrs_are_rejected() {
    let ca = ca("clusterone");
    let worker = subject(&ca, Role::Worker, "node1");
    let sign_error = |csr: &[u8]| ca.sign(csr, &worker, now_unix(), DAY).unwrap_err();
    assert!(matches!(sign_error(b"garbage"), CaError::BadRequest(_)));
    assert!(matches!(sign_error(b""), CaError::BadRequest(_)));
    assert!(matches!(sign_error(b"-----BEGIN nothing"), CaError::RequestNotPem(_)));
    assert!(matches!(sign_error(&vec![b'x'; 20_000]), CaError::RequestTooLarge { bytes: 20_000 }));

    // A CSR with an invalid signature does not prove possession of the key.
    let mut forged = pem::parse(csr()).unwrap().into_contents();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    assert!(matches!(sign_error(&forged), CaError::BadRequest(_)));

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let request = CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    assert!(matches!(sign_error(request.as_bytes()), CaError::UnsupportedKeyType));
}

#[test]
fn invalid_ids_and_foreign_cluster_are_rejected() {
    for id in ["", "UPPER", "a b", "a.b", "line\nbreak", &"x".repeat(64)] {
        assert!(matches!(ClusterCa::create(id, 0), Err(CaError::BadId { .. })), "{id:?}");
    }
    let ca = ca("clusterone");
    let bad = subject(&ca, Role::Worker, "no such/id");
    let error = ca.sign(csr().as_bytes(), &bad, now_unix(), DAY).unwrap_err();
    assert!(error_chain(&error).contains("node id"), "{error}");
    let foreign = Subject { cluster_id: "clustertwo".into(), ..subject(&ca, Role::Worker, "n") };
    let error = ca.sign(csr().as_bytes(), &foreign, now_unix(), DAY).unwrap_err();
    assert!(matches!(error, CaError::ClusterMismatch { .. }));
}

#[test]
fn cross_signed_ca_issues_valid_identities() {
    let (old, new) = (ca("0000000000001"), ca("0000000000001"));
    assert_ne!(old.common_name, new.common_name);
    let cross = old.cross_sign(&new, now_unix()).unwrap();
    let worker = member(&new, Role::Worker, "0000000000002");
    assert!(worker.is_issued_by(new.cert_pem()) && !worker.is_issued_by(old.cert_pem()));
    let trusted_cas = format!("{}{}", new.cert_pem(), old.cert_pem());
    let chain = format!("{}{cross}{}", worker.chain_pem, old.cert_pem());
    let worker = Identity::new(chain, worker.key_pem.clone(), trusted_cas).unwrap();
    assert_eq!(worker.ca_digests(), [new.digest(), old.digest()]);
    let other = ca("0000000000009");
    assert!(matches!(old.cross_sign(&other, now_unix()), Err(CaError::ClusterMismatch { .. })));
    let reloaded = ClusterCa::from_pem(new.cert_pem(), new.key_pem()).unwrap();
    assert_eq!(reloaded.common_name, new.common_name);
}

#[test]
fn expired_certificate_is_verified_by_signature() {
    let (ours, other) = (ca("0000000000001"), ca("0000000000001"));
    let expired = member_issued_in_past(&ours, Role::Worker, "0000000000002", DAY * 20);
    let signature = expired.sign(b"words").unwrap();
    let verify = |cas: &str, message: &[u8], signature: &[u8]| {
        LeafCertificate::verify(&expired.chain_pem, cas, message, signature)
    };
    let leaf = verify(ours.cert_pem(), b"words", &signature).unwrap();
    assert_eq!(leaf.subject, expired.subject());
    assert!(!leaf.is_valid_at(now_unix()));
    use crate::CertificateError::{BadSignature, UnknownIssuer};
    assert!(matches!(verify(other.cert_pem(), b"words", &signature), Err(UnknownIssuer)));
    assert!(matches!(verify(ours.cert_pem(), b"other", &signature), Err(BadSignature)));
    let impostor_signature = member(&ours, Role::Worker, "0000000000003").sign(b"words").unwrap();
    assert!(matches!(verify(ours.cert_pem(), b"words", &impostor_signature), Err(BadSignature)));
}

#[test]
fn join_key_is_reused_unless_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("joining.pem");
    let first = KeyAndCsr::load_or_generate(&path).unwrap();
    let reloaded = KeyAndCsr::load_or_generate(&path).unwrap();
    assert_eq!(first.csr_pem, reloaded.csr_pem);
    assert_eq!(first.key_pem.expose(), reloaded.key_pem.expose());
    let ca = ca("clusterone");
    let subject = subject(&ca, Role::Worker, "node1");
    let chain = ca.sign(reloaded.csr_pem.as_bytes(), &subject, now_unix(), DAY).unwrap();
    Identity::new(chain, reloaded.key_pem, ca.cert_pem().to_owned()).unwrap();

    let intact = std::fs::read_to_string(&path).unwrap();
    let intact = intact.as_bytes();
    for damaged in
        [b"".as_slice(), b"nonsense", b"\xff", &intact[..intact.len() / 2], &intact[40..]]
    {
        std::fs::write(&path, damaged).unwrap();
        assert_ne!(
            KeyAndCsr::load_or_generate(&path).unwrap().csr_pem,
            first.csr_pem,
            "{damaged:?}"
        );
    }
}

#[test]
fn node_id_depends_on_key_name_and_csr() {
    let (key, other_key) = (ca("one").key_pem().clone(), ca("one").key_pem().clone());
    let id = derive_node_id(&key, "w1", b"request");
    assert_eq!(id, derive_node_id(&key, "w1", b"request"));
    for changed in [
        derive_node_id(&other_key, "w1", b"request"),
        derive_node_id(&key, "w", b"1request"),
        derive_node_id(&key, "w1", b"another"),
    ] {
        assert_ne!(id, changed);
    }
}

#[test]
fn user_certificate_has_name_and_admin_subject() {
    let ca = ca("clusterone");
    let subject = subject(&ca, Role::Admin, "user1");
    let chain =
        ca.sign_for_user(csr().as_bytes(), &subject, Some("anna.b"), now_unix(), DAY).unwrap();
    let leaf = LeafCertificate::from_pem(&chain).unwrap();
    assert_eq!((leaf.user.as_deref(), leaf.subject), (Some("anna.b"), subject.clone()));
    let chain = ca.sign(csr().as_bytes(), &subject, now_unix(), DAY).unwrap();
    assert_eq!(LeafCertificate::from_pem(&chain).unwrap().user, None);
}
