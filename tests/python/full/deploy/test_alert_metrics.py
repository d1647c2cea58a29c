"""The alerts' metrics, in a real Prometheus that scrapes a real cluster. Needs `prometheus`."""

import re
import time

import programs
from harness import common, nodes, prometheus, testbed

TOKENS = {"*:write": "client-token-0123456789", "admin:read": "metrics-token-0123456789"}


def bearer(scope):
    return {"authorization": f"Bearer {TOKENS[scope]}"}


def test_every_metric_of_an_alert_has_data(binary, tmp_path, connect):
    program = programs.required("prometheus")
    # No request fails here, so the labels of those alerts are tried with those that succeed.
    text = (prometheus.DEPLOY / "alerts.yml").read_text().replace("503|507", "200").replace("ok|handle_invalid", "busy")
    queries = set(re.findall(r"\b(?:up|(?:ultrakv|kv_cache|system)_\w+)(?:\{.*?\})?", text)) - {"ultrakv_cluster"}
    # This cluster has no GPU, database, outbound target, memory folder, lost cache or client that falls back to TCP.
    # Their metrics must at least be defined.
    absent = r"ultrakv_(gpu|database|outbound|memory_folder|cache_lost|binary_fallbacks)_\w+"
    optional = {name for name in queries if re.fullmatch(absent, name)}
    catalog = (common.ROOT / "gateway/src/telemetry/catalog.txt").read_text()
    assert optional - set(re.findall(r"^\w+", catalog, re.MULTILINE)) == set()
    queries -= optional

    (tmp_path / "tokens").write_text("".join(f"{scope} {token}\n" for scope, token in TOKENS.items()))
    settings = {"cluster": testbed.LONG_TIMEOUTS, "auth": {"token_file": str(tmp_path / "tokens")}}
    settings |= {"persistence": {"enabled": True}, "backup": {"enabled": True, "target": str(tmp_path / "backups")}}
    # Only a node with block folders has metrics by folder.
    overrides = {0: {"persistence": {"enabled": True, "block_paths": [str(tmp_path / "blocks")]}}}
    with (
        nodes.Cluster(binary, 3, settings, bearer("admin:read"), overrides=overrides) as cluster,
        prometheus.scraping(program, {"test": cluster.nodes}, TOKENS["admin:read"]) as server,
    ):
        cache = connect(cluster.nodes[0], TOKENS["*:write"]).namespace("engine")
        deadline = time.monotonic() + 180
        while queries or server.values("sum(up)") != [3]:
            assert time.monotonic() < deadline, f"no data for {queries or 'some nodes'}"
            cache.store(keys := testbed.chain(1), [b"block"])
            cache.lookup(keys + testbed.chain(1))
            # A miss, a prefix hit and a response hit.
            prefix = f"{time.time()} " + "word " * 30
            for ending in "abb":
                body = {"text": prefix + ending, "max_length": 2, "temperature": 0}
                cluster.nodes[0].post("/api/v1/kv-cache/process", body, bearer("*:write"))
            queries = {expression for expression in queries if not server.values(expression)}
