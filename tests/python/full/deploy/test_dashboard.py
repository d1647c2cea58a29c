"""The dashboard's queries and the alerts' metrics, against a real Prometheus that scrapes a real cluster. Needs `prometheus`."""

import json
import re
import time
import urllib.error
import urllib.parse
import urllib.request

import programs
import yaml
from harness import common, nodes, testbed

DEPLOY = common.ROOT / "deploy"
TOKENS = {"*:write": "client-token-0123456789", "admin:read": "metrics-token-0123456789"}


def bearer(scope):
    return {"authorization": f"Bearer {TOKENS[scope]}"}


def query(port, expression):
    """The values that the query returns, without NaN."""
    url = f"http://127.0.0.1:{port}/api/v1/query?" + urllib.parse.urlencode({"query": expression})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=30) as response:
            return [sample["value"][1] for sample in json.load(response)["data"]["result"] if sample["value"][1] != "NaN"]
    except urllib.error.HTTPError as error:
        assert error.code == 503, f"{expression}: {error.read()}"
        return []


def test_every_query_and_every_metric_of_an_alert_has_data(binary, tmp_path, connect):
    program = programs.required("prometheus")
    dashboard = json.loads((DEPLOY / "grafana/dashboard.json").read_text())
    (source,) = yaml.safe_load((DEPLOY / "grafana/datasource.yml").read_text())["datasources"]
    assert {panel["datasource"]["uid"] for panel in dashboard["panels"]} == {source["uid"]}
    queries = {target["expr"].replace("$__rate_interval", "1m") for panel in dashboard["panels"] for target in panel["targets"]}
    rules = DEPLOY / "prometheus/alerts.yml"
    # No request fails here, so the labels of those alerts are tried with those that succeed.
    text = rules.read_text().replace("503|507", "200").replace("ok|handle_invalid", "busy")
    queries |= set(re.findall(r"\b(?:up|(?:ultrakv|kv_cache|system)_\w+)(?:\{.*?\})?", text))
    # This cluster has no GPU, database, outbound target or client that falls back to TCP. Their metrics must at least be defined.
    optional = {name for name in queries if re.fullmatch(r"ultrakv_(gpu|database|outbound|binary_fallbacks)_\w+", name)}
    catalog = (common.ROOT / "gateway/src/telemetry/catalog.txt").read_text()
    assert optional - set(re.findall(r"^\w+", catalog, re.MULTILINE)) == set()
    queries -= optional

    (tmp_path / "tokens").write_text("".join(f"{scope} {token}\n" for scope, token in TOKENS.items()))
    (tmp_path / "token").write_text(TOKENS["admin:read"])
    settings = {"cluster": testbed.LONG_TIMEOUTS, "auth": {"token_file": str(tmp_path / "tokens")}}
    settings |= {"persistence": {"enabled": True}, "backup": {"enabled": True, "target": str(tmp_path / "backups")}}
    # Only a node with block folders has metrics by folder.
    overrides = {0: {"persistence": {"enabled": True, "block_paths": [str(tmp_path / "blocks")]}}}
    with nodes.Cluster(binary, 3, settings, bearer("admin:read"), overrides=overrides) as cluster:
        config = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text())
        config["global"]["scrape_interval"], config["rule_files"] = "1s", [str(rules)]
        (job,) = config["scrape_configs"]
        del job["dns_sd_configs"]
        job["static_configs"] = [{"targets": [node.admin for node in cluster.nodes]}]
        job["authorization"]["credentials_file"] = str(tmp_path / "token")
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
        (port,) = nodes.free_ports(1)
        command = [program, "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
        with testbed.process(command, port, cwd=tmp_path):
            cache = connect(cluster.nodes[0], TOKENS["*:write"]).namespace("engine")
            deadline = time.monotonic() + 180
            while queries or query(port, "sum(up)") != ["3"]:
                assert time.monotonic() < deadline, f"no data for {queries or 'some nodes'}"
                cache.store(keys := testbed.chain(1), [b"block"])
                cache.lookup(keys + testbed.chain(1))
                # A miss, a prefix hit and a response hit.
                prefix = f"{time.time()} " + "word " * 30
                for ending in "abb":
                    body = {"text": prefix + ending, "max_length": 2, "temperature": 0}
                    cluster.nodes[0].post("/api/v1/kv-cache/process", body, bearer("*:write"))
                queries = {expression for expression in queries if not query(port, expression)}
