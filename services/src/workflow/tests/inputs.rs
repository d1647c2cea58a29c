//! Tests that a step gets all of its input, or that the run says what it lacked.

use super::*;
use crate::analysis::OutputLanguage;

fn task(name: &str, next: &[&str]) -> Value {
    json!({"name": name, "step_type": "task", "next_steps": next})
}

fn nesting(kind: &str, within: &[&str], next: &[&str]) -> Value {
    json!({"name": kind, "step_type": kind, "parallel_steps": within, "next_steps": next, "parameters": {"max_iterations": 2}})
}

#[test]
fn a_joining_step_runs_once_after_all_its_branches() {
    let unmet = json!({"name": "ask", "step_type": "condition", "conditions": [{"expression": "false", "next_step": "join"}]});
    let fork = nesting("parallel", &["a", "b"], &[]);
    let rows = [
        (
            vec![fork.clone(), task("b", &["c"]), task("c", &["join"])],
            "a b c join",
        ),
        (
            vec![task("first", &["a", "b"]), task("b", &["join"])],
            "first a b join",
        ),
        (vec![fork.clone(), task("b", &["ask"]), unmet], "a b join"),
        (
            vec![
                nesting("loop", &["parallel"], &[]),
                fork,
                task("b", &["join"]),
            ],
            "a b join a b join",
        ),
        (
            vec![
                nesting("parallel", &["a", "loop"], &[]),
                nesting("loop", &["b"], &["join"]),
                task("b", &[]),
            ],
            "a b b join",
        ),
        (
            vec![
                task("first", &["a", "loop"]),
                nesting("loop", &["join"], &[]),
            ],
            "first a join join join",
        ),
        (vec![nesting("sequence", &["a", "a"], &[])], "a join a join"),
        (
            vec![nesting("sequence", &["join", "a"], &[])],
            "join a join",
        ),
    ];
    for (mut steps, expected) in rows {
        steps.extend([task("a", &["join"]), task("join", &[])]);
        let (began, run) = order(json!({"name": "w", "steps": steps}));
        assert_eq!(
            (began.join(" ").as_str(), run.status()),
            (expected, Status::Completed)
        );
    }
}

#[test]
fn an_undefined_value_fails_its_step_and_an_unused_input_is_named() {
    let text = "{{ town }} {{ note|default('') }} {{ steps.a.output.txt }}";
    let definition = json!({"name": "w", "steps": [
        task("a", &["b"]),
        {"name": "b", "step_type": "task", "parameters": {"text": text}, "conditions": ["not steps.b.output"]},
    ]});
    let inputs = serde_json::from_value(json!({"customer": "Ana", "town": "Vigo"})).unwrap();
    let mut run = Run::new(workflow(definition), inputs).unwrap();
    assert_eq!(drive(&mut run, |_, _| Ok(json!({"text": "x"}))), ["a"]);
    let error = run.error().unwrap();
    assert_eq!((&*error.code, &*error.step), ("expression_failed", "b"));
    assert!(error.detail.contains("`steps.a.output.txt` has no value"));
    assert_eq!(
        run.warnings(OutputLanguage::English),
        ["The input `customer` has no effect: no step uses it."]
    );
}

#[test]
fn a_later_iteration_does_not_hide_a_warning() {
    let mut run =
        run(json!({"name": "w", "steps": [nesting("loop", &["a"], &[]), task("a", &[])]}));
    drive(&mut run, |start, _| {
        Ok(json!({"warnings": (start.ticket == 1).then_some(["unfinished"])}))
    });
    assert_eq!(run.output_warnings(), [("unfinished", ["a"].into())].into());
}
