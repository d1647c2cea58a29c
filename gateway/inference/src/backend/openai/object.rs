//! Reads and edits the fields of a JSON object without decoding their values. All other bytes stay as they are.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::de::{self, DeserializeOwned, Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;
use ultrakv_base::DebugUnwrap as _;

/// The most fields of one object.
const FIELDS_MAX: usize = 1_024;

/// A change of a field: its name, and its new JSON text or `None` to remove it.
pub(crate) type Edit<'a> = (&'a str, Option<Bytes>);

/// The text of a JSON object, and where the value of each field is.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    text: Bytes,
    fields: Vec<(String, Range<usize>)>,
}

impl Default for Object {
    fn default() -> Self {
        Self::without_fields(Bytes::from_static(b"{}"))
    }
}

/// A value's JSON text, for an [`Edit`].
pub(crate) fn json_text(value: impl serde::Serialize) -> Option<Bytes> {
    serde_json::to_vec(&value).ok().map(Bytes::from)
}

impl Object {
    /// Wraps a body that is not read.
    pub(crate) const fn without_fields(text: Bytes) -> Self {
        let fields = Vec::new();
        Self { text, fields }
    }

    pub(crate) fn parse(text: Bytes) -> serde_json::Result<Self> {
        let mut object = Self::without_fields(text);
        object.read().map(|()| object)
    }

    /// Reads the fields that are complete in the beginning of an object. Only those can be edited.
    pub(crate) fn parse_prefix(text: Bytes) -> Self {
        let mut object = Self::without_fields(text);
        let _is_cut_off = object.read();
        object
    }

    fn read(&mut self) -> serde_json::Result<()> {
        let mut reader = serde_json::Deserializer::from_slice(&self.text);
        let base = self.text.as_ptr().addr();
        let fields = &mut self.fields;
        fields.reserve(12);
        reader.deserialize_map(FieldReader { base, fields })?;
        reader.end()
    }

    pub(crate) const fn text(&self) -> &Bytes {
        &self.text
    }

    /// The names and JSON texts of the fields, in order.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let fields = self.fields.iter();
        fields.filter_map(|(name, at)| Some((name.as_str(), self.text.get(at.clone())?)))
    }

    /// A field's JSON text, unless it is missing or null.
    pub(crate) fn raw(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.fields().find(|(known, _)| *known == name)?;
        (value != b"null").then_some(value)
    }

    /// A field, if it has this type.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(self.raw(name)?).ok()
    }

    pub(crate) fn nested(&self, name: &str) -> Option<Self> {
        Self::parse(self.text.slice_ref(self.raw(name)?)).ok()
    }

    /// The text after these changes. New fields go to the end.
    pub(crate) fn edited(&self, edits: &[Edit<'_>]) -> Bytes {
        let is_known = |name: &str| self.fields.iter().any(|(known, _)| known == name);
        if edits
            .iter()
            .all(|(name, value)| value.is_none() && !is_known(name))
        {
            return self.text.clone();
        }
        let part = |range: Range<usize>| self.text.get(range).debug_unwrap_or_default();
        let mut end = memchr::memchr(b'{', &self.text).map_or(0, |at| at + 1);
        let added = edits
            .iter()
            .map(|(name, it)| name.len() + it.as_ref().map_or(0, Bytes::len) + 4);
        let mut text = Vec::with_capacity(self.text.len() + added.sum::<usize>());
        text.extend_from_slice(part(0..end));
        let mut is_first = true;
        for (index, (name, at)) in self.fields.iter().enumerate() {
            let mut before = part(std::mem::replace(&mut end, at.end)..at.start);
            let edit = edits.iter().find(|(edited, _)| edited == name);
            let Some(value) = edit.map_or(Some(part(at.clone())), |(_, it)| it.as_deref()) else {
                continue;
            };
            if std::mem::take(&mut is_first) && index > 0 {
                // The fields before it were removed, so its comma goes too.
                before = before.trim_ascii_start().get(1..).debug_unwrap_or_default();
            }
            text.extend_from_slice(before);
            text.extend_from_slice(value);
        }
        for (name, value) in edits.iter().filter(|(name, _)| !is_known(name)) {
            if let Some(value) = value {
                let comma = if std::mem::take(&mut is_first) {
                    ""
                } else {
                    ","
                };
                for part in [comma.as_bytes(), b"\"", name.as_bytes(), b"\":", value] {
                    text.extend_from_slice(part);
                }
            }
        }
        text.extend_from_slice(part(end..self.text.len()));
        text.into()
    }

    /// The text with a field of `source`. A new field follows the last one that precedes it there, so the order is that of `source`.
    pub(crate) fn with_field_of(&self, source: &Self, name: &str) -> Bytes {
        let own = |name: &str| self.fields().find(|(known, _)| *known == name);
        let value = source.raw(name).unwrap_or(b"null");
        let earlier = source.fields().take_while(|(known, _)| *known != name);
        let previous = earlier.filter_map(|(known, _)| own(known)).last();
        let (edited, text) = match previous.filter(|_| own(name).is_none()) {
            Some((previous, text)) => (
                previous,
                [text, b",\"", name.as_bytes(), b"\":", value].concat(),
            ),
            None => (name, value.to_vec()),
        };
        self.edited(&[(edited, Some(text.into()))])
    }

    /// Applies these changes.
    pub(crate) fn edit(&mut self, edits: &[Edit<'_>]) {
        *self = Self::parse_prefix(self.edited(edits));
    }
}

struct FieldReader<'a> {
    /// The address of the text.
    base: usize,
    fields: &'a mut Vec<(String, Range<usize>)>,
}

impl<'de> Visitor<'de> for FieldReader<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some((name, value)) = fields.next_entry::<String, &RawValue>()? {
            // A server might read the other one.
            if self.fields.iter().any(|(known, _)| *known == name) {
                return Err(de::Error::custom(format_args!(
                    "duplicate field `{name:.64}`"
                )));
            }
            if self.fields.len() == FIELDS_MAX {
                return Err(de::Error::custom(format_args!(
                    "more than {FIELDS_MAX} fields"
                )));
            }
            let start = value.get().as_ptr().addr() - self.base;
            self.fields.push((name, start..start + value.get().len()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Map, Value};

    use super::*;

    #[test]
    fn only_the_edited_bytes_change() {
        let object = Object::parse(r#" {"z" : {"9":1.50,"1":2}, "\u0061":0 } "#.into()).unwrap();
        let edited = object.edited(&[("b", json_text("x")), ("a", json_text(7))]);
        assert_eq!(edited, r#" {"z" : {"9":1.50,"1":2}, "\u0061":7,"b":"x" } "#);
        let cut = Object::parse_prefix(r#"{"id":"a","output":[1,"#.into());
        assert_eq!(
            cut.edited(&[("id", json_text("b"))]),
            r#"{"id":"b","output":[1,"#
        );
        assert!(Object::parse(r#"{"a":1,"\u0061":2}"#.into()).is_err());
    }

    #[test]
    fn a_copied_field_keeps_its_order() {
        let source = Object::parse(r#"{"a":1,"b":2,"c":3}"#.into()).unwrap();
        for (before, after) in [
            (r#"{"a":0,"z":0}"#, r#"{"a":0,"c":3,"z":0}"#),
            (r#"{"b":null,"z":0}"#, r#"{"b":null,"c":3,"z":0}"#),
            (r#"{"c":null,"a":0}"#, r#"{"c":3,"a":0}"#),
            (r#"{"z":0}"#, r#"{"z":0,"c":3}"#),
        ] {
            let object = Object::parse(before.into()).unwrap();
            assert_eq!(object.with_field_of(&source, "c"), after);
        }
    }

    proptest! {
        #[test]
        fn edits_equal_those_of_a_map(
            fields in prop::collection::btree_map("[a-e,{]", "[,{}\"]{0,3}", 0..5),
            edits in prop::collection::btree_map("[a-e]", prop::option::of(0..9_u8), 0..5),
        ) {
            let mut map: Map<String, Value> = fields.into_iter().map(|(name, it): (String, String)| (name, it.into())).collect();
            let object = Object::parse(serde_json::to_vec_pretty(&map).unwrap().into()).unwrap();
            for (name, value) in &edits {
                match value {
                    Some(value) => map.insert(name.clone(), Value::from(*value)),
                    None => map.remove(name),
                };
            }
            let edits: Vec<_> = edits.iter().map(|(name, it)| (name.as_str(), it.and_then(json_text))).collect();
            prop_assert_eq!(serde_json::from_slice::<Map<_, _>>(&object.edited(&edits)).unwrap(), map);
        }
    }
}
