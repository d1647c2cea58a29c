//! Request field definitions in a subset of JSON Schema, used both to validate requests and to document them.
//!
//! Any other keyword is an error in the profile. Unlike in JSON Schema, `required` is set on the field itself, and `type`
//! defaults to string.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::LocalizedText;
use crate::yaml::{unquoted, unquoted_option};

/// The definitions of a request's fields, by name.
pub type Fields = BTreeMap<String, Field>;

/// The JSON type of a field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FieldKind {
    /// A string.
    #[default]
    String,
    /// A whole number.
    Integer,
    /// Any number.
    Number,
    /// `true` or `false`.
    Boolean,
    /// A JSON array, whose element type is given by the field's `items`.
    Array,
    /// A JSON object with the field's `properties`, or with any properties if none are given.
    Object,
    /// Any JSON.
    Any,
}

/// The definition of one request field.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Field {
    /// The request field's JSON type.
    #[serde(default, rename = "type")]
    pub kind: FieldKind,
    /// Whether the field must be present.
    #[serde(default, deserialize_with = "unquoted")]
    pub required: bool,
    /// Value used if the field is absent.
    #[serde(default)]
    pub default: Option<Value>,
    /// A one-sentence description of the request field.
    #[serde(default)]
    pub description: Option<LocalizedText>,
    /// Allowed string values.
    #[serde(default, rename = "enum")]
    pub choices: Vec<String>,
    /// The allowed values of the field that are documented but not implemented; they get status 501.
    #[serde(default)]
    pub not_built: Vec<String>,
    /// Minimum length of a string, in characters.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub min_length: Option<u32>,
    /// Maximum length of a string, in characters.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub max_length: Option<u32>,
    /// Minimum value of a number.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub minimum: Option<f64>,
    /// Maximum value of a number.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub maximum: Option<f64>,
    /// Fewest items of a list.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub min_items: Option<u32>,
    /// Most items of a list.
    #[serde(default, deserialize_with = "unquoted_option")]
    pub max_items: Option<u32>,
    /// Type of a list's items; any if `None`.
    #[serde(default)]
    pub items: Option<Box<Self>>,
    /// An object's properties; no others are allowed.
    #[serde(default)]
    pub properties: Option<Fields>,
    /// An example value of the request field, for the documentation.
    #[serde(default)]
    pub example: Option<Value>,
}
