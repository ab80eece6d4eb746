//! The JSON Schema of the topology file. Editors use it for completion and inline validation.

use serde_json::{Map, Value, json};

use crate::check::{self, Key, Shape};

/// Generates the schema from the keys that the parser accepts.
pub fn schema() -> Value {
    let mut schema = map(check::KEYS);
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("Packetboat topology");
    schema["patternProperties"] =
        json!({ "^x-": { "description": "Ignored. Use it to define YAML anchors." } });
    schema
}

fn map(keys: &[Key]) -> Value {
    let mut properties = Map::new();
    for key in keys {
        let mut property = value(key.shape);
        property["description"] = json!(key.about);
        properties.insert(key.name.to_owned(), property);
    }

    let required: Vec<_> = keys.iter().filter(|key| key.is_required).map(|key| key.name).collect();
    json!({
        "type": ["object", "null"],
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

fn value(shape: Shape) -> Value {
    match shape {
        Shape::Text => json!({ "type": "string" }),
        Shape::Scalar => json!({ "type": ["string", "number", "boolean"] }),
        Shape::Flag => json!({ "type": "boolean" }),
        // Some YAML parsers treat `on` as a boolean.
        Shape::Switch => json!({ "enum": ["on", "off", true, false] }),
        Shape::Count(max) => json!({ "type": "integer", "minimum": 1, "maximum": max }),
        Shape::Choice(words) => json!({ "enum": words.words() }),
        Shape::Map(keys) => map(keys),
        Shape::Names(item) => json!({ "type": ["object", "null"], "additionalProperties": value(*item) }),
        Shape::List(item) => json!({ "type": "array", "items": value(*item) }),
        Shape::AnyOf(shapes) => json!({ "anyOf": shapes.iter().copied().map(value).collect::<Vec<_>>() }),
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
        let current_schema = serde_json::to_string_pretty(&schema()).unwrap() + "\n";

        assert!(
            shipped_schema == current_schema,
            "run: packetboat topology schema > deploy/topology.schema.json"
        );
    }
}
