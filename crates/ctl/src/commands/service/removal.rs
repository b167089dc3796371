//! What the `--…-rm` flags of `service update` share.

use cluster_client::Error;

/// Removes the texts in `gone`, then appends those in `new` that are not there yet.
pub fn replace(
    flag: &str,
    list: &mut Vec<String>,
    gone: &[String],
    new: &[String],
) -> Result<(), Error> {
    for removed in gone {
        remove(flag, list, removed, |other| other == removed)?;
    }
    for added in new {
        if !list.contains(added) {
            list.push(added.clone());
        }
    }
    Ok(())
}

/// Removing what is not there is most likely a typing mistake.
pub fn remove<T>(
    flag: &str,
    list: &mut Vec<T>,
    what: &impl std::fmt::Display,
    is_it: impl Fn(&T) -> bool,
) -> Result<(), Error> {
    let before = list.len();
    list.retain(|item| !is_it(item));
    if list.len() == before { Err(missing(flag, what)) } else { Ok(()) }
}

pub fn missing(flag: &str, what: &impl std::fmt::Display) -> Error {
    Error::refused(format!("{flag}: the service has no `{what}`"))
        .hint("`clusterctl service inspect` shows what it has")
}
