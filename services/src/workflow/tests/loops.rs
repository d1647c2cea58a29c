//! Tests that a loop does all of its work, or that the run says what it left.

use super::*;
use crate::analysis::OutputLanguage;

/// A loop around the step `a`, and then the step `end`.
fn looping(conditions: &[&str], parameters: Value, summary: &str) -> Run {
    run(
        json!({"name": "w", "variables": {"names": ["Ana", "Eva", "Luz"]}, "steps": [
            {"name": "each", "step_type": "loop", "parallel_steps": ["a"], "next_steps": ["end"], "conditions": conditions, "parameters": parameters},
            {"name": "a", "step_type": "api_call", "parameters": {"round": "{{ loop.index }}"}},
            {"name": "end", "step_type": "api_call", "parameters": {"summary": summary}},
        ]}),
    )
}

fn echo(start: &Start, _now_ms: u64) -> Result<Value, String> {
    Ok(start.parameters.clone().into())
}

#[test]
fn a_loop_that_stops_with_work_left_warns() {
    let three = || json!({"max_iterations": 3});
    let rows: [(&[&str], _, _); 7] = [
        (&["loop.index < 25"], json!({}), Some(10)),
        (&["loop.index < 4"], three(), Some(3)),
        (&[], json!({}), Some(10)),
        (&["loop.index < 10"], json!({}), None),
        (&["names[loop.index]"], three(), None),
        (&["steps.a.output.round < 2"], three(), None),
        (&[], three(), None),
    ];
    for (conditions, parameters, limit) in rows {
        let mut run = looping(conditions, parameters, "");
        drive(&mut run, echo);
        let expected = limit.map(|limit| {
            format!("Step `each` stopped at its limit of {limit} iterations, and work may be left. Raise `max_iterations`.")
        });
        assert_eq!(run.status(), Status::Completed);
        assert_eq!(
            run.warnings(OutputLanguage::English),
            Vec::from_iter(expected),
            "{conditions:?}"
        );
    }
}

#[test]
fn a_later_step_reads_every_output() {
    let summary = "{{ steps['a'].outputs|map(attribute='round')|join(' ') }}";
    let mut run = looping(&[], json!({"max_iterations": 3}), summary);
    drive(&mut run, echo);
    assert_eq!(run.outputs()["end"], json!({"summary": "1 2 3"}));
}

#[test]
fn earlier_outputs_take_space_only_if_they_are_read() {
    for (summary, code) in [
        ("{{ steps.a.output|length }}", None),
        ("{{ steps.a.outputs|length }}", Some("outputs_too_large")),
    ] {
        let mut run = looping(&[], json!({"max_iterations": 20}), summary);
        drive(&mut run, |_, _| Ok(json!("x".repeat(60_000))));
        assert_eq!(run.error().map(|error| error.code.as_str()), code);
    }
}

/// A run in which `discount` is skipped in the second iteration.
fn with_skipped_round(order: [&str; 2]) -> Run {
    let mut run = run(json!({"name": "w", "steps": [
        {"name": "each", "step_type": "loop", "parallel_steps": order, "parameters": {"max_iterations": 3}},
        {"name": "discount", "step_type": "api_call", "conditions": ["loop.index != 2"]},
        {"name": "letter", "step_type": "api_call", "parameters": {
            "discount": "{{ steps.discount.output|default(0) }}", "before": "{{ steps.letter.outputs|default([])|length }}",
        }},
    ]}));
    drive(&mut run, echo);
    run
}

#[test]
fn an_output_that_outlasts_a_skip_is_reported() {
    let warnings = |order| with_skipped_round(order).warnings(OutputLanguage::English);
    assert_eq!(
        warnings(["discount", "letter"]),
        ["Step `letter` uses the output that `discount` gave in an earlier iteration."]
    );
    assert!(warnings(["letter", "discount"]).is_empty());
}

#[test]
fn a_stored_run_keeps_its_doubts_and_earlier_outputs() {
    let stored: Run = serde_json::from_str(include_str!("run-v2.json")).unwrap();
    assert_eq!(stored.warnings(OutputLanguage::English).len(), 9);
    assert_eq!(stored.earlier_outputs["a"], [json!(1)]);
    let golden: Value = serde_json::from_str(include_str!("run-v2.json")).unwrap();
    assert_eq!(json!(stored), golden);
}
