//! The contexts of this user that lead to a lab.

use cluster_client::Error;
use cluster_client::contexts::{self, ADMIN_FILE, Store};
use cluster_identity::{Context, Leaf};
use cluster_lab::{Lab, default_base};

/// Keeps the lab's context under the lab's name and makes it the current one. A lab of that name from
/// before was another cluster; its context is worthless.
pub fn adopt(lab: &Lab) -> Result<(), Error> {
    let mut context = contexts::load(&lab.context_file())?;
    context.name = lab.name().to_owned();
    let store = Store::of_user()?;
    store.save(&context, true)?;
    store.set_current(&context.name)
}

/// The addresses of a cluster's managers as this machine reaches them, if the cluster is a local lab. The managers' own
/// files name addresses inside the lab, which may belong to other machines outside it.
pub fn managers_from_here(cluster_id: &str) -> Option<Vec<String>> {
    let labs = Lab::all_in(&default_base()).unwrap_or_default();
    let known = labs.iter().filter_map(|lab| contexts::load(&lab.context_file()).ok());
    known.into_iter().find(|own| own.cluster_id == cluster_id).map(|own| own.managers)
}

/// Renews contexts that are copies of an old `admin.json`: it was revoked, or the CA was replaced, and managers keep a
/// valid one in their folders. A context that cannot be written stays as it is; its next use reports the error.
pub fn renew(lab: &Lab) {
    let nodes = lab.status().unwrap_or_default();
    let kept = nodes.iter().map(|node| lab.data_path(&node.name).join(ADMIN_FILE));
    let newest = kept.filter_map(|path| contexts::load(&path).ok()).max_by_key(begin);
    let Some(newest) = newest else { return };
    for path in [lab.context_file(), lab.client_context_file()] {
        if let Some(renewed) = contexts::load(&path).ok().and_then(|old| renewed(&old, &newest)) {
            let _ = contexts::write(&path, &renewed);
        }
    }
    let _ = each(&newest.cluster_id, |store, old| match renewed(&old, &newest) {
        Some(renewed) => store.save(&renewed, true),
        None => Ok(()),
    });
}

/// Where it leads stays what it is.
fn renewed(old: &Context, newest: &Context) -> Option<Context> {
    // Dates of certificates have no parts of seconds.
    let is_older = begin(old).is_some_and(|old| Some(old) <= begin(newest));
    let Context { ca_pem, chain_pem, key_pem, .. } = newest.clone();
    (is_older && old.chain_pem != chain_pem).then(|| Context {
        ca_pem,
        chain_pem,
        key_pem,
        ..old.clone()
    })
}

/// Since when the certificate is valid; none: it is of a user, and not of an `admin.json`.
fn begin(context: &Context) -> Option<u64> {
    let leaf = Leaf::from_pem(&context.chain_pem).ok()?;
    leaf.user.is_none().then_some(leaf.not_before)
}

/// Writes the current addresses of the lab's managers into contexts: a port may have been taken while the lab was off.
pub fn refresh(lab: &Lab) -> Result<(), Error> {
    renew(lab);
    let own = contexts::load(&lab.context_file())?;
    each(&own.cluster_id, |store, context| match context.managers == own.managers {
        true => Ok(()),
        false => store.save(&Context { managers: own.managers.clone(), ..context }, true),
    })
}

/// The cluster is no more; contexts that lead to it are worthless, under whatever name.
pub fn forget(cluster_id: &str) -> Result<(), Error> {
    each(cluster_id, |store, context| store.remove(&context.name))
}

fn each(cluster_id: &str, act: impl Fn(&Store, Context) -> Result<(), Error>) -> Result<(), Error> {
    let store = Store::of_user()?;
    for name in store.names()? {
        // One that cannot be read is not ours to judge.
        let Ok(context) = store.load(&name) else { continue };
        // Root with a user's home leaves the user's files alone.
        if context.cluster_id == cluster_id && contexts::is_kept_here(&store.path(&name)) {
            act(&store, Context { name, ..context })?;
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
    fn only_older_copies_of_admin_json_are_brought_back() {
        let authority = ca("c1");
        let made = |name: &str, user: Option<&str>, days_ago: u64| {
            let key = KeyAndCsr::generate().unwrap();
            let subject = Subject {
                role: Role::Admin,
                node_id: format!("a{days_ago}"),
                cluster_id: "c1".into(),
            };
            let (at, validity) = (now_unix() - days_ago * 86_400, Duration::from_secs(90 * 86_400));
            let csr = key.csr_pem.as_bytes();
            let chain = authority.sign_for(csr, &subject, user, at, validity).unwrap();
            let identity = Identity::new(chain, key.key_pem, authority.cert_pem().to_owned());
            Context::new(name, vec![format!("127.0.0.1:10{days_ago}")], &identity.unwrap()).unwrap()
        };
        let newest = made("cluster", None, 1);
        let back = renewed(&made("lab", None, 9), &newest).expect("it is older");
        assert_eq!((back.name.as_str(), &*back.managers[0]), ("lab", "127.0.0.1:109"));
        assert_eq!(back.identity().unwrap().node_id, "a1");
        assert!(renewed(&made("lab", Some("anna"), 9), &newest).is_none());
        assert!(renewed(&made("lab", None, 0), &newest).is_none());
        assert!(renewed(&newest, &newest).is_none(), "nothing is written for nothing");
    }
}
