//! Generates the JSON Schema of a settings file from the key table, for editors and Helm charts.
//!
//! The schema uses YAML's types (number, string, boolean). For richer syntax such as `512MiB`, it allows any string and leaves
//! validation to the parser.

use schemars::{Schema, json_schema};
use serde_json::{Map, Value as Json, json};

use crate::key::{self, Key, OUTBOUND_SECTION, SERVICES_SECTION, TARGET_KEYS};
use crate::value::Kind;

/// The schema of a settings file.
#[must_use]
pub fn schema() -> Schema {
    let mut root = Map::new();
    let mut sections: Map<String, Json> = Map::new();
    for key in key::file_keys() {
        match key.path.split_once('.') {
            None => {
                root.insert(key.path.to_owned(), property(key));
            }
            Some((section, field)) => {
                let section = sections
                    .entry(section)
                    .or_insert_with(|| json!({"type": ["object", "null"], "additionalProperties": false, "properties": {}}));
                if let Some(fields) = section.get_mut("properties").and_then(Json::as_object_mut) {
                    fields.insert(field.to_owned(), property(key));
                }
            }
        }
    }
    root.append(&mut sections);
    let fields: Map<String, Json> = key::service_keys()
        .iter()
        .map(|key| {
            let property = json!({
                "anyOf": [kind(key.kind), {"type": "null"}],
                "description": key.doc,
            });
            (key.name.to_owned(), property)
        })
        .collect();
    root.insert(OUTBOUND_SECTION.to_owned(), outbound());
    root.insert(
        SERVICES_SECTION.to_owned(),
        json!({
            "type": ["object", "null"],
            "description": "The configured services, by name.",
            "propertyNames": kind(Kind::Name),
            "additionalProperties": {
                "type": ["object", "null"],
                "additionalProperties": false,
                "properties": fields,
            },
        }),
    );
    json_schema!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "UltraKV settings",
        "type": ["object", "null"],
        "additionalProperties": false,
        "properties": root,
    })
}

/// Returns the schema of the `outbound` section.
fn outbound() -> Json {
    let fields = TARGET_KEYS.iter();
    let fields: Map<String, Json> = fields
        .map(|key| (key.name.to_owned(), described(key.doc, key.kind)))
        .collect();
    json!({
        "type": ["object", "null"],
        "additionalProperties": false,
        "properties": {"targets": {
            "type": ["object", "null"],
            "description": "The servers that the node may call, by name.",
            "propertyNames": kind(Kind::Name),
            "additionalProperties": {
                "type": "object",
                "additionalProperties": false,
                "required": ["url"],
                "properties": fields,
            },
        }},
    })
}

fn property(key: &Key) -> Json {
    described(key.doc, key.kind)
}

fn described(doc: &str, accepts: Kind) -> Json {
    // An empty value and `null` both leave a setting unchanged.
    json!({ "description": doc, "anyOf": [kind(accepts), {"type": "null"}] })
}

fn kind(kind: Kind) -> Json {
    match kind {
        Kind::Flag => json!({"type": "boolean"}),
        Kind::Count { min, max } => json!({"type": "integer", "minimum": min, "maximum": max}),
        Kind::Bytes { min, max } => json!({"anyOf": [
            {"type": "integer", "minimum": min, "maximum": max},
            {"type": "string", "pattern": "^[0-9][0-9.]* ?([kKmMgGtTpP][iI]?)?[bB]?$"},
        ]}),
        Kind::Ratio { min, max } => json!({"type": "number", "minimum": min, "maximum": max}),
        Kind::Time { .. } => {
            json!({"type": "string", "pattern": "^[0-9]+ ?[a-z]+( ?[0-9]+ ?[a-z]+)*$"})
        }
        Kind::Rate => json!({"type": "string", "pattern": "^[0-9][0-9_]* ?/ ?[0-9a-z ]+$"}),
        Kind::Address | Kind::Host | Kind::Endpoint | Kind::Path | Kind::Text => {
            json!({"type": "string", "minLength": 1})
        }
        Kind::Url => json!({"type": "string", "pattern": "^https?://"}),
        Kind::Endpoints | Kind::Networks | Kind::Names | Kind::Origins | Kind::Folders => {
            json!({"anyOf": [
                {"type": "string"},
                {"type": "array", "items": {"type": "string", "minLength": 1}},
            ]})
        }
        Kind::Name => json!({"type": "string", "pattern": "^[a-z0-9._-]{1,63}$"}),
        Kind::Choice(names) => json!({"enum": names}),
        Kind::Devices => json!({"anyOf": [{"const": "auto"}, {"type": "integer", "minimum": 1}]}),
    }
}
