//! What `--…-add` and `--…-rm` do to each kind of list.

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_model::network::{DEFAULT, is_reserved};
use cluster_pb::types::v1 as pb;

use crate::commands::service::removal::{missing, remove, replace};

/// The values of one pair of flags. Removals are applied first.
pub struct Edit<T> {
    /// For errors.
    pub remove_flag: String,
    pub removed: Vec<String>,
    pub added: Vec<T>,
}

impl<T> Edit<T> {
    fn remove(&self, list: &mut Vec<T>, is_named: impl Fn(&T, &str) -> bool) -> Result<(), Error> {
        let mut names = self.removed.iter();
        names
            .try_for_each(|name| remove(&self.remove_flag, list, name, |item| is_named(item, name)))
    }

    /// Appends each added item, in place of those that are the same.
    fn add(self, list: &mut Vec<T>, is_same: impl Fn(&T, &T) -> bool) {
        for added in self.added {
            list.retain(|item| !is_same(item, &added));
            list.push(added);
        }
    }

    /// For lists that have one item of each name.
    pub fn by_name(self, list: &mut Vec<T>, name_of: fn(&T) -> &str) -> Result<(), Error> {
        self.remove(list, |item, name| name_of(item) == name)?;
        self.add(list, |item, added| name_of(item) == name_of(added));
        Ok(())
    }
}

pub fn texts(list: &mut Vec<String>, edit: Edit<String>) -> Result<(), Error> {
    replace(&edit.remove_flag, list, &edit.removed, &edit.added)
}

pub fn pairs(
    map: &mut BTreeMap<String, String>,
    edit: Edit<(String, String)>,
) -> Result<(), Error> {
    for key in &edit.removed {
        map.remove(key).ok_or_else(|| missing(&edit.remove_flag, key))?;
    }
    map.extend(edit.added);
    Ok(())
}

/// One name may have several addresses.
pub fn hosts(hosts: &mut Vec<pb::HostEntry>, edit: Edit<pb::HostEntry>) -> Result<(), Error> {
    edit.remove(hosts, |host, name| host.name == name)?;
    edit.add(hosts, PartialEq::eq);
    Ok(())
}

/// Secrets or configs that are mounted as files. They share one list with each other, and with secrets in variables.
pub fn files(
    kind: pb::FileKind,
    files: &mut Vec<pb::FileUse>,
    edit: Edit<pb::FileUse>,
) -> Result<(), Error> {
    let is_named = |using: &pb::FileUse, name: &str| {
        using.kind() == kind && using.name == name && using.variable.is_empty()
    };
    edit.remove(files, is_named)?;
    edit.add(files, |using, added| is_named(using, &added.name));
    Ok(())
}

/// A service that names no network is in `default`, and stays there when it is added to another.
pub fn networks(
    networks: &mut Vec<pb::NetworkAttachment>,
    edit: Edit<pb::NetworkAttachment>,
) -> Result<(), Error> {
    if edit.added.is_empty() && edit.removed.is_empty() {
        return Ok(());
    }
    let usual = pb::NetworkAttachment { network: DEFAULT.to_owned(), aliases: Vec::new() };
    if networks.is_empty() {
        networks.push(usual.clone());
    }
    edit.remove(networks, |one, name| one.network == name)?;
    if edit.added.iter().chain(&*networks).any(|one| is_reserved(&one.network)) {
        // A reserved name such as `none` excludes all other networks: the new replaces the old.
        networks.retain(|one| !is_reserved(&one.network));
        if edit.added.iter().any(|one| is_reserved(&one.network)) {
            networks.clear();
        }
    }
    for added in &edit.added {
        match networks.iter_mut().find(|one| one.network == added.network) {
            Some(known) => known.clone_from(added),
            None => networks.push(added.clone()),
        }
    }
    if networks.is_empty() {
        let message = "--network-rm: a service is always in a network";
        return Err(Error::usage(message).hint("add it to another one with --network-add"));
    }
    if *networks == [usual] {
        networks.clear();
    }
    Ok(())
}

/// Undoes the opposite flag if that named the capability; then neither list has it.
pub fn move_capability(capability: String, from: &mut Vec<String>, to: &mut Vec<String>) {
    if from.contains(&capability) {
        from.retain(|other| *other != capability);
    } else if !to.contains(&capability) {
        to.push(capability);
    }
}
