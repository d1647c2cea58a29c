//! Tests of expressions: their results, their doubts and their limits.

use minijinja::value::Serde;
use serde_json::json;

use super::*;
use crate::workflow::warnings::Doubt;

fn resolved(parameter: Value, scope: &Value) -> Result<Value, ExpressionError> {
    resolve(
        &parameter,
        Numbers::Kept,
        &Jinja::from(Serde(scope)),
        &mut Findings::default(),
    )
}

#[test]
fn parameters_are_resolved_and_keep_types() {
    let scope = json!({"n": 3, "who": "Ana", "steps": {"a": {"output": {"rows": [1, 2]}}}});
    let rows = [
        (json!("{{ n + 1 }}"), json!(4)),
        (
            json!("{{ [n|times(2), n|times(0.5), '*'] }}"),
            json!([6, 1.5, "*"]),
        ),
        (json!("{{ steps.a.output.rows }}"), json!([1, 2])),
        (json!("hola {{ who|upper }}: {{ n }}"), json!("hola ANA: 3")),
        (json!("{{ nothing.at.all }}"), json!(null)),
        (json!("<{{ nothing }}>"), json!("<>")),
        (json!("{{ {'a': n} }}"), json!({"a": 3})),
        (json!("{{ '}}' }}"), json!("}}")),
        (
            json!({"deep": ["{{ n }}", true, 1.5]}),
            json!({"deep": [3, true, 1.5]}),
        ),
        (json!("{% for x in y %}"), json!("{% for x in y %}")),
    ];
    for (parameter, expected) in rows {
        assert_eq!(
            resolved(parameter.clone(), &scope),
            Ok(expected),
            "{parameter}"
        );
    }
}

#[test]
fn effort_counts_every_reference() {
    let sizes = [("v", 10), ("steps", 700), ("steps.a", 300)];
    let sizes = sizes.map(|(name, bytes)| (name.to_owned(), bytes)).into();
    for (expression, bytes) in [
        ("other", 0),
        ("v.x+v|upper", 20),
        ("steps.a.output.text", 300),
        ("steps['a']", 700),
        ("steps .a", 700),
    ] {
        let expected = expression.len() * (STEP_BYTES + bytes);
        assert_eq!(effort(expression, &sizes), expected, "{expression}");
    }
}

#[test]
fn conditions_hold_or_not() {
    let scope = Jinja::from(Serde(json!({"n": 3, "tags": ["x"], "empty": []})));
    let rows = [
        ("n > 2", true),
        ("n > 2 and n < 3", false),
        ("'x' in tags", true),
        ("empty", false),
        ("missing.deeper", false),
        ("missing is defined", false),
        ("tags|length == 1", true),
    ];
    for (expression, expected) in rows {
        assert_eq!(
            holds(expression, &scope, &mut Findings::default()),
            Ok(expected),
            "{expression}"
        );
    }
}

#[test]
fn unbounded_or_oversized_expressions_are_refused() {
    let scope = json!({"s": "x".repeat(1000)});
    let large = vec!["{{ s }}"; 100];
    assert_eq!(
        resolved(json!(large), &scope),
        Err(ExpressionError::TooLarge)
    );
    for endless in ["[[0]*99999999]*99999999", "[[s] ~ ''] ~ ''", "s * 9"] {
        assert_eq!(check(endless), Err(ExpressionError::Grows));
    }
    for filter in ["lower", "upper", "trim"] {
        assert!(resolved(json!(format!("{{{{ [s]|{filter} }}}}")), &scope).is_err());
    }
    assert!(check(&"x".repeat(EXPRESSION_BYTES_MAX + 1)).is_err());
    assert!(check(&"(".repeat(900)).is_err());
    for bad in ["", "1 +", "{% if x %}", "a b"] {
        assert!(check(bad).is_err(), "{bad}");
    }
    assert_eq!(check_all(&json!("{{ open")), Err(ExpressionError::Open));
    assert!(check_all(&json!(["ok", {"bad": "{{ 1 + }}"}])).is_err());
    let nested = (0..100).fold(json!("x"), |inner, _| json!([inner]));
    assert_eq!(check_all(&nested), Err(ExpressionError::TooDeep));
    // Expressions have no access to functions, files or the environment.
    for reach in ["range(9)", "include('x')", "self", "debug()", "namespace()"] {
        let found = resolved(json!(format!("{{{{ {reach} }}}}")), &scope);
        assert!(
            found.is_err() || found == Ok(Value::Null),
            "{reach}: {found:?}"
        );
    }
}

/// An expression's printed result with its doubts and absent values, or the reason why it fails.
fn outcome(expression: &str) -> String {
    let scope = json!({
        "text": "900", "price": 1.1, "nothing": null, "ids": [5, 7], "prices": {"5": 48}, "huge": 1e300,
        "rows": [{"body": {"total": 0.1}}, {"body": {"total": "0.2"}}],
    });
    let mut findings = Findings::default();
    let parameter = json!(format!("={{{{ {expression} }}}}"));
    match resolve(
        &parameter,
        Numbers::Kept,
        &Jinja::from(Serde(scope)),
        &mut findings,
    ) {
        Ok(value) => {
            let doubts = findings
                .doubts
                .iter()
                .map(|(doubt, _): &(Doubt, _)| format!(" {doubt:?}"));
            let absent = findings.absent.iter().map(|path| format!(" ?{path}"));
            value.as_str().unwrap()[1..].to_owned() + &String::from_iter(doubts.chain(absent))
        }
        Err(ExpressionError::Failed { reason, .. }) => reason,
        Err(other) => panic!("{other}"),
    }
}

/// Checks rows of the form `expression => outcome`.
fn check_rows(rows: &str) {
    for row in rows.trim().lines() {
        let (expression, expected) = row.split_once(" =>").unwrap();
        assert_eq!(outcome(expression).trim(), expected.trim(), "{expression}");
    }
}

#[test]
fn unlike_types_follow_one_rule_or_are_reported() {
    check_rows(
        "text > 1000 => False
        text < '1000' => True
        100 < text <= 900 => True
        text == 900.0 => True
        '7' in ids => True
        prices[ids[0]] + ids['1'] => 55
        text|times(2) - '0.5' => 1799.5
        '900 €' > 1000 => the text `900 €` is not a plain number
        '1.500' > 1000 => the point in `1.500` may separate thousands or decimals; send a number
        '0.125' < 1 => True
        ids > 1 => a number is needed, not this type: a list
        text + 1 => `+` cannot combine a text with another type; convert the text with `|float`
        'Dear ' + name => `name` has no value
        text + '100' => 900100 NumbersJoined
        '900,00' == 900 => False MixedTypes
        'true' == true => False MixedTypes
        true == 1 => True MixedTypes
        1 in '10,11' => True MixedTypes
        price != '' => True
        text == '900.00' => False TwoSpellings
        text == '90' => False
        '1.500'|float => 1.5 TwoReadings
        '15/03/2027' < '01/04/2027' => False TextOrder
        'n/a' > text => True TextOrder
        '2027-03-15' < '2027-04-01T10:00' and 'Ana' < 'Eva' => True
        '' < '2027-01-01' => True TextOrder
        'n/a' > '1.000,00' => True TextOrder
        '2027-10-5' < '2027-10-15' => False TextOrder
        '2027-01-01T10:00+05:00' < '2027-01-01T06:00Z' => False TextOrder
        '01:00 PM' < '09:00 AM' => True TextOrder
        '09:00' < '13:00' and '2027-01-01T06:00:00Z' < '2027-01-01T10:00:00Z' => True
        '2,500.00'|float(0) => 0 DefaultForAmount
        ''|float(0) => 0
        '900 €' + '$1 500' => 900 €$1 500 NumbersJoined
        1 if '0,00' else 2 => 1 TextIsTrue
        ids|map('upper') => the filter `map` has wrong arguments
        1 if 'false' else 2 => 1 TextIsTrue
        nothing < 1000 => True ?nothing
        nothing|int => 0 ?nothing
        nothing == none and not nothing => True
        ids[2] => ?ids[2]
        nothing|default('Ana') => Ana
        name is defined and name > 3 => False",
    );
}

#[test]
fn arithmetic_is_exact_and_prints_as_people_write() {
    check_rows(
        "price|times(3) => 3.3
        0.1 + 0.2 == 0.3 => True
        1000000.1 - 1000000 => 0.1
        19.99|times(100)|int => 1999
        (100 / 3)|times(3) => 100
        100 / 3 => 33.3333333333333 NotRounded
        price|times(3)|round(2) => 3.30
        [2.675|round(2), -2.5|round, 1250|round(-2), 2.01|round(1, method='ceil')] => [2.68, -3, 1300, 2.1]
        [-7 // 2, -7 % 2, 0.3 % 0.1, -7|abs] => [-4, 1, 0, 7]
        0.00001|times(0.01) => 0.0000001
        9007199254740993 + 2 => 9007199254740995
        9007199254740993 + 0.25 => 9007199254740993.25
        price|round(2) + 3.4 => 4.50
        12345678901.123455 => 12345678901.123455
        [100 / 3]|length => 1 NotRounded
        1e40 % 7 < 7 and 1e40 % 7 >= 0 => True
        huge / huge => 1
        huge|times(huge) => a division by zero, or a number out of range
        0 / 0 => a division by zero, or a number out of range
        rows|map(attribute='body.total')|sum => 0.3
        (ids + [9])[1:]|join(', ') => 7, 9
        ['0xff'|int(base=16), 'x'|int(4), '1e3'|float, text[:1], ids|last] => [255, 4, 1000, '9', 7]",
    );
}

#[test]
fn the_deepest_expressions_fit_the_stack() {
    for (expression, expected) in [
        (vec!["1"; 500].join("+"), "500"),
        ("-".repeat(998) + "1", "1"),
        ("1".to_owned() + &"|abs".repeat(249), "1"),
        ("a".to_owned() + &".a".repeat(490) + " is defined", "False"),
    ] {
        assert_eq!(outcome(&expression), expected);
    }
}
