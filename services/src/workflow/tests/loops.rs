//! Tests that a loop does all of its work, or fails.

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
fn a_loop_does_all_of_its_work_or_fails() {
    let three = || json!({"max_iterations": 3});
    let rows: [(&[&str], _, _, _); _] = [
        (&["loop.index < 25"], json!({}), 25, None),
        (&["loop.index < 4"], three(), 3, Some("loop_unfinished")),
        (&[], json!({}), 0, Some("loop_unfinished")),
        (&["names[loop.index]"], three(), 3, None),
        (
            &["[7, 0, 9][loop.index]"],
            three(),
            1,
            Some("expression_failed"),
        ),
        (&["not steps.a.output.round"], three(), 1, None),
        (
            &["steps.a.output.round"],
            three(),
            0,
            Some("expression_failed"),
        ),
        (&["steps.a.output.round < 2"], three(), 2, None),
        (&["steps.a.output.round != 2"], three(), 2, None),
        (
            &["steps.a.output.round > 0"],
            three(),
            0,
            Some("expression_failed"),
        ),
        (&[], three(), 3, None),
    ];
    for (conditions, parameters, rounds, code) in rows {
        let mut run = looping(conditions, parameters, "");
        let mut expected = vec!["a"; rounds];
        expected.extend(code.is_none().then_some("end"));
        assert_eq!(drive(&mut run, echo), expected, "{conditions:?}");
        assert_eq!(run.error().map(|error| &*error.code), code);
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
        assert_eq!(run.error().map(|error| &*error.code), code);
    }
}

/// What the letters get if `discount` is skipped in the second iteration.
fn discounts(order: [&str; 2]) -> Value {
    let all = "{{ steps.letter.outputs|map(attribute='discount') }}";
    let mut run = run(json!({"name": "w", "steps": [
        {"name": "each", "step_type": "loop", "parallel_steps": order, "parameters": {"max_iterations": 3}, "next_steps": ["end"]},
        {"name": "discount", "step_type": "api_call", "conditions": ["loop.index != 2"], "parameters": {"round": "{{ loop.index }}"}},
        {"name": "letter", "step_type": "api_call", "parameters": {"discount": "{{ steps.discount.output.round|default(0) }}"}},
        {"name": "end", "step_type": "api_call", "parameters": {"all": all}},
    ]}));
    drive(&mut run, echo);
    run.outputs()["end"]["all"].clone()
}

#[test]
fn a_step_that_was_skipped_has_no_output_in_that_iteration() {
    assert_eq!(discounts(["discount", "letter"]), json!([1, 0, 3]));
    assert_eq!(discounts(["letter", "discount"]), json!([0, 1, 1]));
}

#[test]
fn a_stored_run_keeps_its_doubts_and_earlier_outputs() {
    let stored: Run = serde_json::from_str(include_str!("run-v2.json")).unwrap();
    assert_eq!(stored.warnings(OutputLanguage::English).len(), 9);
    assert_eq!(stored.earlier_outputs["a"], [json!(1)]);
    let golden: Value = serde_json::from_str(include_str!("run-v2.json")).unwrap();
    assert_eq!(json!(stored), golden);
}
