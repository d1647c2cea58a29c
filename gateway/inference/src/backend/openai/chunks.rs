//! Converts between the two forms of a completion: streamed chunks and the whole response.
//!
//! Both directions go by the shape of the JSON, so fields that only some servers have, such as `reasoning_content`, survive.

use serde_json::{Map, Value, json};

/// The string fields of a streamed `delta` that servers resend whole, so that merging chunks replaces them instead of concatenating.
const REPEATED: [&str; 5] = ["role", "id", "type", "format", "name"];

/// The choices of a chunk or of a whole response.
pub(super) fn choices(response: &Value) -> &[Value] {
    let choices = response.get("choices").and_then(Value::as_array);
    choices.map_or(&[], Vec::as_slice)
}

fn objects_mut(list: Option<&mut Value>) -> impl Iterator<Item = &mut Map<String, Value>> {
    list.and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// Merges a streamed chunk into `sum`, the accumulation of the earlier chunks.
pub(super) fn merge(sum: &mut Value, chunk: &Value) {
    let mut chunk = chunk.clone();
    for choice in objects_mut(chunk.get_mut("choices")) {
        choice.entry("index").or_insert(json!(0));
    }
    add(sum, chunk, false);
}

/// Merges a chunk's JSON into `sum` recursively. Strings inside a delta are concatenated, list items with an `index` are merged, other
/// items are appended, and everything else is replaced.
fn add(sum: &mut Value, part: Value, is_joined: bool) {
    match (sum, part) {
        (_, Value::Null) => {}
        (Value::Object(sum), Value::Object(part)) => {
            for (name, value) in part {
                let is_repeated = REPEATED.contains(&name.as_str());
                let is_joined = (is_joined || name == "delta" || name == "text") && !is_repeated;
                add(sum.entry(name).or_insert(Value::Null), value, is_joined);
            }
        }
        (Value::Array(sum), Value::Array(part)) => {
            for item in part {
                let index = item.get("index").filter(|index| index.is_number());
                let known = index.and_then(|index| {
                    sum.iter_mut()
                        .find(|known| known.get("index") == Some(index))
                });
                match known {
                    Some(known) => add(known, item, is_joined),
                    None => sum.push(item),
                }
            }
        }
        (Value::String(sum), Value::String(part)) if is_joined || part.is_empty() => {
            sum.push_str(&part)
        }
        (sum, part) => *sum = part,
    }
}

/// Converts the merged chunks of a stream into the equivalent non-streamed response.
pub(super) fn whole_of(mut sum: Value) -> Value {
    for choice in objects_mut(sum.get_mut("choices")) {
        if let Some(Value::Object(mut message)) = choice.remove("delta") {
            message.entry("role").or_insert(json!("assistant"));
            message.entry("content").or_insert(Value::Null);
            for call in objects_mut(message.get_mut("tool_calls")) {
                call.remove("index");
            }
            choice.insert("message".to_owned(), message.into());
        }
    }
    if let Some(object) = sum
        .get_mut("object")
        .filter(|object| **object == "chat.completion.chunk")
    {
        *object = json!("chat.completion");
    }
    sum
}

/// The event stream that stands for a non-streamed response.
pub(crate) fn events_of(whole: Value, wants_usage: bool) -> String {
    let chunks = chunks_of(whole).into_iter();
    let chunks = chunks.filter(|chunk| wants_usage || chunk.get("usage").is_none());
    chunks
        .map(|chunk| format!("data: {chunk}\n\n"))
        .collect::<String>()
        + "data: [DONE]\n\n"
}

/// Splits a non-streamed response into stream chunks: the content, the finish reasons, and the usage if there is any.
fn chunks_of(whole: Value) -> Vec<Value> {
    let Value::Object(mut head) = whole else {
        return Vec::new();
    };
    let mut contents = head.remove("choices").unwrap_or_default();
    let usage = head.remove("usage").filter(Value::is_object);
    if let Some(object) = head
        .get_mut("object")
        .filter(|object| **object == "chat.completion")
    {
        *object = json!("chat.completion.chunk");
    }
    let mut ends = Vec::new();
    for (position, choice) in objects_mut(Some(&mut contents)).enumerate() {
        let index = choice.entry("index").or_insert(json!(position)).clone();
        let reason = choice.insert("finish_reason".to_owned(), Value::Null);
        if let Some(mut message) = choice.remove("message") {
            for (index, call) in objects_mut(message.get_mut("tool_calls")).enumerate() {
                call.insert("index".to_owned(), json!(index));
            }
            choice.insert("delta".to_owned(), message);
            ends.push(
                json!({"index": index, "delta": {}, "logprobs": null, "finish_reason": reason}),
            );
        } else {
            ends.push(
                json!({"index": index, "text": "", "logprobs": null, "finish_reason": reason}),
            );
        }
    }
    // Lists such as `prompt_token_ids` come once; the identifying fields come in every chunk.
    let mut short_head = head.clone();
    short_head.retain(|_, value| !value.is_array());
    let chunk = |mut head: Map<String, Value>, choices: Value, usage: Option<Value>| {
        head.insert("choices".to_owned(), choices);
        head.extend(usage.map(|usage| ("usage".to_owned(), usage)));
        Value::Object(head)
    };
    let mut chunks = vec![
        chunk(head, contents, None),
        chunk(short_head.clone(), ends.into(), None),
    ];
    chunks.extend(usage.map(|usage| chunk(short_head, json!([]), Some(usage))));
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(chunks: &[Value]) -> Value {
        let mut sum = Value::Null;
        chunks.iter().for_each(|chunk| merge(&mut sum, chunk));
        whole_of(sum)
    }

    #[test]
    fn interleaved_choices_and_tool_calls_are_assembled_and_split_again() {
        let chunk = |choice: Value| json!({"id": "c", "object": "chat.completion.chunk", "choices": [choice]});
        let call = |call: Value| {
            chunk(json!({"index": 0, "delta": {"role": "assistant", "tool_calls": [call]}}))
        };
        let token = |text: &str| {
            chunk(
                json!({"index": 1, "delta": {"content": text}, "logprobs": {"content": [{"token": text}]}}),
            )
        };
        let assembled = whole(&[
            chunk(json!({"index": 0, "delta": {"role": "assistant", "reasoning": "Hm"}})),
            token("a"),
            chunk(json!({"index": 0, "delta": {"reasoning": "m."}, "finish_reason": null})),
            call(
                json!({"index": 0, "id": "x", "type": "function", "function": {"name": "f", "arguments": "{"}}),
            ),
            call(
                json!({"index": 1, "id": "y", "type": "function", "function": {"name": "g", "arguments": "{}"}}),
            ),
            call(
                json!({"index": 0, "id": "", "type": "function", "function": {"name": "f", "arguments": "}"}}),
            ),
            token("a"),
            chunk(json!({"index": 0, "delta": {}, "finish_reason": "tool_calls"})),
            chunk(json!({"index": 1, "delta": {}, "finish_reason": "stop", "logprobs": null})),
            json!({"choices": [], "usage": {"prompt_tokens": 3}}),
        ]);
        let calls = json!([
            {"id": "x", "type": "function", "function": {"name": "f", "arguments": "{}"}},
            {"id": "y", "type": "function", "function": {"name": "g", "arguments": "{}"}},
        ]);
        let mut expected = json!({"id": "c", "object": "chat.completion", "usage": {"prompt_tokens": 3}, "choices": [
            {"index": 0, "finish_reason": "tool_calls",
                "message": {"role": "assistant", "content": null, "reasoning": "Hmm.", "tool_calls": calls}},
            {"index": 1, "finish_reason": "stop", "message": {"role": "assistant", "content": "aa"},
                "logprobs": {"content": [{"token": "a"}, {"token": "a"}]}},
        ]});
        assert_eq!(assembled, expected);
        expected["choices"][0]["logprobs"] = Value::Null;
        assert_eq!(whole(&chunks_of(assembled)), expected);
    }
}
