//! The arguments of the tools of `mcp`. Their doc comments are the descriptions that a model reads.

use std::collections::BTreeMap;

use cluster_client::Error;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NoArguments {}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceArguments {
    /// The name of a service
    pub service: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FilterArguments {
    /// Only for this service
    pub service: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LogsArguments {
    /// The name of a service
    pub service: String,
    /// Lines of each task; 50 by default
    pub lines: Option<u64>,
    /// Only lines that match this regular expression, in any case
    pub search: Option<String>,
    /// Only lines of this many last minutes
    pub last_minutes: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProposeArguments {
    /// The name of a service
    pub service: String,
    /// Why the change is needed, for the person who approves it
    pub reason: String,
    /// A new image, such as nginx:1.27
    pub image: Option<String>,
    /// A new number of replicas
    pub replicas: Option<u32>,
    /// Variables to set; null removes one
    #[serde(default)]
    pub env: BTreeMap<String, Option<String>>,
    /// A new memory limit; 0 removes it
    pub memory_limit_bytes: Option<u64>,
    /// A new CPU limit; 0 removes it
    pub cpu_limit_millicores: Option<u64>,
    /// Replace all tasks
    #[serde(default)]
    pub restart: bool,
    /// The revision to roll back to, or 0 for the previous one; this excludes all other changes
    pub rollback_to: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProposalArguments {
    /// The number that `propose` returned
    pub number: u64,
}

pub fn schema<T: JsonSchema>() -> Map<String, Value> {
    let mut schema = schemars::schema_for!(T).as_object().cloned().unwrap_or_default();
    schema.remove("title");
    // Some clients refuse an object without this member.
    schema.entry("properties").or_insert_with(|| Map::new().into());
    schema
}

/// Parses the arguments of a call. An error names its field.
pub fn parse<T: DeserializeOwned>(values: Map<String, Value>) -> Result<T, Error> {
    serde_path_to_error::deserialize(Value::Object(values))
        .map_err(|error| Error::usage(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_name_the_field_and_schemas_match_the_parser() {
        fn error<T: DeserializeOwned>(values: &Value) -> String {
            parse::<T>(values.as_object().unwrap().clone()).err().unwrap().message
        }
        assert_eq!(error::<ServiceArguments>(&json!({})), "missing field `service`");
        assert_eq!(error::<ProposalArguments>(&json!({})), "missing field `number`");
        assert!(
            error::<NoArguments>(&json!({ "replicas": 1 })).contains("unknown field `replicas`")
        );
        let port = json!({ "service": "web", "reason": "r", "env": { "PORT": 8080 } });
        assert!(error::<ProposeArguments>(&port).starts_with("env.PORT: invalid type"));
        let schema = schema::<ProposeArguments>();
        assert_eq!(schema["required"], json!(["service", "reason"]));
        assert_eq!(schema["additionalProperties"], false);
    }
}
