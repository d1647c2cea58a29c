//! Binds the ids that a client gives to pictures and other media to its salt.
//!
//! vLLM finds media by a content part's `uuid`, in caches that ignore `cache_salt`. With the client's own id, a tenant would get an
//! answer about another's picture.

use bytes::Bytes;
use memchr::memmem;
use serde_json::value::RawValue;

use super::object::{Object, json_text};

const ID: &str = "uuid";
/// The fields that hold content parts. An id anywhere else, as in a tool's arguments, is the user's text.
const PARTS: [&str; 2] = ["content", "output"];
/// The most arrays and objects around a part; servers look at fewer.
const DEPTH_MAX: usize = 8;

/// Replaces each id of media in a request's body with a hash of the salt and the id.
///
/// # Errors
/// If an object that may hold an id is ambiguous, because the server might read what was not replaced.
pub(super) fn bind_ids(body: &mut Object, salt: &str) -> serde_json::Result<()> {
    // A form with a recording has no fields.
    if body.fields().next().is_none() || !may_have_id(body.text()) {
        return Ok(());
    }
    let key = blake3::derive_key("ultrakv 2027 ids of media", salt.as_bytes());
    let mut edits = Vec::new();
    for (name, json) in body.fields() {
        let json = body.text().slice_ref(json);
        edits.push((name, Some(bound(json, &key, false, DEPTH_MAX)?)));
    }
    *body = Object::parse(body.edited(&edits))?;
    Ok(())
}

/// A name may also spell its letters as escapes.
fn may_have_id(json: &[u8]) -> bool {
    ["\"uuid\"", "\\u006", "\\u007"]
        .iter()
        .any(|mark| memmem::find(json, mark.as_bytes()).is_some())
}

fn bound(json: Bytes, key: &[u8; 32], is_part: bool, depth: usize) -> serde_json::Result<Bytes> {
    let is_array = json.starts_with(b"[");
    if depth == 0 || !(is_array || json.starts_with(b"{")) || !may_have_id(&json) {
        return Ok(json);
    }
    if is_array {
        let mut items = Vec::new();
        for item in serde_json::from_slice::<Vec<&RawValue>>(&json)? {
            let item = json.slice_ref(item.get().as_bytes());
            items.push(bound(item, key, is_part, depth - 1)?);
        }
        let parts: [&[u8]; 3] = [b"[", &items.join(&b','), b"]"];
        return Ok(parts.concat().into());
    }
    let object = Object::parse(json)?;
    let mut edits = Vec::new();
    for name in PARTS {
        if let Some(parts) = object.raw(name) {
            let parts = object.text().slice_ref(parts);
            edits.push((name, Some(bound(parts, key, true, depth - 1)?)));
        }
    }
    if is_part && let Some(id) = object.raw(ID) {
        edits.push((ID, json_text(blake3::keyed_hash(key, id).to_hex().as_str())));
    }
    Ok(object.edited(&edits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(json: &str, salt: &str) -> serde_json::Result<Bytes> {
        let mut body = Object::parse(json.to_owned().into())?;
        bind_ids(&mut body, salt)?;
        Ok(body.text().clone())
    }

    #[test]
    fn an_id_of_media_depends_on_the_salt() {
        for json in [
            r#"{"messages": [{"content": [{"text": "a"}, {"image_url": {}, "uuid": "1"}]}]}"#,
            r#"{"messages": [{"content": [{"\u0075uid": 1}]}]}"#,
            r#"{"input": [{"output": [{"uuid": "1"}]}]}"#,
            r#"{"query": {"content": [{"uuid": "1"}]}}"#,
        ] {
            let red = bind(json, "red").unwrap();
            assert_eq!(red, bind(json, "red").unwrap());
            assert_ne!(red, bind(json, "blue").unwrap(), "{json}");
        }
    }

    #[test]
    fn other_ids_stay_and_an_ambiguous_one_is_refused() {
        let json = r#"{"documents": [{"uuid": "1"}], "messages": [{"content": [{"input": {"uuid": "1"}, "uuid": null}]}]}"#;
        assert_eq!(bind(json, "red").unwrap(), json);
        let twice = r#"{"messages": [{"content": [{"uuid": null, "uuid": "1"}]}]}"#;
        assert!(bind(twice, "red").is_err());
        let mut form = Object::without_fields(r#"--a name="uuid""#.into());
        assert!(bind_ids(&mut form, "red").is_ok());
    }
}
