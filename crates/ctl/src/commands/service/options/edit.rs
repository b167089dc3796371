//! Applies `--…-add` and `--…-rm` flags to each kind of list.

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_model::network::{DEFAULT_NETWORK, is_reserved};
use cluster_pb::types::v1 as pb;

use crate::commands::service::removal::{not_found_error, remove, remove_and_add};

/// The values of one pair of `--…-add` and `--…-rm` flags. Removals are applied first.
pub struct ListEdit<T> {
    /// The name of the `--…-rm` flag, for error messages.
    pub remove_flag: String,
    pub removed: Vec<String>,
    pub added: Vec<T>,
}

impl<T> ListEdit<T> {
    fn remove(&self, list: &mut Vec<T>, has_name: impl Fn(&T, &str) -> bool) -> Result<(), Error> {
        let mut names = self.removed.iter();
        names
            .try_for_each(|name| remove(&self.remove_flag, list, name, |item| has_name(item, name)))
    }

    /// Appends each added item, after removing the existing items that it matches.
    fn add(self, list: &mut Vec<T>, is_same: impl Fn(&T, &T) -> bool) {
        for added in self.added {
            list.retain(|item| !is_same(item, &added));
            list.push(added);
        }
    }

    /// Applies the edit to a list whose items have unique names.
    pub fn apply_by_name(self, list: &mut Vec<T>, name_of: fn(&T) -> &str) -> Result<(), Error> {
        self.remove(list, |item, name| name_of(item) == name)?;
        self.add(list, |item, added| name_of(item) == name_of(added));
        Ok(())
    }
}

/// Edits a list of strings, without adding duplicates.
pub fn strings(list: &mut Vec<String>, edit: ListEdit<String>) -> Result<(), Error> {
    remove_and_add(&edit.remove_flag, list, &edit.removed, &edit.added)
}

/// Edits a map. Removals name the keys.
pub fn map_entries(
    map: &mut BTreeMap<String, String>,
    edit: ListEdit<(String, String)>,
) -> Result<(), Error> {
    for key in &edit.removed {
        map.remove(key).ok_or_else(|| not_found_error(&edit.remove_flag, key))?;
    }
    map.extend(edit.added);
    Ok(())
}

/// Edits `/etc/hosts` entries. A name may have several addresses.
pub fn hosts(hosts: &mut Vec<pb::HostEntry>, edit: ListEdit<pb::HostEntry>) -> Result<(), Error> {
    edit.remove(hosts, |host, name| host.name == name)?;
    edit.add(hosts, PartialEq::eq);
    Ok(())
}

/// Edits the secrets or configs that are mounted as files. `files` holds both kinds, and also the secrets that are
/// passed as environment variables.
pub fn files(
    kind: pb::FileKind,
    files: &mut Vec<pb::FileUse>,
    edit: ListEdit<pb::FileUse>,
) -> Result<(), Error> {
    let has_name = |file: &pb::FileUse, name: &str| {
        file.kind() == kind && file.name == name && file.variable.is_empty()
    };
    edit.remove(files, has_name)?;
    edit.add(files, |file, added| has_name(file, &added.name));
    Ok(())
}

/// Edits network attachments. A service without attachments is in `default`, and stays there when it joins another
/// network.
pub fn networks(
    networks: &mut Vec<pb::NetworkAttachment>,
    edit: ListEdit<pb::NetworkAttachment>,
) -> Result<(), Error> {
    if edit.added.is_empty() && edit.removed.is_empty() {
        return Ok(());
    }
    let default_network =
        pb::NetworkAttachment { network: DEFAULT_NETWORK.to_owned(), aliases: Vec::new() };
    if networks.is_empty() {
        networks.push(default_network.clone());
    }
    edit.remove(networks, |entry, name| entry.network == name)?;
    if edit.added.iter().chain(&*networks).any(|entry| is_reserved(&entry.network)) {
        // A reserved name such as `none` excludes all other networks, so if one is present or added, the added networks
        // replace the existing ones.
        networks.retain(|entry| !is_reserved(&entry.network));
        if edit.added.iter().any(|entry| is_reserved(&entry.network)) {
            networks.clear();
        }
    }
    for added in &edit.added {
        match networks.iter_mut().find(|entry| entry.network == added.network) {
            Some(existing) => existing.clone_from(added),
            None => networks.push(added.clone()),
        }
    }
    if networks.is_empty() {
        let message = "--network-rm: a service is always in a network";
        return Err(Error::usage(message).hint("add it to another one with --network-add"));
    }
    if *networks == [default_network] {
        networks.clear();
    }
    Ok(())
}

/// Applies `--cap-add` or `--cap-drop` in an update. If the opposite flag's list has the capability, the two flags
/// cancel out, and it is removed from that list. Otherwise it is added to `own_list`.
pub fn cancel_or_add_capability(
    capability: String,
    opposite_list: &mut Vec<String>,
    own_list: &mut Vec<String>,
) {
    if opposite_list.contains(&capability) {
        opposite_list.retain(|other| *other != capability);
    } else if !own_list.contains(&capability) {
        own_list.push(capability);
    }
}
