"""A real Prometheus with the configuration and the alerts of `deploy/`."""

import contextlib
import json
import pathlib
import subprocess
import tempfile
import urllib.error
import urllib.parse
import urllib.request

import yaml

from harness import common, nodes, testbed

DEPLOY = common.ROOT / "deploy/prometheus"
SCRAPE_SECONDS = 2


class Prometheus:
    def __init__(self, port, folder):
        self.url, self.targets = f"http://127.0.0.1:{port}", pathlib.Path(folder, "targets.json")

    def scrape(self, clusters):
        """Replaces the targets. `clusters` has the nodes for each value of the label `ultrakv_cluster`; the empty value is no label."""
        groups = [{"targets": [node.admin for node in members], "labels": {"ultrakv_cluster": name}} for name, members in clusters.items()]
        draft = self.targets.with_suffix(".draft")
        draft.write_text(json.dumps(groups))
        draft.replace(self.targets)

    def get(self, path):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(self.url + path, timeout=60) as response:
            return response.read()

    def is_ready(self):
        with contextlib.suppress(urllib.error.HTTPError):
            return self.get("/-/ready")
        return False

    def api(self, route, parameters):
        try:
            return json.loads(self.get(f"/api/v1/{route}?{urllib.parse.urlencode(parameters)}"))["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{parameters}: {error.read().decode()}") from None

    def values(self, expression):
        """The present values of a query, without NaN."""
        return [float(sample["value"][1]) for sample in self.api("query", {"query": expression})["result"] if sample["value"][1] != "NaN"]


@contextlib.contextmanager
def scraping(program, clusters, token="none"):
    config = yaml.safe_load((DEPLOY / "prometheus.yml").read_text())
    config["global"] = dict.fromkeys(["scrape_interval", "evaluation_interval"], f"{SCRAPE_SECONDS}s")
    config["rule_files"] = [str(DEPLOY / name) for name in config["rule_files"]]
    (job,) = config["scrape_configs"]
    del job["dns_sd_configs"], job["static_configs"]
    job["authorization"] = {"credentials": token}
    job["file_sd_configs"] = [{"files": ["targets.json"]}]
    (port,) = nodes.free_ports(1)
    command = [program, "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}"]
    with tempfile.TemporaryDirectory(prefix="ultrakv-prometheus-") as folder:
        pathlib.Path(folder, "prometheus.yml").write_text(yaml.safe_dump(config))
        server = Prometheus(port, folder)
        server.scrape(clusters)
        with testbed.process([*command, "--log.level=error"], port, cwd=folder, stdout=subprocess.DEVNULL):
            testbed.wait_until(server.is_ready, "Prometheus")
            yield server
