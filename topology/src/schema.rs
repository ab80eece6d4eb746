//! The JSON Schema of the topology file. Editors use it for completion and inline validation.

use serde_json::{Map, Value, json};

use crate::check::{self, ConfigKeySpec, ConfigValueType};

/// Generates the schema from the keys that the parser accepts.
pub fn json_schema() -> Value {
    let mut schema = map_schema(check::TOP_LEVEL_KEYS);
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("Packetboat topology");
    schema["patternProperties"] =
        json!({ "^x-": { "description": "Ignored. Use it to define YAML anchors." } });
    schema
}

fn map_schema(keys: &[ConfigKeySpec]) -> Value {
    let mut properties = Map::new();
    for key in keys {
        let mut property = value_schema(key.shape);
        property["description"] = json!(key.description);
        properties.insert(key.name.to_owned(), property);
    }

    let required: Vec<_> = keys
        .iter()
        .filter(|key| key.is_required)
        .map(|key| key.name)
        .collect();
    json!({
        "type": ["object", "null"],
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

fn value_schema(shape: ConfigValueType) -> Value {
    match shape {
        ConfigValueType::Text => json!({ "type": "string" }),
        ConfigValueType::Scalar => json!({ "type": ["string", "number", "boolean"] }),
        ConfigValueType::Flag => json!({ "type": "boolean" }),
        // Some YAML parsers treat `on` as a boolean.
        ConfigValueType::Switch => json!({ "enum": ["on", "off", true, false] }),
        ConfigValueType::Count(max) => json!({ "type": "integer", "minimum": 1, "maximum": max }),
        ConfigValueType::Choice(words) => json!({ "enum": words.keywords() }),
        ConfigValueType::Map(keys) => map_schema(keys),
        ConfigValueType::NameMap(item) => {
            json!({ "type": ["object", "null"], "additionalProperties": value_schema(*item) })
        }
        ConfigValueType::List(item) => json!({ "type": "array", "items": value_schema(*item) }),
        ConfigValueType::AnyOf(shapes) => {
            json!({ "anyOf": shapes.iter().copied().map(value_schema).collect::<Vec<_>>() })
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_shipped_schema_is_up_to_date() {
        let shipped_schema =
            fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/topology.schema.json"))
                .unwrap();
        let current_schema = serde_json::to_string_pretty(&json_schema()).unwrap() + "\n";

        assert!(
            shipped_schema == current_schema,
            "run: packetboat topology schema > deploy/topology.schema.json"
        );
    }
}
