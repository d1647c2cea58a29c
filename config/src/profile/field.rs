//! Request field definitions in a subset of JSON Schema, used both to validate requests and to document them.
//!
//! Any other keyword is an error in the profile. Unlike in JSON Schema, `required` is set on the field itself, and `type`
//! defaults to string.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::Words;

/// Fields by name.
pub type Fields = BTreeMap<String, Field>;

/// What kind of JSON value a field is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FieldKind {
    /// A text.
    #[default]
    String,
    /// A whole number.
    Integer,
    /// Any number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// A list of `items`.
    Array,
    /// An object of `properties`; of anything where those are not told.
    Object,
    /// Any JSON.
    Any,
}

/// One field.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Field {
    /// What it is.
    #[serde(default, rename = "type")]
    pub kind: FieldKind,
    /// Whether it must be there.
    #[serde(default)]
    pub required: bool,
    /// What it is when it is not there.
    #[serde(default)]
    pub default: Option<Value>,
    /// A sentence about it.
    #[serde(default)]
    pub description: Option<Words>,
    /// The only texts it may be.
    #[serde(default, rename = "enum")]
    pub choices: Vec<String>,
    /// Texts among these that are documented and not built: they are answered with 501.
    #[serde(default)]
    pub not_built: Vec<String>,
    /// Fewest characters of a text.
    #[serde(default)]
    pub min_length: Option<u32>,
    /// Most characters of a text.
    #[serde(default)]
    pub max_length: Option<u32>,
    /// The least number.
    #[serde(default)]
    pub minimum: Option<f64>,
    /// The greatest number.
    #[serde(default)]
    pub maximum: Option<f64>,
    /// Fewest items of a list.
    #[serde(default)]
    pub min_items: Option<u32>,
    /// Most items of a list.
    #[serde(default)]
    pub max_items: Option<u32>,
    /// What a list holds; anything where it is not told.
    #[serde(default)]
    pub items: Option<Box<Self>>,
    /// What an object holds, and nothing else.
    #[serde(default)]
    pub properties: Option<Fields>,
    /// A value for readers.
    #[serde(default)]
    pub example: Option<Value>,
}
