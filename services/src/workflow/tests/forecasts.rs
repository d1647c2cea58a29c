//! Tests that a forecast finds what would fail after the first step, and refuses nothing that works.

use super::*;

fn call(name: &str, value: &str, conditions: &[&str], next: &[&str]) -> Value {
    json!({"name": name, "step_type": "api_call", "parameters": {"body": value}, "conditions": conditions, "next_steps": next})
}

fn each(condition: &str) -> Value {
    json!({"name": "b", "step_type": "loop", "parallel_steps": ["c"], "conditions": [condition], "parameters": {"max_iterations": 3}})
}

/// When a workflow of the step `a` and these is refused: `stored`, `run` or `never`.
fn refused(steps: &[Value], inputs: &Value) -> &'static str {
    let steps = [&[call("a", "", &[], &["b"])], steps].concat();
    let workflow = workflow(json!({"name": "w", "steps": steps, "variables": {"amount": 1}}));
    let check = &mut |_: &StepSource, _, _| Ok::<_, RunError>(());
    if workflow.forecast(None, check).is_err() {
        return "stored";
    }
    workflow
        .forecast(inputs.as_object(), check)
        .map_or("run", |()| "never")
}

#[test]
fn a_step_is_refused_as_soon_as_its_failure_is_known() {
    let rows: [(_, &[&str], _, _); _] = [
        ("{{ price }}", &[], json!({"price": 1}), "never"),
        ("{{ prize }}", &[], json!({"price": 1}), "run"),
        ("{{ amount }}", &[], json!({"amuont": 2}), "run"),
        ("{{ amount }}", &[], json!({"source": "form"}), "never"),
        ("{{ steps.a.output.body.x + prize }}", &[], json!({}), "run"),
        ("{{ steps.a.output.bdy }}", &[], json!({}), "stored"),
        ("{{ steps.z.output }}", &[], json!({}), "stored"),
        ("{{ steps.b.output.body }}", &[], json!({}), "stored"),
        ("{{ x and y|uper }}", &[], json!({}), "stored"),
        (
            "{{ note }}",
            &["steps.a.output.body.ok and note is defined"],
            json!({}),
            "never",
        ),
        ("{{ note }}", &["steps.a.output.body.ok"], json!({}), "run"),
        ("", &["urgent"], json!({"urgent": "false"}), "run"),
    ];
    for (value, conditions, inputs, expected) in rows {
        let found = refused(&[call("b", value, conditions, &[])], &inputs);
        assert_eq!(found, expected, "{value} {conditions:?}");
    }
}

#[test]
fn branches_and_iterations_are_followed_as_far_as_they_are_known() {
    let listed = [
        each("loop.index < ids|length"),
        call("c", "{{ ids[loop.index - 1] }}", &[], &[]),
    ];
    let paged = [
        each("not steps.c.output or steps.c.output.body.next"),
        call(
            "c",
            "{{ steps.c.output.body.next if loop.index > 1 else 1 }}",
            &[],
            &[],
        ),
    ];
    let optional = [
        call("b", "", &["wanted"], &["c"]),
        call("c", "{{ steps.b.output.body }}", &[], &[]),
    ];
    let choice = [
        json!({"name": "b", "step_type": "condition", "conditions": [{"expression": "wanted", "next_step": "c"}]}),
        call("c", "{{ note }}", &[], &[]),
    ];
    for (steps, inputs, expected) in [
        (&listed, json!({"ids": [1, 2, 3]}), "never"),
        (&listed, json!({"ids": [1, 2, null]}), "run"),
        (&listed, json!({"ids": [1, 2, 3, 4]}), "run"),
        (&paged, json!({}), "never"),
        (&optional, json!({"wanted": true}), "never"),
        (&optional, json!({"wanted": false}), "run"),
        (&choice, json!({"wanted": true}), "run"),
        (&choice, json!({"wanted": false}), "never"),
        (
            &[each("true"), call("c", "", &[], &[])],
            json!({}),
            "stored",
        ),
    ] {
        assert_eq!(refused(steps, &inputs), expected, "{steps:?} {inputs}");
    }
}
