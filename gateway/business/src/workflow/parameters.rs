//! Reads a step's parameters and checks all that they name. A forecast does so before a run's first step, and each step as it begins.

use std::num::NonZeroU32;

use axum::http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_services::agents::Capability;
use ultrakv_services::export::{DocumentType, FileFormat, SectionSource, Source};
use ultrakv_services::workflow::{Resolved, StepType};

use super::agent;
use crate::task::Fault;

/// The methods that steps may use. TRACE is excluded because its response echoes the request, including the node's token.
const METHODS: [Method; 6] = [
    Method::GET,
    Method::HEAD,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
];

/// The checked parameters of a step.
pub(super) enum Parameters {
    Task(&'static Capability, TaskParameters),
    Document(DocumentParameters),
    Call(Method, CallParameters),
    Message(MessageParameters),
    /// The step only leads to others, or a forecast cannot tell what it does.
    None,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TaskParameters {
    capability: String,
    #[serde(default)]
    pub(super) inputs: Map<String, Value>,
    pub(super) max_length: Option<NonZeroU32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DocumentParameters {
    pub(super) title: String,
    #[serde(default)]
    pub(super) description: String,
    pub(super) document_type: Option<DocumentType>,
    #[serde(default)]
    pub(super) variables: Map<String, Value>,
    pub(super) format: Option<FileFormat>,
    pub(super) language: Option<String>,
    pub(super) max_length: Option<NonZeroU32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CallParameters {
    pub(super) target: String,
    #[serde(default, alias = "endpoint")]
    pub(super) path: String,
    method: Option<String>,
    #[serde(default, alias = "data")]
    pub(super) body: Value,
    pub(super) repeatable: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct MessageParameters {
    pub(super) target: String,
    #[serde(default)]
    pub(super) path: String,
    pub(super) message: String,
    #[serde(default)]
    pub(super) data: Map<String, Value>,
    pub(super) repeatable: Option<bool>,
}

/// Reads the parameters of a step of this type and agent.
pub(super) fn read(
    (step_type, agent): (StepType, Option<&str>),
    mut resolved: Resolved,
    outbound: &Outbound,
) -> Result<Parameters, Fault> {
    for name in &resolved.unknown {
        resolved.values.insert(name.clone(), stand_in(name));
    }
    let is_known = |name: &str| !resolved.unknown.contains(name);
    let path_at = |target: &str, path: &str| {
        if is_known("target") {
            path_below(outbound, target, path)
        } else {
            Ok(path.to_owned())
        }
    };
    match step_type {
        StepType::Task => {
            let parameters: TaskParameters = parse(resolved.values)?;
            let agent = agent.unwrap_or_default();
            if !is_known("capability") {
                return agent::named(agent).map(|_| Parameters::None);
            }
            let capability = agent::capability(agent, &parameters.capability)?;
            if is_known("inputs") {
                agent::order(capability, &parameters.inputs, None)?;
            }
            Ok(Parameters::Task(capability, parameters))
        }
        StepType::DocumentGeneration => {
            let parameters: DocumentParameters = parse(resolved.values)?;
            parameters.check_file()?;
            Ok(Parameters::Document(parameters))
        }
        StepType::ApiCall => {
            let mut parameters: CallParameters = parse(resolved.values)?;
            parameters.path = path_at(&parameters.target, &parameters.path)?;
            Ok(Parameters::Call(method(&parameters)?, parameters))
        }
        StepType::Notification => {
            let mut parameters: MessageParameters = parse(resolved.values)?;
            parameters.path = path_at(&parameters.target, &parameters.path)?;
            Ok(Parameters::Message(parameters))
        }
        StepType::Condition | StepType::Parallel | StepType::Sequence | StepType::Loop => {
            Ok(Parameters::None)
        }
    }
}

/// Checks a target and a path. A link to a next page may be a whole URL below that target.
fn path_below(outbound: &Outbound, target: &str, path: &str) -> Result<String, Fault> {
    let target = outbound.system(target)?;
    if path.contains('#') {
        return Err(invalid(
            "a path has `#`, after which nothing is sent; write %23",
        ));
    }
    let path = match outbound.locate(path) {
        Ok((own, below)) if own.name() == target.name() => below,
        _ => path.to_owned(),
    };
    target.url_of(&path)?;
    Ok(path)
}

/// A valid value for a parameter that a forecast does not know.
fn stand_in(parameter: &str) -> Value {
    match parameter {
        "inputs" | "variables" | "data" => json!({}),
        "document_type" | "format" | "language" | "max_length" | "method" | "repeatable" => {
            Value::Null
        }
        _ => json!("unknown"),
    }
}

impl DocumentParameters {
    /// Checks the title and the language, by making the file of a document that has little else.
    fn check_file(&self) -> Result<(), Fault> {
        let Some(format) = self.format.filter(|it| it.name() != "markdown") else {
            return Ok(());
        };
        let source = Source {
            title: self.title.clone(),
            language: self.language.clone(),
            sections: vec![SectionSource {
                heading: String::new(),
                content: "text".to_owned(),
            }],
            ..Source::default()
        };
        Ok(format.check(&format.read(source)?)?)
    }
}

fn method(parameters: &CallParameters) -> Result<Method, Fault> {
    let name = parameters.method.as_deref().unwrap_or("GET");
    let mut known = METHODS.into_iter();
    known
        .find(|known| known.as_str().eq_ignore_ascii_case(name))
        .ok_or_else(|| {
            let names = METHODS.map(|known| known.to_string()).join(", ");
            invalid(format!("`method` must be one of {names}"))
        })
}

fn parse<T: DeserializeOwned>(parameters: Map<String, Value>) -> Result<T, Fault> {
    serde_path_to_error::deserialize(Value::Object(parameters)).map_err(|error| {
        match error.path().iter().next() {
            Some(name) => invalid(format!("`{name}`: {}", error.inner())),
            None => invalid(error.inner().to_string()),
        }
    })
}

fn invalid(detail: impl Into<String>) -> Fault {
    let hint = "correct the step's parameters; docs/reference/services.md lists them";
    Fault::new("step_parameters_invalid", detail).hint(hint)
}

#[cfg(test)]
mod tests {
    use ultrakv_actors::Entropy;
    use ultrakv_actors::clock::Clock;
    use ultrakv_config::{OutboundSettings, TargetSettings};

    use super::*;

    #[test]
    fn steps_reach_only_targets_that_callers_may_name_and_none_echoes_our_token() {
        let reserved = TargetSettings {
            url: Some("http://127.0.0.1:1/api".parse().expect("a URL")),
            ..TargetSettings::default()
        };
        let open = TargetSettings {
            system: true,
            ..reserved.clone()
        };
        let mut settings = OutboundSettings::default();
        settings.targets.insert("vault".to_owned(), reserved);
        settings.targets.insert("shop".to_owned(), open);
        let outbound = Outbound::new(&settings, &Clock::machine(), &Entropy::seeded(1)).unwrap();
        let code = |step_type, parameters: Value| {
            let resolved = Resolved {
                values: serde_json::from_value(parameters).unwrap(),
                ..Resolved::default()
            };
            let refusal = read((step_type, None), resolved, &outbound).err();
            refusal.map(|fault| fault.code).unwrap_or_default()
        };
        for (target, expected) in [("vault", "target_unknown"), ("shop", "")] {
            let message = json!({ "target": target, "message": "Let me in." });
            assert_eq!(code(StepType::Notification, message), expected);
            assert_eq!(
                code(StepType::ApiCall, json!({ "target": target })),
                expected
            );
        }
        for method in ["TRACE", "connect", "GE T"] {
            let call = json!({ "target": "shop", "method": method });
            assert_eq!(code(StepType::ApiCall, call), "step_parameters_invalid");
        }
    }
}
