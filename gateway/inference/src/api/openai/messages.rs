//! Parses the messages of a chat request: roles, names and text.
//!
//! Only text is accepted. Other content parts, tool calls and unknown fields are rejected with their position, because a model
//! that cannot see an image must not appear to have used it.

use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;

use crate::api::fields::Fields;
use crate::backend::{ChatMessage, ChatRole};

/// The most messages in a chat request.
const MESSAGES_MAX: usize = 2_048;
/// The maximum length of a message's `name`, in characters.
const NAME_CHARS_MAX: usize = 64;

/// Takes the conversation out of a request.
///
/// # Errors
/// 400 naming the path of the invalid field.
pub(super) fn read(fields: &mut Fields) -> Result<Vec<ChatMessage>, Problem> {
    let value = fields.required("messages")?;
    let Value::Array(items) = value else {
        return Err(fields.invalid("messages", "a list of messages", &value));
    };
    if items.is_empty() || items.len() > MESSAGES_MAX {
        let detail = format!(
            "`messages` has {} messages; 1 to {MESSAGES_MAX} are allowed",
            items.len()
        );
        let problem = Problem::bad_request("field_invalid", detail);
        return Err(problem
            .hint("send the conversation so far")
            .param("messages"));
    }
    items
        .into_iter()
        .enumerate()
        .map(|(index, item)| message(index, item))
        .collect()
}

fn message(index: usize, item: Value) -> Result<ChatMessage, Problem> {
    let mut fields = Fields::nested(item, format!("messages[{index}]."))?;
    let role = role(&mut fields)?;
    let content = content(&mut fields)?;
    let name = fields.label("name", NAME_CHARS_MAX)?;
    if role == ChatRole::Assistant {
        // Clients echo these fields from our own responses. The model would ignore any content in them.
        for name in [
            "refusal",
            "audio",
            "function_call",
            "tool_calls",
            "annotations",
        ] {
            if let Some(value) = fields.take(name)
                && !value.as_array().is_some_and(Vec::is_empty)
            {
                let path = fields.field_path(name);
                return Err(unsupported(path, "this model accepts only text"));
            }
        }
    }
    fields.end(&["role", "content", "name"])?;
    Ok(ChatMessage {
        role,
        content,
        name,
    })
}

fn role(fields: &mut Fields) -> Result<ChatRole, Problem> {
    let value = fields.required("role")?;
    match value.as_str() {
        // `developer` is what newer clients call `system`.
        Some("system" | "developer") => Ok(ChatRole::System),
        Some("user") => Ok(ChatRole::User),
        Some("assistant") => Ok(ChatRole::Assistant),
        Some("tool" | "function") => Err(unsupported(
            fields.field_path("role"),
            "this model does not accept tool results",
        )),
        _ => Err(fields.invalid("role", "system, developer, user or assistant", &value)),
    }
}

/// Reads a message's `content`: a string, or a list of text parts, which are joined by line breaks as in vLLM.
fn content(fields: &mut Fields) -> Result<String, Problem> {
    let value = fields.required("content")?;
    let parts = match value {
        Value::String(text) => return Ok(text),
        Value::Array(parts) if !parts.is_empty() => parts,
        other => return Err(fields.invalid("content", "a string or a list of text parts", &other)),
    };
    let mut texts = Vec::new();
    for (index, part) in parts.into_iter().enumerate() {
        let path = fields.field_path(&format!("content[{index}]."));
        let mut part = Fields::nested(part, path)?;
        match part.required("type")? {
            Value::String(kind) if kind == "text" => {}
            Value::String(_) => {
                return Err(unsupported(
                    part.field_path("type"),
                    "only parts of type text are accepted",
                ));
            }
            other => return Err(part.invalid("type", "\"text\"", &other)),
        }
        match part.required("text")? {
            Value::String(piece) => texts.push(piece),
            other => return Err(part.invalid("text", "a string", &other)),
        }
        part.end(&["type", "text"])?;
    }
    Ok(texts.join("\n"))
}

fn unsupported(path: String, why: &str) -> Problem {
    Problem::bad_request("unsupported_parameter", format!("`{path}`: {why}"))
        .hint("send text only")
        .param(path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn conversation(messages: Value) -> Result<Vec<ChatMessage>, Problem> {
        read(&mut Fields::nested(json!({"messages": messages}), String::new()).unwrap())
    }

    #[test]
    fn roles_and_text_parts_are_read() {
        let read = conversation(json!([
            {"role": "developer", "content": "Be brief."},
            {"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}], "name": "ann"},
            {"role": "assistant", "content": "c", "refusal": null, "tool_calls": []},
        ]))
        .unwrap();
        let message = |role, content: &str, name: Option<&str>| ChatMessage {
            role,
            content: content.to_owned(),
            name: name.map(ToOwned::to_owned),
        };
        let expected = [
            message(ChatRole::System, "Be brief.", None),
            message(ChatRole::User, "a\nb", Some("ann")),
            message(ChatRole::Assistant, "c", None),
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn non_text_content_is_refused_with_its_path() {
        let image = json!([{"type": "image_url", "image_url": {"url": "x"}}]);
        let rows = [
            (json!("hello"), "messages"),
            (json!([]), "messages"),
            (json!(["hello"]), "messages[0]"),
            (json!([{"content": "a"}]), "messages[0].role"),
            (json!([{"role": "user"}]), "messages[0].content"),
            (
                json!([{"role": "user", "content": null}]),
                "messages[0].content",
            ),
            (
                json!([{"role": "user", "content": []}]),
                "messages[0].content",
            ),
            (
                json!([{"role": "user", "content": image}]),
                "messages[0].content[0].type",
            ),
            (
                json!([{"role": "tool", "content": "a"}]),
                "messages[0].role",
            ),
            (
                json!([{"role": "wizard", "content": "a"}]),
                "messages[0].role",
            ),
            (
                json!([{"role": "user", "content": "a", "x": 1}]),
                "messages[0].x",
            ),
            (
                json!([{"role": "user", "content": "a"}, {"role": "assistant", "content": "a", "tool_calls": [{}]}]),
                "messages[1].tool_calls",
            ),
        ];
        for (messages, param) in rows {
            let problem = conversation(messages.clone()).unwrap_err();
            assert_eq!(
                problem.body(None).param.as_deref(),
                Some(param),
                "{messages}"
            );
            assert_eq!(problem.status().as_u16(), 400, "{messages}");
        }
    }
}
