//! Determines the minimum release that supports a message. The protobuf option `since` names the release that
//! introduced a field.

use prost::Name;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A field that has the option `since`, or whose message type contains such a field.
struct VersionedField {
    message: &'static str,
    number: u32,
    name: &'static str,
    /// The value of the option `since`, or 0 if the field does not have it.
    since: u32,
    is_repeated: bool,
    /// The field's message type, or an empty string for a scalar.
    type_name: &'static str,
}

const VERSIONED_FIELDS: &[VersionedField] =
    &include!(concat!(env!("OUT_DIR"), "/versioned_fields.rs"));

/// A field that is set, and the cluster version that it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionRequirement {
    pub version: u32,
    /// The field's path in the message, such as `spec.task.container.mounts[1].volume`.
    pub path: String,
}

/// Among the fields that are set in `message`, returns the field that requires the newest release (the first, if
/// several do). Returns `None` if none of them has the option `since`.
pub fn min_version<M: Name>(message: &M) -> Option<VersionRequirement> {
    let name = M::full_name();
    let has_versioned_fields = VERSIONED_FIELDS.iter().any(|field| field.message == name);
    let mut newest = None;
    // The encoding contains exactly the fields that are set.
    has_versioned_fields
        .then(|| find_newest_field(&name, &message.encode_to_vec(), "", &mut newest));
    newest
}

/// Searches `bytes`, an encoded message of type `message`, and updates `newest`. Returns `None` if it is malformed.
fn find_newest_field(
    message: &str,
    mut bytes: &[u8],
    prefix: &str,
    newest: &mut Option<VersionRequirement>,
) -> Option<()> {
    let (mut previous_number, mut index) = (0, 0);
    while !bytes.is_empty() {
        let (number, wire_type) = decode_key(&mut bytes).ok()?;
        let mut value = bytes;
        skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        (previous_number, index) = (number, if number == previous_number { index + 1 } else { 0 });
        let versioned = VERSIONED_FIELDS
            .iter()
            .find(|field| (field.number, field.message) == (number, message));
        let Some(field) = versioned else { continue };
        let path = format!("{prefix}{}", field.name);
        if field.since > newest.as_ref().map_or(0, |newest| newest.version) {
            *newest = Some(VersionRequirement { version: field.since, path: path.clone() });
        }
        if wire_type == WireType::LengthDelimited && !field.type_name.is_empty() {
            let length = usize::try_from(decode_varint(&mut value).ok()?).ok()?;
            let prefix =
                if field.is_repeated { format!("{path}[{index}].") } else { format!("{path}.") };
            find_newest_field(field.type_name, value.get(..length)?, &prefix, newest)?;
        }
    }
    Some(())
}
