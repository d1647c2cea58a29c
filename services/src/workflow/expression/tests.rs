//! Tests of expressions: their results, their failures and their limits.

use minijinja::value::{Serde, Value as Jinja};
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::workflow::long_numbers;

fn in_scope<T>(values: &Value, evaluate: impl FnOnce(&Scope<'_>) -> T) -> T {
    evaluate(&Scope {
        values: &Jinja::from(Serde(values)),
        index: Jinja::from(()),
        has_not_run: &|step| step == "later",
        is_for_loop: false,
    })
}

fn resolved_as(usage: Usage, parameter: Value, values: &Value) -> Result<Value, ExpressionError> {
    in_scope(values, |scope| resolve(&parameter, usage, scope)).map(Option::unwrap)
}

fn resolved(parameter: Value, values: &Value) -> Result<Value, ExpressionError> {
    resolved_as(Usage::Value, parameter, values)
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
        (json!("{{ nothing.at.all|default(none) }}"), json!(null)),
        (json!("<{{ 'a' if n > 3 }}>"), json!("<>")),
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
    let scope = json!({"n": 3, "tags": ["x"], "empty": [], "steps": {}});
    let rows = [
        ("n > 2", true),
        ("n > 2 and n < 3", false),
        ("'x' in tags", true),
        ("empty", false),
        ("tags[1]", false),
        ("steps.later.output", false),
        ("steps.later.output.status == 200", false),
        ("missing is defined", false),
        ("tags|length == 1", true),
    ];
    for (expression, expected) in rows {
        assert_eq!(
            in_scope(&scope, |scope| holds(expression, scope)),
            Ok(Some(expected)),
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
        assert!(found.is_err(), "{reach}: {found:?}");
    }
}

/// An expression's printed result, or `!` and the reason why it fails, without the mend.
fn outcome(expression: &str) -> String {
    let values = br#"{
        "text": "900", "price": 1.1, "nothing": null, "ids": [5, 7], "prices": {"5": 48}, "huge": 1e300, "steps": {},
        "rows": [{"body": {"total": 0.1}}, {"body": {"total": "0.2"}}],
        "long": [123456789012345678901234, 123456789012345678901235, 1234567890123456789012345678901234567890]
    }"#;
    let values = serde_json::from_slice(&long_numbers::wrap(values)).unwrap();
    match resolved(json!(format!("={{{{ {expression} }}}}")), &values) {
        Ok(value) => value.as_str().unwrap()[1..].to_owned(),
        Err(ExpressionError::Failed { reason, .. }) => {
            format!("! {}", reason.split(';').next().unwrap())
        }
        Err(other) => panic!("{other}"),
    }
}

/// Checks rows of the form `expression => outcome`.
fn check_rows(rows: &str) {
    for row in rows.trim().lines() {
        let (expression, expected) = row.split_once(" =>").unwrap();
        assert_eq!(outcome(expression.trim()), expected.trim(), "{expression}");
    }
}

#[test]
fn unlike_types_follow_one_rule_or_fail() {
    check_rows(
        "text > 1000 => False
        text < '1000' => True
        100 < text <= 900 => True
        text == 900.0 => True
        '7' in ids => True
        'a' in [1, 'a'] => True
        prices[ids[0]] + ids['1'] => 55
        text|times(2) - '0.5' => 1799.5
        '900 €' > 1000 => ! the text `900 €` is not a plain number
        '1.500' > 1000 => ! the point in `1.500` may separate thousands or decimals
        '0.125' < 1 => True
        ids > 1 => ! a number is needed, not this type: a list
        true + 1 => ! a number is needed, not this type: true or false
        text + 1 => ! `+` cannot combine a text with another type
        text + '100' => ! `+` would join two numbers as texts
        [text, '100']|join => 900100
        '900,00' == 900 => ! the text `900,00` is not a plain number
        'true' == true => ! the values are of different types
        true == 1 => ! the values are of different types
        1 in '10,11' => ! the values are of different types
        price != '' => True
        text[:0] != 0 => ! the text `` is not a plain number
        '2027-03-15T10:00' <= '2027-03-15' => ! the order of the texts `2027-03-15T10:00` and `2027-03-15` is unclear
        text == '900.00' => ! the texts `900` and `900.00` may be the same number
        text == '90' => False
        '1.500'|float => ! the point in `1.500` may separate thousands or decimals
        '15/03/2027' < '01/04/2027' => ! the order of the texts `15/03/2027` and `01/04/2027` is unclear
        'n/a' > text => ! the order of the texts `n/a` and `900` is unclear
        '2027-03-15' < '2027-04-01T10:00' and 'Ana' < 'Eva' => True
        '' < '2027-01-01' => ! the order of the texts `` and `2027-01-01` is unclear
        '2027-10-5' < '2027-10-15' => ! the order of the texts `2027-10-5` and `2027-10-15` is unclear
        '10:00+05:00' < '06:00Z' => ! the order of the texts `10:00+05:00` and `06:00Z` is unclear
        '01:00 PM' < '09:00 AM' => ! the order of the texts `01:00 PM` and `09:00 AM` is unclear
        '09:00' < '13:00' and '2027-01-01T06:00:00Z' < '2027-01-01T10:00:00Z' => True
        '2,500.00'|float(0) => ! the text `2,500.00` is not a plain number
        ''|float(0) => 0
        1 if '0,00' else 2 => ! the text `0,00` would count as true
        1 if 'false' else 2 => ! the text `false` would count as true
        ids|map('upper') => ! the filter `map` has wrong arguments",
    );
}

#[test]
fn an_absent_value_can_be_asked_for_but_not_used() {
    check_rows(
        "'Dear ' + name => ! `name` has no value
        not urgnt => ! `urgnt` has no value
        name == 'Ana' => ! `name` has no value
        name is none => ! `name` has no value
        nothing < 1000 => ! `nothing` has no value
        nothing|int => ! `nothing` has no value
        [nothing] => ! `nothing` has no value
        ids[2] => ! `ids[2]` has no value
        rows|map(attribute='total') => ! an item has no `total`
        steps.later.output.risk > 5 => ! `steps.later.output.risk` has no value, because its step has not run
        steps.later.output.risk != 5 => ! `steps.later.output.risk` has no value, because its step has not run
        not steps.later.output.fraud => ! `steps.later.output.fraud` has no value, because its step has not run
        not ids[2].blocked => ! `ids[2].blocked` has no value
        not steps.latre.output => ! `steps.latre.output` has no value
        nothing == none and not nothing => True
        nothing|default('Ana') + name|default => Ana
        name|int(3) => 3
        name is defined and name > 3 => False",
    );
}

#[test]
fn long_numbers_keep_every_digit() {
    check_rows(
        "long[0] => 123456789012345678901234
        long[0] == long[1] => False
        '1.123456789012345678'|float + 1 => 2.123456789012345678
        long[0] + 1 == long[1] and long[0] == '123456789012345678901234' => True
        [long[0] + 2, long[2]] => [123456789012345678901236, 1234567890123456789012345678901234567890]
        long[2] + 1 => ! `1234567890123456789012345678901234567890` has too many digits to compute with",
    );
}

fn decoded(text: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded.unwrap().into_owned()
}

proptest! {
    #[test]
    fn a_value_in_a_path_arrives_as_that_value_or_fails(value in "[./\\\\?#&=+%; \t2eE]{0,4}|\\PC{0,12}") {
        let path = |text: &str| resolved_as(Usage::Path, json!(text), &json!({"v": value}));
        let sent = path("/find?rate=5%&name={{ v }}&limit=1").unwrap();
        let (_, query) = sent.as_str().unwrap().split_once('?').unwrap();
        let fields = Vec::from_iter(query.replace('+', " ").split(['&', '=', '#', ';']).map(decoded));
        prop_assert_eq!(fields, ["rate", "5%", "name", &value, "limit", "1"]);
        prop_assert_eq!(path("{{ '/orders/' + v + '/items' }}").ok(), path("/orders/{{ v }}/items").ok());
        match path("/orders/{{ v }}/items") {
            Ok(sent) => {
                let sent = sent.as_str().unwrap();
                prop_assert!(!sent.contains(['?', '#', ';']) && !matches!(value.as_str(), "" | "." | ".."));
                let whole = decoded(sent);
                prop_assert_eq!(Vec::from_iter(whole.split(['/', '\\'])), ["", "orders", &value, "items"]);
            }
            Err(_) => prop_assert!(value.contains(['/', '\\']) || value.trim().trim_matches('.').is_empty()),
        }
    }
}

#[test]
fn arithmetic_is_exact_and_prints_as_people_write() {
    check_rows(
        "price|times(3) => 3.3
        0.1 + 0.2 == 0.3 => True
        1000000.1 - 1000000 => 0.1
        19.99|times(100)|int => 1999
        (100 / 3)|times(3) => 100
        100 / 3 => ! the number has endless decimals
        price|times(3)|round(2) => 3.30
        [2.675|round(2), -2.5|round, 1250|round(-2), 2.01|round(1, method='ceil')] => [2.68, -3, 1300, 2.1]
        [-7 // 2, -7 % 2, 0.3 % 0.1, -7|abs] => [-4, 1, 0, 7]
        0.00001|times(0.01) => 0.0000001
        9007199254740993 + 2 => 9007199254740995
        9007199254740993 + 0.25 => 9007199254740993.25
        price|round(2) + 3.4 => 4.50
        12345678901.123455 => 12345678901.123455
        [100 / 3]|length => ! the number has endless decimals
        1e40 % 7 < 7 and 1e40 % 7 >= 0 => True
        huge / huge => 1
        huge|times(huge) => ! a division by zero, or a number out of range
        0 / 0 => ! a division by zero, or a number out of range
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
