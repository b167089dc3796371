//! Names of set-aside data, such as `db/1~7`, and its removal by `volume rm` and `volume reset`.

use cluster_client::Error;
use cluster_input::quote::shown;
use cluster_pb::control::v1::RemoveSetAsideRequest;
use cluster_values::digits;

use super::part;
use crate::invocation::Invocation;

/// Splits `db/1~7` into the part and the number. None: the text names no set-aside data.
pub fn parse(text: &str) -> Result<Option<(&str, u64)>, Error> {
    let Some((named, number)) = text.split_once('~') else { return Ok(None) };
    let number = digits(number).ok_or_else(|| {
        Error::usage(format!("`{}` is not VOLUME/PART~NUMBER", shown(text)))
            .hint("`clusterctl volume inspect` shows what was set aside, such as db/1~7")
    })?;
    Ok(Some((named, number)))
}

pub async fn remove(named: &str, number: u64, invocation: &mut Invocation) -> Result<(), Error> {
    let (volume, part) = part(named);
    let request = RemoveSetAsideRequest { volume, part, number };
    let removed = invocation.client()?.remove_set_aside(request).await?;
    invocation.printer.data(&removed.name)
}
