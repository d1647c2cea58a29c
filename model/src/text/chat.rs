//! Renders chat messages with the checkpoint's own chat template.
//!
//! Templates get the same facilities as in Transformers: `raise_exception`, `strftime_now`, an unescaped `tojson`, Python's
//! string, list and dictionary methods, `{% generation %}` and the special tokens. The time comes from the options, not from a
//! clock.

use std::collections::BTreeMap;

use chrono::DateTime;
use chrono::format::StrftimeItems;
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, ErrorKind, Value};

use super::chat_files::ChatFiles;
use super::json;
use crate::load::LoadError;

const TEMPLATE: &str = "chat";

/// One message of a conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatMessage {
    /// The author's role: `system`, `user`, `assistant`, or another that the template supports.
    pub role: String,
    /// The message text.
    pub content: String,
    /// The speaker's name, for templates that use it.
    pub name: Option<String>,
}

/// How a conversation is rendered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatOptions {
    /// Whether to end with the opening of the assistant's reply.
    pub add_generation_prompt: bool,
    /// The time that `strftime_now` formats, in UTC. With `None` the function is undefined, which templates that use the date check
    /// for.
    ///
    /// # Units
    /// Seconds since 1970.
    pub now_unix_s: Option<i64>,
}

impl Default for ChatOptions {
    fn default() -> Self {
        Self {
            add_generation_prompt: true,
            now_unix_s: None,
        }
    }
}

/// Why a conversation could not be rendered.
#[derive(Debug, thiserror::Error)]
pub enum ChatError {
    /// There are no messages.
    #[error("the conversation has no messages")]
    Empty,
    /// The model has no chat template.
    #[error("the model has no chat template")]
    NoTemplate,
    /// The template itself refuses this conversation.
    #[error("the model's chat template rejected the conversation: {why}")]
    Refused {
        /// The message that the template raised.
        why: String,
    },
    /// The template failed.
    #[error("the model's chat template failed: {why}")]
    Failed {
        /// What went wrong in the chat template, and where.
        why: String,
    },
}

impl ChatError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Empty => "chat_empty",
            Self::NoTemplate => "chat_no_template",
            Self::Refused { .. } => "chat_refused",
            Self::Failed { .. } => "chat_template_failed",
        }
    }
}

/// A model's chat format.
pub(crate) enum Chat {
    /// The reference model: each message as `role: content` on a line of its own, then `assistant: `.
    Plain,
    /// The checkpoint's chat template.
    Template {
        environment: Box<Environment<'static>>,
        special_tokens: BTreeMap<String, String>,
    },
    /// A checkpoint without a chat template.
    None,
}

/// An error that a template raised with `raise_exception`.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Raised(String);

impl Chat {
    /// Compiles a checkpoint's template.
    pub(super) fn compile(files: ChatFiles) -> Result<Self, LoadError> {
        let Some(source) = files.template else {
            return Ok(Self::None);
        };
        let environment = environment()
            .and_then(|mut environment| {
                environment
                    .add_template_owned(TEMPLATE, translate(&source))
                    .map(|()| environment)
            })
            .map_err(|error| LoadError::BadTemplate {
                file: files.template_file,
                why: format!("{error}"),
            })?;
        Ok(Self::Template {
            environment: Box::new(environment),
            special_tokens: files.special_tokens,
        })
    }

    /// Whether rendered text carries its own special tokens, so that encoding must not add them again.
    pub(crate) fn has_special_tokens(&self) -> bool {
        matches!(self, Self::Template { .. })
    }

    /// Renders a conversation as text.
    pub(crate) fn render(
        &self,
        messages: &[ChatMessage],
        options: &ChatOptions,
        may_think: bool,
    ) -> Result<String, ChatError> {
        if messages.is_empty() {
            return Err(ChatError::Empty);
        }
        match self {
            Self::None => Err(ChatError::NoTemplate),
            Self::Plain => {
                let lines = messages
                    .iter()
                    .map(|message| format!("{}: {}\n", message.role, message.content));
                let opening = options
                    .add_generation_prompt
                    .then(|| "assistant: ".to_owned());
                Ok(lines.chain(opening).collect())
            }
            Self::Template {
                environment,
                special_tokens,
            } => {
                let mut context: BTreeMap<&str, Value> = special_tokens
                    .iter()
                    .map(|(name, text)| (name.as_str(), Value::from(text)))
                    .collect();
                // Templates test `tools is not none`, which an undefined value passes.
                context.extend(["tools", "documents"].map(|name| (name, Value::from(()))));
                context.insert("messages", messages.iter().map(message_value).collect());
                context.insert(
                    "add_generation_prompt",
                    Value::from(options.add_generation_prompt),
                );
                if !may_think {
                    context.insert("enable_thinking", Value::from(false));
                }
                if let Some(now) = options.now_unix_s {
                    let format = move |format: &str| strftime(now, format);
                    context.insert("strftime_now", Value::from_function(format));
                }
                let rendered = environment
                    .get_template(TEMPLATE)
                    .and_then(|template| template.render(context));
                rendered.map_err(|error| chat_error(&error))
            }
        }
    }
}

/// Rewrites a Transformers template for minijinja. Jinja reads every line end as `\n`. A `generation` block, which only marks
/// text for training, becomes a `with` block, which has the same scope and whitespace rules.
fn translate(source: &str) -> String {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let is_padding = |c: char| c.is_whitespace() || c == '-' || c == '+';
    let piece = |after_opening: &str| {
        let tag = after_opening.split_once("%}");
        match tag.map(|(tag, _)| tag.trim_matches(is_padding)) {
            Some("generation" | "endgeneration") => after_opening.replacen("generation", "with", 1),
            _ => after_opening.to_owned(),
        }
    };
    source.split_inclusive("{%").map(piece).collect()
}

/// Formats a time in UTC. As in Python, unknown codes stay as they are.
fn strftime(unix_s: i64, format: &str) -> Result<String, Error> {
    let failed = || {
        Error::new(
            ErrorKind::InvalidOperation,
            "strftime_now cannot format the time",
        )
    };
    let time = DateTime::from_timestamp(unix_s, 0).ok_or_else(failed)?;
    let formatted = time.format_with_items(StrftimeItems::new_lenient(format));
    let mut text = String::new();
    formatted.write_to(&mut text).map_err(|_| failed())?;
    Ok(text)
}

/// An environment set up as Transformers sets up its own.
fn environment() -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    environment.set_syntax(
        SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build()?,
    );
    environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
    environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
    environment.add_function("raise_exception", |why: String| -> Result<Value, Error> {
        Err(Error::new(ErrorKind::InvalidOperation, why.clone()).with_source(Raised(why)))
    });
    environment.add_filter("tojson", |value: Value| json::to_json(&value));
    // minijinja iterates over none; Jinja does not, and templates guard `tools | length` with this test.
    environment.add_test("iterable", |value: Value| {
        !value.is_none() && value.try_iter().is_ok()
    });
    Ok(environment)
}

fn message_value(message: &ChatMessage) -> Value {
    let mut fields = BTreeMap::from([
        ("role", Value::from(message.role.as_str())),
        ("content", Value::from(message.content.as_str())),
    ]);
    if let Some(name) = &message.name {
        fields.insert("name", Value::from(name.as_str()));
    }
    Value::from(fields)
}

fn chat_error(error: &Error) -> ChatError {
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        if let Some(Raised(why)) = cause.downcast_ref() {
            return ChatError::Refused { why: why.clone() };
        }
        source = cause.source();
    }
    ChatError::Failed {
        why: format!("{error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn folder(template: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let config = serde_json::json!({ "chat_template": template, "bos_token": "<s>", "eos_token": { "content": "</s>" } });
        std::fs::write(
            folder.path().join("tokenizer_config.json"),
            config.to_string(),
        )
        .unwrap();
        folder
    }

    fn read(folder: &tempfile::TempDir) -> Result<Chat, LoadError> {
        Chat::compile(ChatFiles::read(folder.path())?)
    }

    fn render(template: &str, options: &ChatOptions) -> Result<String, ChatError> {
        let message = |role: &str, content: &str| ChatMessage {
            role: role.into(),
            content: content.into(),
            name: None,
        };
        let messages = [
            message("system", " Be <brief>. "),
            message("user", "Hi \"you\""),
        ];
        read(&folder(template))
            .unwrap()
            .render(&messages, options, true)
    }

    #[test]
    fn templates_see_what_transformers_shows_them() {
        let template = "{{ bos_token }}{%- for m in messages %}\n    {%- if loop.first %}[{{ m['content'].strip() }}]\
            {%- else %}{{ m.role|upper }}={{ m.content|tojson }}{% endif %}\n{%- endfor %}{{ eos_token }}\
            {% if add_generation_prompt %}>{% endif %}{% if strftime_now is defined %}{{ strftime_now('%d %b %Y') }}{% endif %}";
        let rendered = render(template, &ChatOptions::default()).unwrap();
        assert_eq!(rendered, "<s>[Be <brief>.]USER=\"Hi \\\"you\\\"\"</s>>");
        let dated = ChatOptions {
            add_generation_prompt: false,
            now_unix_s: Some(1_722_038_400),
        };
        assert!(
            render(template, &dated)
                .unwrap()
                .ends_with("</s>27 Jul 2024")
        );
    }

    #[test]
    fn published_constructs_render_as_in_transformers() {
        let options = ChatOptions {
            now_unix_s: Some(1_709_618_400),
            ..ChatOptions::default()
        };
        for (template, expected) in [
            (
                "a {%- generation -%} generation {%endgeneration%}\nb",
                "ageneration b",
            ),
            (
                "{% for m in messages %}\n  {% generation %}\n{{ loop.index }}\n  {% endgeneration %}\n{% endfor %}",
                "1\n2\n",
            ),
            (
                "{% set x = 1 %}{% generation %}{% set x = 2 %}{% endgeneration %}{{ x }}",
                "1",
            ),
            (
                "{% if tools is not none or documents is not none %}tools{% endif %}.",
                ".",
            ),
            (
                "{% if tools is iterable and tools | length > 0 %}tools{% endif %}.",
                ".",
            ),
            (
                "{% if messages is iterable %}\r\na\r\n{% endif %}\r\nb",
                "a\nb",
            ),
            (
                "{{ strftime_now('%A, %B %-d, %y %I%p %Q') }}",
                "Tuesday, March 5, 24 06AM %Q",
            ),
        ] {
            assert_eq!(render(template, &options).unwrap(), expected, "{template}");
        }
    }

    #[test]
    fn raised_exception_is_a_refusal_and_template_error_is_a_failure() {
        let options = ChatOptions::default();
        let refused = render("{{ raise_exception('roles must alternate') }}", &options);
        assert_matches!(refused, Err(ChatError::Refused { why }) if why == "roles must alternate");
        assert_matches!(
            render("{{ 1 + [] }}", &options),
            Err(ChatError::Failed { .. })
        );
        assert_matches!(
            Chat::Plain.render(&[], &options, true),
            Err(ChatError::Empty)
        );
        assert_matches!(
            read(&folder("{% if %}")).err(),
            Some(LoadError::BadTemplate { .. })
        );
    }

    #[test]
    fn folder_without_a_template_reports_no_template() {
        let folder = tempfile::tempdir().unwrap();
        let chat = read(&folder).unwrap();
        let message = ChatMessage {
            role: "user".into(),
            content: "x".into(),
            name: None,
        };
        assert_matches!(
            chat.render(&[message], &ChatOptions::default(), true),
            Err(ChatError::NoTemplate)
        );
    }
}
