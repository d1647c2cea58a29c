"""Seeded workflows, and a reference evaluator that computes with what each input means, however it was sent.

An expression is a pair of its source and a Python function. Python's own `TypeError` marks one that has no meaning.
"""

import datetime
import decimal
import operator
import random
from collections.abc import Callable
from fractions import Fraction
from typing import Any, NamedTuple

from harness.services import AGENTS, Services

Values = dict[str, Any]
Expression = tuple[str, Callable[[Values], Any]]
AMOUNTS = ["0", "3", "900", "1000", "1500", "0.1", "1.1", "19.99", "900.5", "2.675", "-40", "1000000.1"]
OTHER_TYPES = [None, True, "", "n/a", [1], {"net": 1}]
COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge, "==": operator.eq, "!=": operator.ne}
ARITHMETIC = {"({} + {})": operator.add, "({} - {})": operator.sub, "({} / {})": operator.truediv}
LOOP_LIMIT_DEFAULT = 1000


class Case(NamedTuple):
    steps: list[Values]
    inputs: Values
    # The titles of the documents that the steps must write, or `None` if the workflow has no meaning for these inputs.
    titles: dict[str, str] | None
    # Whether each input has its proper type and the loop has room, so that there is no cause to fail.
    is_plain: bool


def exact(value: Any) -> Fraction:
    if isinstance(value, str):
        raise TypeError(value)
    return Fraction(value)


def cents(value: Any) -> Fraction:
    whole = int(abs(exact(value)) * 100 + Fraction(1, 2))
    return Fraction(whole if value >= 0 else -whole, 100)


def money(value: Any) -> str:
    return f"{decimal.Decimal(int(cents(value) * 100)).scaleb(-2):f}"


def combined(pattern: str, function: Callable[[Any, Any], Any], left: Expression, right: Expression) -> Expression:
    return pattern.format(left[0], right[0]), lambda values: function(left[1](values), right[1](values))


def number(draw: random.Random, depth: int) -> Expression:
    kind = draw.randrange(7 if depth else 3)
    if kind == 0:
        literal = draw.choice(AMOUNTS)
        return f"({literal})", lambda _: Fraction(literal)
    if kind < 3:
        name = draw.choice(["amount", "price"])
        if draw.random() < 0.2:
            return f"({name}|float(0))", lambda values: values[name] if isinstance(values[name], Fraction | bool) else Fraction(0)
        return name, lambda values: values[name]
    if kind == 3:
        return "(rows|sum)", lambda values: sum(values["rows"], Fraction(0))
    left, right = number(draw, depth - 1), number(draw, depth - 1)
    if kind == 4:
        return combined("({}|times({}))", lambda one, other: exact(one) * exact(other), left, right)
    return combined(*draw.choice(list(ARITHMETIC.items())), left, right)


def condition(draw: random.Random, depth: int) -> Expression:
    kind = draw.randrange(8 if depth else 6)
    sign, compare = draw.choice(list(COMPARISONS.items()))
    if kind == 0:
        return "not urgent", lambda values: not values["urgent"]
    if kind == 1:
        return f"ordered {sign} due", lambda values: compare(values["ordered"], values["due"])
    if kind == 2:
        return combined("{} in {}", lambda item, rows: item in rows, number(draw, 0), ("rows", lambda values: values["rows"]))
    if kind < 6:
        return combined(f"{{}} {sign} {{}}", compare, number(draw, 1), number(draw, 1))
    (left, first), (right, second) = condition(draw, depth - 1), condition(draw, depth - 1)
    if kind == 6:
        return f"({left}) and ({right})", lambda values: first(values) and second(values)
    return f"({left}) or ({right})", lambda values: first(values) or second(values)


def inputs(draw: random.Random, style: str) -> tuple[Values, Values]:
    """What is sent, and what it means. A `form` sends texts, and `other` replaces one amount by a value of another type."""

    def amount() -> tuple[Any, Fraction]:
        text = draw.choice(AMOUNTS)
        spellings: list[Any] = [float(text) if "." in text else int(text)]
        if style == "form":
            spanish = f"{decimal.Decimal(text):,}".translate(str.maketrans(",.", ".,"))
            spellings += [text, text, f" {text}", text + ("00" if "." in text else ".00"), spanish, f"{text} €"]
        return draw.choice(spellings), Fraction(text)

    rows = [amount() for _ in range(draw.choice([1, 2, 3, 3, 10, 12]))]
    urgent = draw.random() < 0.5
    pairs: dict[str, tuple[Any, Any]] = {"amount": amount(), "price": amount()}
    pairs["rows"] = [sent for sent, _ in rows], [meant for _, meant in rows]
    pairs["urgent"] = draw.choice([urgent, int(urgent), str(urgent).lower()]) if style == "form" else urgent, urgent
    pattern = draw.choice(["%Y-%m-%d", "%d/%m/%Y"]) if style == "form" else "%Y-%m-%d"
    for name in ("ordered", "due"):
        day = datetime.date(2027, 1, 1) + datetime.timedelta(draw.randrange(0, 90, 13))
        pairs[name] = day.strftime(pattern), day
    if style == "other":
        other = draw.choice(OTHER_TYPES)
        pairs[draw.choice(["amount", "price"])] = other, other
    return {name: sent for name, (sent, _) in pairs.items()}, {name: meant for name, (_, meant) in pairs.items()}


def writing(name: str, title: str, **fields: Any) -> Values:
    return {"name": name, "step_type": "document_generation", "parameters": {"title": title, "max_length": 4}} | fields


def case(seed: int) -> Case:
    """A condition chooses between a sum and a loop over the rows, whose outputs a last step joins."""
    draw = random.Random(seed)
    style = draw.choice(["plain", "form", "form", "other"])
    sent, meant = inputs(draw, style)
    (test, holds), (total, compute), (factor, scale) = condition(draw, 1), number(draw, 2), number(draw, 0)
    limit = draw.choice([{}, {"max_iterations": 3}, {"max_iterations": 20}])
    loop = {"parallel_steps": ["row"], "conditions": ["loop.index < rows|length"], "parameters": limit, "next_steps": ["all"]}
    steps = [
        {"name": "check", "step_type": "condition", "conditions": [{"expression": test, "next_step": "sum"}], "next_steps": ["each"]},
        writing("sum", f"{{{{ {total}|round(2) }}}} EUR"),
        {"name": "each", "step_type": "loop"} | loop,
        writing("row", f"{{{{ rows[loop.index - 1]|times({factor})|round(2) }}}}"),
        writing("all", "{{ steps.row.outputs|map(attribute='title')|join(' ') }}"),
    ]
    try:
        if holds(meant):
            return Case(steps, sent, {"sum": f"{money(compute(meant))} EUR"}, style == "plain")
        rows = [money(row * exact(scale(meant))) for row in meant["rows"]]
    except (TypeError, ZeroDivisionError):
        return Case(steps, sent, None, False)
    has_room = len(rows) <= limit.get("max_iterations", LOOP_LIMIT_DEFAULT)
    return Case(steps, sent, {"row": rows[-1], "all": " ".join(rows)}, style == "plain" and has_room)


def outcome(services: Services, seed: int) -> tuple[str, str]:
    """Runs a case, and returns its verdict with a description. Only `right` and `failed by name` are acceptable."""
    steps, sent, titles, is_plain = case(seed)
    # As variables, the inputs that no expression uses cause no warning.
    made = services.send(f"{AGENTS}/workflows", {"name": f"Case {seed}", "steps": steps, "variables": dict.fromkeys(sent)})
    error, found, warnings = made.json(), {}, []
    if made.status < 300:
        path = f"{AGENTS}/workflows/{made.json()['workflow_id']}"
        begun = services.send(f"{path}/execute", {"inputs": sent})
        error = begun.json()
        if begun.status < 300:
            status = services.ended(f"{path}/status")
            error, warnings = status["error"], status["warnings"]
            found = {name: step["output"]["title"] for name, step in status["steps"].items() if step["output"]}
        services.json(path, method="DELETE")
    if error:
        is_named = error["code"] in ("expression_failed", "loop_unfinished") and error["detail"].startswith("step `")
        # A branch that divides a constant by zero is refused whatever the inputs are.
        is_needed = not is_plain or made.status >= 300
        verdict = "failed late" if found else "failed by name" if is_named and is_needed else "failed needlessly"
    else:
        verdict = "right" if found == titles and not warnings else "wrong"
    return verdict, f"seed {seed}: {steps} with {sent} gave {found}, not {titles}; {error} {warnings}"
