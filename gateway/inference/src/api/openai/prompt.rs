//! The prompts of a completion request: a text, token ids, or a list of either.

use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;

use crate::api::fields::Fields;
use crate::process::Prompt;

const PROMPTS_MAX: usize = 128;

/// Takes the prompts out of a request; there is at least one.
///
/// # Errors
/// 400 when they are missing, malformed or too many.
pub(super) fn read(fields: &mut Fields) -> Result<Vec<Prompt>, Problem> {
    let value = fields.required("prompt")?;
    let items = match value.as_array() {
        Some(items) if items.first().is_some_and(|first| !first.is_number()) => items.as_slice(),
        _ => std::slice::from_ref(&value),
    };
    let prompts = (items.len() <= PROMPTS_MAX).then(|| items.iter().map(one_prompt).collect());
    prompts.flatten().ok_or_else(|| {
        let expected =
            format!("a string, a list of token ids, or a list of up to {PROMPTS_MAX} of these");
        fields.invalid("prompt", &expected, &value)
    })
}

fn one_prompt(value: &Value) -> Option<Prompt> {
    match value {
        Value::String(text) => Some(Prompt::Text(text.clone())),
        Value::Array(tokens) => token_ids(tokens).map(Prompt::Tokens),
        _ => None,
    }
}

/// Parses token ids. The model checks later that they are in its vocabulary.
fn token_ids(items: &[Value]) -> Option<Vec<u32>> {
    let ids = items
        .iter()
        .map(|item| item.as_u64().and_then(|id| u32::try_from(id).ok()));
    ids.collect::<Option<Vec<u32>>>()
        .filter(|ids| !ids.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn prompt(value: Value) -> Result<Vec<Prompt>, Problem> {
        read(&mut Fields::nested(json!({"prompt": value}), String::new()).unwrap())
    }

    #[test]
    fn one_prompt_is_read_in_each_of_its_shapes() {
        let text = || [Prompt::Text("hello".to_owned())];
        assert_eq!(prompt(json!("hello")).unwrap(), text());
        assert_eq!(prompt(json!(["hello"])).unwrap(), text());
        assert_eq!(prompt(json!([1, 2])).unwrap(), [Prompt::Tokens(vec![1, 2])]);
        assert_eq!(
            prompt(json!([[1, 2]])).unwrap(),
            [Prompt::Tokens(vec![1, 2])]
        );
    }

    #[test]
    fn too_many_prompts_and_other_shapes_are_refused() {
        let check = |value: Value, code: &str| {
            assert_eq!(prompt(value.clone()).unwrap_err().code(), code, "{value}");
        };
        assert_eq!(
            prompt(json!(vec!["a"; PROMPTS_MAX])).unwrap().len(),
            PROMPTS_MAX
        );
        check(json!(vec!["a"; PROMPTS_MAX + 1]), "field_invalid");
        check(json!([]), "field_invalid");
        check(json!([[]]), "field_invalid");
        check(json!([1, "a"]), "field_invalid");
        check(json!([-1]), "field_invalid");
        check(json!([1.5]), "field_invalid");
        check(json!([4_294_967_296_u64]), "field_invalid");
        check(json!(5), "field_invalid");
        check(Value::Null, "field_missing");
    }
}
