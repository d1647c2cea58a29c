"""Evaluates a dashboard in Prometheus by Grafana's rules, as far as ours needs them. Grafana itself does not run.

- A single-valued variable without options is the empty text.
- `$__rate_interval` is the larger of four scrapes, and one step plus one scrape.
- A query covers the dashboard's range unless it is `instant`. A stat or a gauge reduces each series to its last value, however old.
- Without any series, a stat maps the value null, or else reads "No data" in the colour of its lowest threshold.
"""

import math
import re
import time
from typing import NamedTuple

from harness.prometheus import SCRAPE_SECONDS

RANGE_SECONDS = 900


class Reading(NamedTuple):
    """A number, or the text that replaces it."""

    value: float | str
    colour: str | None


class View:
    """A dashboard with one cluster chosen."""

    def __init__(self, dashboard, prometheus, cluster):
        self.prometheus = prometheus
        self.panels = {panel["title"]: panel for panel in dashboard["panels"] if panel["type"] != "row"}
        self.variables = {"$cluster": cluster, "$__range": f"{RANGE_SECONDS}s", "$__rate_interval": f"{4 * SCRAPE_SECONDS}s"}

    def query(self, target):
        """The points of each series, by its name in the legend."""
        expression = re.sub(r"\$\w+", lambda name: self.variables[name[0]], target["expr"])
        now = time.time()
        if target.get("instant"):
            route, times = "query", {"time": now}
        else:
            route, times = "query_range", {"start": now - RANGE_SECONDS, "end": now, "step": SCRAPE_SECONDS}
        found = self.prometheus.api(route, {"query": expression} | times)
        lines = {}
        for series in found["result"]:
            name = legend(target["legendFormat"], series["metric"])
            assert name not in lines, f"two series are named {name!r}: {expression}"
            points = [(at - now, float(value)) for at, value in series.get("values") or [series["value"]]]
            lines[name] = [(at, value) for at, value in points if not math.isnan(value)]
        return {name: points for name, points in lines.items() if points}

    def last(self, title, within=math.inf):
        """The last value of each of a panel's series, if it is at most `within` seconds old."""
        lines = [line for target in self.panels[title]["targets"] for line in self.query(target).items()]
        return {name: points[-1][1] for name, points in lines if -points[-1][0] <= within}

    def right_edge(self, title):
        """The lines of a chart that reach the present."""
        return self.last(title, within=SCRAPE_SECONDS)

    def stat(self, title):
        panel = self.panels[title]
        assert panel["options"]["reduceOptions"]["calcs"] == ["lastNotNull"]
        defaults = panel["fieldConfig"]["defaults"]
        (value,) = self.last(title).values() or [None]
        base, *steps = defaults["thresholds"]["steps"]
        colour = [base, *(step for step in steps if value is not None and value >= step["value"])][-1]["color"]
        for mapping in defaults.get("mappings", []):
            if result := mapped(mapping, value):
                return Reading(result["text"], result.get("color", colour))
        return Reading("No data" if value is None else value, colour)


def legend(pattern, labels):
    return re.sub(r"\{\{(\w+)\}\}", lambda label: labels[label[1]], pattern)


def mapped(mapping, value):
    if mapping["type"] == "special":
        return mapping["options"]["result"] if value is None and mapping["options"]["match"] == "null" else None
    return None if value is None else mapping["options"].get(f"{value:g}")


def options(dashboard, prometheus, name):
    """The choices of a variable whose query is `label_values(SERIES, LABEL)`."""
    (variable,) = (it for it in dashboard["templating"]["list"] if it["name"] == name)
    assert not variable.get("multi") and not variable.get("includeAll")
    series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
    now = time.time()
    return prometheus.api(f"label/{label}/values", {"match[]": series, "start": now - RANGE_SECONDS, "end": now}) or [""]
