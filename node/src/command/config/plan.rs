//! `ultrakv config plan`: the memory that a budget needs, as a table or as structured data.

use serde::Serialize;
use ultrakv_config::{Binds, FlagValue, Plan, PlanRequest};

use super::shape;
use crate::args::PlanArguments;
use crate::exit::Failure;
use crate::{format, output, settings};

/// A capacity plan, and the source of the model shape that it is for.
#[derive(Serialize)]
struct Planned<'a> {
    model: &'a str,
    #[serde(flatten)]
    plan: &'a Plan,
}

/// Runs `config plan`: computes the capacity plan for a model shape and prints it.
pub(super) fn run(arguments: &PlanArguments) -> Result<(), Failure> {
    let mut sources = settings::sources(&arguments.settings)?;
    sources
        .flags
        .extend(arguments.strategy.as_ref().map(|value| FlagValue {
            key: "cache.strategy".to_owned(),
            value: value.clone(),
            flag: "--strategy".to_owned(),
        }));
    let loaded = ultrakv_config::load_within(&sources, crate::memory::limit_bytes())
        .map_err(|error| settings::refuse(&error))?;
    let found = shape::find(arguments, &loaded)?;
    let mut plan = ultrakv_config::plan(&PlanRequest {
        shape: found.shape,
        dtype: arguments.dtype.unwrap_or(found.dtype),
        strategy: loaded.settings.cache.strategy,
        settings: &loaded.settings,
    });
    plan.warnings.extend(found.warning());
    let planned = Planned {
        model: &found.from,
        plan: &plan,
    };
    output::result(arguments.output, &planned, || print(&found.from, &plan))
}

fn print(from: &str, plan: &Plan) -> Result<(), Failure> {
    let shape = plan.shape;
    output::data(&format!(
        "{from}: {} layers, {} K/V heads of size {}, {}\n{} per token: 2 x {} x {} x {} x {} bytes; {} per block, stored \
         raw\nstrategy {} (policy {})\n",
        shape.layers,
        shape.kv_heads,
        shape.head_size,
        plan.dtype,
        format::bytes(plan.token_bytes),
        shape.layers,
        shape.kv_heads,
        shape.head_size,
        plan.token_bytes / scalars(plan),
        format::bytes(plan.block_paged_bytes),
        plan.strategy,
        plan.policy,
    ))?;
    let rows: Vec<Vec<String>> = plan
        .rows
        .iter()
        .map(|row| {
            let mark = if row.configured { "configured" } else { "" };
            vec![
                format::count(row.tokens),
                format::count(row.blocks),
                format::bytes(row.bytes),
                mark.to_owned(),
            ]
        })
        .collect();
    output::print_number_table(&["max_tokens", "blocks", "memory", ""], &rows)?;
    let binds = match plan.binds {
        Binds::Bytes => "the byte limit is reached first".to_owned(),
        Binds::Tokens => "the token limit is reached first".to_owned(),
    };
    output::data(&format!(
        "\nbudget {}, enough for {} tokens; {binds}",
        format::bytes(plan.bytes_max),
        format::count(plan.tokens_by_bytes),
    ))?;
    for warning in &plan.warnings {
        output::message(&format!(
            "warning[{}]: {}\n  hint: {}",
            warning.code, warning.message, warning.hint
        ));
    }
    Ok(())
}

/// Returns the number of scalars in one token's keys and values.
fn scalars(plan: &Plan) -> u64 {
    let shape = plan.shape;
    (2 * u64::from(shape.layers) * u64::from(shape.kv_heads) * u64::from(shape.head_size)).max(1)
}
