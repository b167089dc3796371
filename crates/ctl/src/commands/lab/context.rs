//! Maintains the current user's contexts that point to a lab (a test cluster on this host). As in kubectl, a *context*
//! holds the addresses and credentials for one cluster.

use cluster_client::Error;
use cluster_client::contexts::{self, ADMIN_FILE, Store};
use cluster_identity::{Context, LeafCertificate};
use cluster_lab::{Lab, default_labs_dir};

/// Stores the lab's context under the lab's name and makes it current. An existing context of that name is overwritten,
/// because an earlier lab of the same name was a different cluster.
pub fn import(lab: &Lab) -> Result<(), Error> {
    let mut context = contexts::load(&lab.context_file())?;
    context.name = lab.name().to_owned();
    let store = Store::of_user()?;
    store.save(&context, true)?;
    store.set_current(&context.name)
}

/// Returns the manager addresses that are reachable from this host, if the cluster is a local lab. The managers' own
/// files contain lab-internal addresses, which outside the lab may belong to other hosts.
pub fn local_manager_addresses(cluster_id: &str) -> Option<Vec<String>> {
    let labs = Lab::all_in(&default_labs_dir()).unwrap_or_default();
    let lab_contexts = labs.iter().filter_map(|lab| contexts::load(&lab.context_file()).ok());
    lab_contexts
        .into_iter()
        .find(|context| context.cluster_id == cluster_id)
        .map(|context| context.managers)
}

/// Copies the credentials of the newest `admin.json` in the managers' data directories into the contexts whose
/// credentials are older, which happens after a revocation or a CA rotation. A context that cannot be written is left
/// unchanged, and fails when it is next used.
pub fn renew_credentials(lab: &Lab) {
    let nodes = lab.status().unwrap_or_default();
    let paths = nodes.iter().map(|node| lab.data_path(&node.name).join(ADMIN_FILE));
    let newest = paths.filter_map(|path| contexts::load(&path).ok()).max_by_key(admin_not_before);
    let Some(newest) = newest else { return };
    for path in [lab.context_file(), lab.client_context_file()] {
        if let Some(renewed) =
            contexts::load(&path).ok().and_then(|old| with_newer_credentials(&old, &newest))
        {
            let _ = contexts::write(&path, &renewed);
        }
    }
    let _ = for_each_context(&newest.cluster_id, |store, old| {
        match with_newer_credentials(&old, &newest) {
            Some(renewed) => store.save(&renewed, true),
            None => Ok(()),
        }
    });
}

/// Returns `old` with the credentials of `newest`, if `old` is an older copy of `admin.json`. Its name and addresses
/// are kept.
fn with_newer_credentials(old: &Context, newest: &Context) -> Option<Context> {
    // Certificate times have a resolution of one second, so an equal time counts as older.
    let is_older = admin_not_before(old).is_some_and(|old| Some(old) <= admin_not_before(newest));
    let Context { ca_pem, chain_pem, key_pem, .. } = newest.clone();
    (is_older && old.chain_pem != chain_pem).then(|| Context {
        ca_pem,
        chain_pem,
        key_pem,
        ..old.clone()
    })
}

/// Returns the start of the validity of the context's certificate, or `None` if the certificate was issued to a named
/// user and not for an `admin.json`.
fn admin_not_before(context: &Context) -> Option<u64> {
    let leaf = LeafCertificate::from_pem(&context.chain_pem).ok()?;
    leaf.user.is_none().then_some(leaf.not_before)
}

/// Renews the credentials of the lab's contexts, and updates their manager addresses. An address changes if another
/// process took its port while the lab was stopped.
pub fn refresh_contexts(lab: &Lab) -> Result<(), Error> {
    renew_credentials(lab);
    let lab_context = contexts::load(&lab.context_file())?;
    for_each_context(&lab_context.cluster_id, |store, context| {
        if context.managers == lab_context.managers {
            Ok(())
        } else {
            store.save(&Context { managers: lab_context.managers.clone(), ..context }, true)
        }
    })
}

/// Removes all contexts that point to a deleted cluster, regardless of their names.
pub fn remove_all(cluster_id: &str) -> Result<(), Error> {
    for_each_context(cluster_id, |store, context| store.remove(&context.name))
}

fn for_each_context(
    cluster_id: &str,
    action: impl Fn(&Store, Context) -> Result<(), Error>,
) -> Result<(), Error> {
    let store = Store::of_user()?;
    for name in store.names()? {
        // Skip a context that cannot be read: its cluster is unknown.
        let Ok(context) = store.load(&name) else { continue };
        // When running as root with another user's home directory, do not modify that user's files.
        if context.cluster_id == cluster_id && contexts::is_kept_here(&store.path(&name)) {
            action(&store, Context { name, ..context })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cluster_identity::{Identity, KeyAndCsr, Role, Subject, now_unix};

    use super::*;
    use crate::testing::ca;

    #[test]
    fn only_older_copies_of_admin_json_are_renewed() {
        let authority = ca("c1");
        let new_context = |name: &str, user: Option<&str>, days_ago: u64| {
            let key = KeyAndCsr::generate().unwrap();
            let subject = Subject {
                role: Role::Admin,
                node_id: format!("a{days_ago}"),
                cluster_id: "c1".into(),
            };
            let (issued_at, validity) =
                (now_unix() - days_ago * 86_400, Duration::from_secs(90 * 86_400));
            let csr = key.csr_pem.as_bytes();
            let chain = authority.sign_for_user(csr, &subject, user, issued_at, validity).unwrap();
            let identity = Identity::new(chain, key.key_pem, authority.cert_pem().to_owned());
            Context::new(name, vec![format!("127.0.0.1:10{days_ago}")], &identity.unwrap()).unwrap()
        };
        let newest = new_context("cluster", None, 1);
        let updated = with_newer_credentials(&new_context("lab", None, 9), &newest)
            .expect("an older copy is renewed");
        assert_eq!((updated.name.as_str(), &*updated.managers[0]), ("lab", "127.0.0.1:109"));
        assert_eq!(updated.identity().unwrap().node_id, "a1");
        assert!(with_newer_credentials(&new_context("lab", Some("anna"), 9), &newest).is_none());
        assert!(with_newer_credentials(&new_context("lab", None, 0), &newest).is_none());
        assert!(
            with_newer_credentials(&newest, &newest).is_none(),
            "a current copy is not rewritten"
        );
    }
}
