"""Checks a dashboard against the types that Grafana Labs generates from its schemas. Needs `grafana-foundation-sdk`.

The package's own decoder accepts nearly anything, so this compares the JSON with its annotations.
"""

import enum
import functools
import importlib
import inspect
import re
import typing

from grafana_foundation_sdk.cog import variants
from grafana_foundation_sdk.models import dashboard, prometheus, units

UNITS = {value for name, value in vars(units).items() if not name.startswith("_") and isinstance(value, str)}


def errors(document):
    """A line for each unknown, missing or mistyped field."""
    found = list(mismatches(document, dashboard.Dashboard, "dashboard"))
    for panel in document["panels"]:
        if panel["type"] == "row":
            continue
        # The dashboard's schema leaves a panel's options and units to its plug-in.
        plugin = importlib.import_module(f"grafana_foundation_sdk.models.{panel['type']}")
        if "options" in panel:
            found += mismatches(panel["options"], plugin.Options, f"{panel['title']}.options")
        if (unit := panel["fieldConfig"]["defaults"]["unit"]) not in UNITS:
            found.append(f"{panel['title']}: {unit!r} is no unit")
    return found


@functools.cache
def fields(model):
    """The type of each JSON key of a model. Only its encoder has the keys."""
    hints = typing.get_type_hints(model)
    return {key: hints[name] for key, name in re.findall(r'"(\w+)"(?::|\] =) self\.(\w+)', inspect.getsource(model.to_json))}


def mismatches(value, hint, path):
    hint = prometheus.Dataquery if hint is variants.Dataquery else hint
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Union:
        choices = [it for it in arguments if it is not type(None) or value is None]
        yield from min((list(mismatches(value, choice, path)) for choice in choices), key=len)
    elif origin is list and isinstance(value, list):
        for index, item in enumerate(value):
            yield from mismatches(item, arguments[0], f"{path}[{index}]")
    elif origin is dict and isinstance(value, dict):
        for key, item in value.items():
            yield from mismatches(item, arguments[1], f"{path}.{key}")
    elif hasattr(hint, "to_json") and isinstance(value, dict):
        known = fields(hint)
        yield from (f"{path}.{key} is unknown" for key in value if key not in known)
        for key, field in known.items():
            if key in value:
                yield from mismatches(value[key], field, f"{path}.{key}")
            elif type(None) not in typing.get_args(field):
                yield f"{path}.{key} is missing"
    elif not is_scalar_of(value, hint):
        yield f"{path}: {value!r} is not {hint}"


def is_scalar_of(value, hint):
    if typing.get_origin(hint) is typing.Literal:
        return value in typing.get_args(hint)
    if isinstance(hint, enum.EnumMeta):
        return value in [member.value for member in hint]
    return hint is object or type(value) is hint or (hint, type(value)) == (float, int)
