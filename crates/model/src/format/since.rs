//! Marks for the stored names that a release adds. The version that is needed to read a command or a state follows from
//! the marks that are met while it is serialized, so no other code lists the new names.
//!
//! | new name | attribute |
//! | --- | --- |
//! | a field | `#[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]` |
//! | a variant with one value | `#[serde(with = "since::v0_5::variant")]` |
//! | a variant without a value | `#[serde(serialize_with = "since::v0_5::unit_variant")]` |
//!
//! A variant that needs several values holds one struct. The names inside a marked field or variant need no marks of their
//! own until the release is out. `tests/promises/stored_names.rs` fails for a missing mark.

use std::cell::Cell;

use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::version::ClusterVersion;

thread_local! {
    /// The newest mark since [`min_version_of`] began. Serde offers no other way from a field to the caller.
    static NEWEST_MARK: Cell<ClusterVersion> = const { Cell::new(ClusterVersion::V0_1) };
}

/// Runs `serialize`, and also returns the oldest version that knows every name that it wrote.
pub(crate) fn min_version_of<T>(serialize: impl FnOnce() -> T) -> (T, ClusterVersion) {
    let outer = NEWEST_MARK.replace(ClusterVersion::V0_1);
    let output = serialize();
    let newest = NEWEST_MARK.get();
    record_mark(outer);
    (output, newest)
}

fn record_mark(version: ClusterVersion) {
    NEWEST_MARK.set(NEWEST_MARK.get().max(version));
}

/// A positional layout is frozen, and has no bytes for a newer field. Writing the field there therefore fails instead of
/// dropping it silently.
fn serialize_field<T: Serialize, S: Serializer>(
    version: ClusterVersion,
    value: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if !serializer.is_human_readable() {
        return Err(S::Error::custom("a positional layout cannot hold this field"));
    }
    record_mark(version);
    value.serialize(serializer)
}

/// Reads a marked field, which has its default value in a positional layout.
pub(crate) fn deserialize_field<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    if deserializer.is_human_readable() { T::deserialize(deserializer) } else { Ok(T::default()) }
}

/// Writes a field whose value is its own mark.
pub(crate) fn serialize_min_version<S: Serializer>(
    version: &Option<ClusterVersion>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serialize_field(version.unwrap_or_default(), version, serializer)
}

macro_rules! releases {
    ($($module:ident = $version:ident;)*) => {$(
        #[allow(dead_code, unused_imports, reason = "a release may not need every kind of mark")]
        pub(crate) mod $module {
            pub(crate) use super::deserialize_field as deserialize;
            use super::*;

            pub(crate) fn serialize<T: Serialize, S: Serializer>(
                value: &T,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                serialize_field(ClusterVersion::$version, value, serializer)
            }

            pub(crate) fn unit_variant<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
                record_mark(ClusterVersion::$version);
                serializer.serialize_unit()
            }

            /// In a positional layout, such as that of a plan step, the value is embedded as JSON, so that it can grow.
            pub(crate) mod variant {
                use super::*;
                pub(crate) use crate::format::embedded_json::deserialize;

                pub(crate) fn serialize<T: Serialize, S: Serializer>(
                    value: &T,
                    serializer: S,
                ) -> Result<S::Ok, S::Error> {
                    record_mark(ClusterVersion::$version);
                    crate::format::embedded_json::serialize(value, serializer)
                }
            }
        }
    )*};
}

releases! {
    v0_4 = V0_4;
    v0_5 = V0_5;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Grown {
        old: u8,
        #[serde(default, skip_serializing_if = "crate::is_default", with = "v0_5")]
        new: u8,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Step {
        Old(Grown),
        #[serde(with = "v0_5::variant")]
        New(Grown),
        #[serde(serialize_with = "v0_5::unit_variant")]
        NewUnit,
    }

    #[test]
    fn only_a_written_mark_raises_the_version() {
        for (step, expected) in [
            (Step::Old(Grown { old: 1, new: 0 }), ClusterVersion::V0_1),
            (Step::Old(Grown { old: 0, new: 1 }), ClusterVersion::V0_5),
            (Step::New(Grown::default()), ClusterVersion::V0_5),
            (Step::NewUnit, ClusterVersion::V0_5),
        ] {
            let (json, version) = min_version_of(|| serde_json::to_string(&step).unwrap());
            assert_eq!((serde_json::from_str::<Step>(&json).unwrap(), version), (step, expected));
        }
    }

    #[test]
    fn positional_layout_takes_new_variants_but_no_new_fields() {
        let encode = |step: &Step| min_version_of(|| postcard::to_vec(step));
        assert_eq!(encode(&Step::Old(Grown { old: 7, new: 0 })).0.unwrap(), [0, 7]);
        encode(&Step::Old(Grown { old: 7, new: 1 })).0.unwrap_err();
        for step in [Step::New(Grown { old: 7, new: 1 }), Step::NewUnit] {
            let (bytes, version) = encode(&step);
            let decoded: Step = postcard::from_bytes(&bytes.unwrap()).unwrap();
            assert_eq!((decoded, version), (step, ClusterVersion::V0_5));
        }
    }

    #[test]
    fn marks_of_a_nested_measurement_count_for_the_outer_one() {
        let write = || serde_json::to_string(&Step::NewUnit).unwrap();
        assert_eq!(min_version_of(|| min_version_of(write)).1, ClusterVersion::V0_5);
        let (inner, outer) = min_version_of(|| (write(), min_version_of(|| ()).1));
        assert_eq!((inner.1, outer), (ClusterVersion::V0_1, ClusterVersion::V0_5));
    }
}
