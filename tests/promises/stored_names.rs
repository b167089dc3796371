//! The names of the fields and variants that managers store, read from the sources of `cluster-model`.
//!
//! Managers of the previous release refuse an unknown name. A name that is added to a released type therefore needs a mark
//! from `format::since`, which keeps it from them. A new type needs none, because only a marked name can lead to it. The
//! golden files of `cluster-raft` guard the types of released fields.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use syn::{Attribute, Fields, Item, LitStr};

use crate::lists::{BuildArtifacts, LineSet, STORED_NAMES};

/// The sources whose types are not stored by name. `legacy` is frozen, and replies are never stored.
const SKIPPED: [&str; 4] = ["legacy", "reply.rs", "tests", "tests.rs"];

/// The suffix of a type that is stored as a string. Serde ignores its marks, so it cannot grow.
const AS_TEXT: &str = "(text)";

/// The contents of the `serde` attributes of a type, variant or field.
#[derive(Default)]
struct SerdeAttributes(Vec<(String, String)>);

impl SerdeAttributes {
    fn parse(attributes: &[Attribute]) -> Self {
        let mut entries = Vec::new();
        for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("serde")) {
            let parsed = attribute.parse_nested_meta(|entry| {
                let value = entry.value().and_then(|value| value.parse::<LitStr>());
                let key = entry.path.require_ident()?.to_string();
                entries.push((key, value.map(|text| text.value()).unwrap_or_default()));
                Ok(())
            });
            parsed.expect("an attribute of serde");
        }
        Self(entries)
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    fn stored_name(&self, in_rust: impl ToString) -> String {
        self.get("rename").map_or_else(|| in_rust.to_string(), str::to_owned)
    }

    /// Returns the name of a type, with the attributes that decide how all its fields or variants are stored. Returns `None`
    /// if another struct is stored in its place.
    fn type_name(&self, in_rust: impl ToString) -> Option<String> {
        let name = self.stored_name(in_rust);
        match (self.get("into"), self.get("rename_all")) {
            (Some("String"), _) => Some(format!("{name}{AS_TEXT}")),
            (Some(_), _) => None,
            (None, Some(case)) => Some(format!("{name}({case})")),
            (None, None) => Some(name),
        }
    }

    fn has_mark_of(&self, release_module: &str) -> bool {
        let adapter = self.get("with").or(self.get("serialize_with")).unwrap_or_default();
        adapter.split("::").any(|segment| segment == release_module)
    }
}

/// A field or variant.
struct StoredName {
    /// The struct or enum, or `Enum.Variant` for the field of a variant.
    owner: String,
    name: String,
    is_field: bool,
    attributes: SerdeAttributes,
}

impl StoredName {
    fn line(&self) -> String {
        format!("{}.{}", self.owner, self.name)
    }
}

fn is_serialized(attributes: &[Attribute]) -> bool {
    let derives = attributes.iter().filter(|attribute| attribute.path().is_ident("derive"));
    let mut lists = derives.filter_map(|derive| derive.meta.require_list().ok());
    lists.any(|list| list.tokens.to_string().contains("Serialize"))
}

fn field_names(owner: &str, fields: &Fields) -> Vec<StoredName> {
    let stored = fields.iter().enumerate().filter_map(|(position, field)| {
        let attributes = SerdeAttributes::parse(&field.attrs);
        let in_rust = field.ident.as_ref().map_or(position.to_string(), ToString::to_string);
        let (owner, name) = (owner.to_owned(), attributes.stored_name(in_rust));
        let is_stored = attributes.get("skip").is_none();
        is_stored.then_some(StoredName { owner, name, is_field: true, attributes })
    });
    stored.collect()
}

fn names_in_source(source: &str) -> Vec<StoredName> {
    let mut names = Vec::new();
    for item in syn::parse_file(source).expect("a Rust file").items {
        match item {
            Item::Struct(item) if is_serialized(&item.attrs) => {
                let Some(owner) = SerdeAttributes::parse(&item.attrs).type_name(item.ident) else {
                    continue;
                };
                names.extend(field_names(&owner, &item.fields));
            }
            Item::Enum(item) if is_serialized(&item.attrs) => {
                let Some(owner) = SerdeAttributes::parse(&item.attrs).type_name(item.ident) else {
                    continue;
                };
                for variant in item.variants {
                    let attributes = SerdeAttributes::parse(&variant.attrs);
                    let (owner, name) = (owner.clone(), attributes.stored_name(variant.ident));
                    names.extend(field_names(&format!("{owner}.{name}"), &variant.fields));
                    names.push(StoredName { owner, name, is_field: false, attributes });
                }
            }
            _ => {}
        }
    }
    names
}

fn names_below(dir: &Path) -> Vec<StoredName> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).expect("a directory of sources") {
        let path = entry.expect("an entry").path();
        if SKIPPED.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        if path.is_dir() {
            names.extend(names_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            names.extend(names_in_source(&fs::read_to_string(&path).expect("a source file")));
        }
    }
    names
}

pub fn lines(build: &BuildArtifacts) -> LineSet {
    names_below(&build.model_dir).iter().map(StoredName::line).collect()
}

/// Lists the names that were added to released types without a complete mark of this release.
fn unmarked(names: &[StoredName], released: &LineSet, release_module: &str) -> Vec<String> {
    let owners = released.iter().filter_map(|line| Some(line.rsplit_once('.')?.0));
    let released_owners: BTreeSet<&str> =
        owners.chain(released.iter().map(String::as_str)).collect();
    let is_marked = |name: &StoredName| {
        let is_optional =
            ["default", "skip_serializing_if"].iter().all(|key| name.attributes.get(key).is_some());
        name.attributes.has_mark_of(release_module)
            && !name.owner.contains(AS_TEXT)
            && (is_optional || !name.is_field)
    };
    let added = names
        .iter()
        .filter(|name| released_owners.contains(name.owner.as_str()))
        .filter(|name| !released.contains(&name.line()));
    added.filter(|name| !is_marked(name)).map(StoredName::line).collect()
}

#[test]
fn every_new_stored_name_has_a_mark() {
    let released: LineSet =
        STORED_NAMES.recorded().into_iter().flat_map(|(_, lines)| lines).collect();
    assert!(released.contains("Command.WriteService"), "no names are recorded");
    let module =
        concat!("v", env!("CARGO_PKG_VERSION_MAJOR"), "_", env!("CARGO_PKG_VERSION_MINOR"));
    let unmarked = unmarked(&names_below(&BuildArtifacts::current().model_dir), &released, module);
    assert!(
        unmarked.is_empty(),
        "managers of the previous release would refuse these names; mark each with `since::{module}`, as \
         crates/model/src/format/since.rs shows:\n{}",
        unmarked.join("\n")
    );
}

#[test]
fn missing_incomplete_and_outdated_marks_are_found() {
    let released = "#[derive(Serialize)] struct Spec { old: u8 }
                    #[derive(Serialize)] enum Command { Old { id: u8 }, Unit }";
    let current = r#"
        #[derive(Serialize)]
        struct Spec {
            #[serde(rename = "old")] renamed: u8,
            #[serde(skip)] not_stored: u8,
            #[serde(default, skip_serializing_if = "is_default", with = "since::v0_5")] marked: New,
            #[serde(default, skip_serializing_if = "is_default")] forgotten: u8,
            #[serde(default, with = "since::v0_5")] always_written: u8,
            #[serde(default, skip_serializing_if = "is_default", with = "since::v0_4")] outdated: u8,
        }
        #[derive(Serialize)]
        enum Command {
            Old { id: u8, forgotten: u8 },
            Unit,
            #[serde(with = "since::v0_5::variant")] Marked(New),
            #[serde(serialize_with = "since::v0_5::unit_variant")] MarkedUnit,
            Forgotten { id: u8 },
        }
        #[derive(Serialize)]
        struct New { any: u8 }"#;
    let released = names_in_source(released).iter().map(StoredName::line).collect();
    let expected = [
        "Spec.forgotten",
        "Spec.always_written",
        "Spec.outdated",
        "Command.Old.forgotten",
        "Command.Forgotten",
    ];
    assert_eq!(unmarked(&names_in_source(current), &released, "v0_5"), expected);
}
