"""The book's page of metrics agrees with what running nodes serve."""

import re

import ultrakv
from harness import common, testbed


def test_each_served_metric_has_the_type_labels_and_help_of_its_row(binary):
    page = (common.ROOT / "docs/reference/metrics.md").read_text()
    rows = {name: row for name, *row in re.findall(r"(?m)^\| `(\w+)\{?([\w,]*)\}?` \| (\w+) \| (.*) \|$", page)}
    with testbed.start_cluster(binary, 2, {"persistence": {"enabled": True}}) as cluster:
        node = cluster.nodes[0]
        with ultrakv.Client(f"http://{node.http}") as client:
            cache = client.namespace("model")
            assert cache.store([b"key"], [b"one"]) == cache.load([b"key"], [bytearray(3)]) == 1
        text = node.get("/metrics", "admin")[1].decode()
    served = re.findall(r"(?m)^# TYPE (\w+) (?!untyped)(\w+)$", text)
    assert len(served) > 100
    for name, served_type in served:
        labels, listed_type, meaning = rows[name]
        sample = re.search(rf"(?m)^{name}(?:_count)?[{{ ].*", text)[0]
        served_labels = set(re.findall(r'(\w+)="', sample)) - {"quantile"}
        assert (served_type, served_labels) == (listed_type, set(re.findall(r"\w+", labels))), name
        assert f"# HELP {name} {meaning}\n" in text
