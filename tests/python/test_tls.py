"""Listeners off loopback, the certificates of `ultrakv certs` on listeners, and the chart's issuer."""

import contextlib
import http.client
import http.server
import json
import pathlib
import ssl
import subprocess
import threading

import pytest
import redis
from harness import common, nodes, resp, testbed
from ultrakv import UltraKVError

LABELS = {"app.kubernetes.io/name": "ultrakv", "app.kubernetes.io/instance": "ultrakv"}


def run(*command):
    return subprocess.run(list(map(str, command)), capture_output=True, text=True)


def new_ca(binary, folder):
    common.output(binary, "certs", "init", "--out", folder, "--cluster", "blue")
    return folder


def names(folder):
    return common.output("openssl", "x509", "-in", folder / "node.pem", "-noout", "-ext", "subjectAltName")


@pytest.fixture
def certs(binary, tmp_path):
    hosts = ["--host=kv.example", "--host=10.0.0.1", "--host=fd00::1"]
    common.output(binary, "certs", "node", "--ca", new_ca(binary, tmp_path / "ca"), "--out", tmp_path / "node", *hosts)
    return tmp_path / "node"


def listener(certs):
    return {"tls_cert": str(certs / "node.pem"), "tls_key": str(certs / "node.key")}


@pytest.mark.parametrize(
    ("settings", "section"),
    [
        (["http.bind=0.0.0.0:7800"], "http"),
        (["admin.bind=[::]:7801"], "admin"),
        (["resp.bind=0.0.0.0:7804"], "http"),
        (["service_doors.open=true", "service_doors.host=0.0.0.0"], "http"),
    ],
)
def test_a_listener_off_loopback_needs_tls_or_the_operators_consent(binary, certs, tmp_path, settings, section):
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text("default token-of-default-0123456789\n")

    def check(*more):
        return run(binary, "config", "check", *(f"--set={it}" for it in (f"auth.token_file={tokens}", *settings, *more)))

    refused = check()
    assert refused.returncode == 2
    assert all(it in refused.stdout + refused.stderr for it in ("exposed_without_tls", f"{section}.tls_cert", "auth.allow_plain"))
    assert check("auth.allow_plain=true").returncode == 0
    assert check(*(f"{section}.{key}={path}" for key, path in listener(certs).items())).returncode == 0


def test_a_renewed_certificate_keeps_its_hosts_and_a_host_has_no_port(binary, certs, tmp_path):
    before = names(certs)
    common.output(binary, "certs", "renew", "--ca", tmp_path / "ca", "--out", certs)
    assert names(certs) == before and "DNS:kv.example, IP Address:10.0.0.1" in before
    assert run(binary, "certs", "node", "--ca", tmp_path / "ca", "--out", tmp_path / "new", "--host=10.0.0.1:7800").returncode == 2


@pytest.mark.parametrize("allows_plain", [False, True])
def test_every_protocol_takes_tls_and_plain_only_if_that_is_allowed(binary, connect, certs, allows_plain):
    def works(call):
        with contextlib.suppress(UltraKVError, redis.RedisError):
            return bool(call())
        return False

    ca = certs / "ca.pem"
    with testbed.start_node(binary, resp.SETTINGS | {"http": listener(certs), "auth": {"allow_plain": allows_plain}}) as node:
        address = f"127.0.0.1:{resp.port(node)}"
        assert connect(f"https://{node.http}", transport="tcp", ca=ca).namespace("m").store(testbed.chain(1), [b"a"]) == 1
        assert redis.from_url(f"rediss://{address}", ssl_ca_certs=ca).ping()
        for flags in [], ["--tcp"]:
            common.output(binary, "bench", f"--url=https://{node.http}", f"--ca={ca}", "--tokens=64", "--prompts=1", "--timeout=1m", *flags)
        assert testbed.metric(node, "ultrakv_tls_skipped_total") == 0
        if allows_plain:
            with resp.Raw(resp.port(node)) as client:
                client.call("PING")
                assert testbed.metric(node, "ultrakv_tls_skipped_open") == 1
            testbed.wait_until(lambda: testbed.metric(node, "ultrakv_tls_skipped_open") == 0, "the connection to end")

        cache = connect(node, transport="tcp").namespace("m")
        assert works(lambda: cache.store(testbed.chain(1), [b"a"])) == allows_plain
        assert works(redis.from_url(f"redis://{address}").ping) == allows_plain
        assert node.get("/health")[0] == (200 if allows_plain else 400)
        assert (testbed.metric(node, "ultrakv_tls_skipped_total") >= 3) == allows_plain


def test_a_plain_client_never_avoids_the_check_of_client_certificates(binary, certs):
    settings = {"http": listener(certs) | {"tls_client_ca": str(certs / "ca.pem")}, "auth": {"allow_plain": True}}
    with testbed.start_node(binary, settings) as node:
        assert b"tls_expected" in node.get("/health")[1]


def pod(name, component, **labels):
    labels = LABELS | {"app.kubernetes.io/component": component} | {f"app.kubernetes.io/{key}": value for key, value in labels.items()}
    return {"metadata": {"name": name, "uid": f"uid-{name}", "labels": labels}, "spec": {"nodeName": "gpu-1"}}


class ApiServer(http.server.BaseHTTPRequestHandler):
    """The three routes of Kubernetes that the issuer calls. A pod's token is its name, a colon and its uid."""

    def respond(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        name, _, uid = self.headers["authorization"].removeprefix("Bearer ").partition(":")
        objects = self.server.objects
        if self.command == "POST":
            extra = {"authentication.kubernetes.io/pod-name": [name], "authentication.kubernetes.io/pod-uid": [uid]}
            status, reply = (201, {"status": {"userInfo": {"extra": extra}}}) if uid else (401, {})
        else:
            key = self.path.removeprefix("/api/v1/namespaces/default/")
            if self.command == "PUT":
                objects[key] = json.loads(body)
            status, reply = (200, objects[key]) if key in objects else (404, {})
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    do_GET = do_PUT = do_POST = respond


@pytest.fixture
def kubernetes(tmp_path):
    pods = [pod("ultrakv-0", "full"), pod("ultrakv-blocks-x", "blocks"), pod("other-0", "full", instance="other"), pod("engine", "engine")]
    (tmp_path / "token").write_text("issuer")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), ApiServer) as server:
        server.objects = {"configmaps/ultrakv-ca": {}} | {f"pods/{it['metadata']['name']}": it for it in pods}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def issuer_command(binary, kubernetes, ca, port):
    flags = "--address=127.0.0.1 --own-host=issuer --host=ultrakv-voters --release=ultrakv --namespace=default"
    flags += f" --machine-prefix=default.ultrakv/ --config-map=ultrakv-ca --kubernetes=http://127.0.0.1:{kubernetes.server_port}"
    return [binary, "certs", "serve", f"--ca={ca}", f"--out={ca}-own", f"--account={ca.parent}", f"--port={port}", *flags.split()]


def test_the_issuer_gives_a_members_pod_its_certificate_and_no_other_pod_any(binary, kubernetes, tmp_path):
    def request(token):
        (tmp_path / "pod-token").write_text(token)
        flags = [f"--url=https://127.0.0.1:{port}", f"--ca={published}", f"--token-file={tmp_path / 'pod-token'}", "--address=10.244.1.7"]
        return run(binary, "certs", "request", *flags, f"--out={out}")

    (port,) = nodes.free_ports(1)
    published, out = tmp_path / "published.pem", tmp_path / "out"
    with testbed.process(issuer_command(binary, kubernetes, new_ca(binary, tmp_path / "ca"), port), port):
        published.write_text(kubernetes.objects["configmaps/ultrakv-ca"]["data"]["ca.pem"])
        for token in "unknown", "gone:uid-gone", "ultrakv-0:uid-elsewhere", "other-0:uid-other-0", "engine:uid-engine":
            assert "no member's pod" in request(token).stderr and not out.exists()
        connection = http.client.HTTPSConnection("127.0.0.1", port, context=ssl.create_default_context(cafile=published))
        connection.request("POST", "/v1/certificate", '{"address": "10.244.1.7"}', {"content-type": "application/json"})
        assert connection.getresponse().status == 403
        connection.close()
        # The ids that the chart of 0.3.0 gave these members.
        for name, member in ("ultrakv-0", "65bd6b39f8cc60a48f3baffaa242519c"), ("ultrakv-blocks-x", "73b229084c173a4f45708c86b475df57"):
            assert request(f"{name}:uid-{name}").returncode == 0
            assert f"/node/{member}, DNS:ultrakv-voters, IP Address:10.244.1.7" in names(out)
    assert sorted(file.name for file in out.iterdir()) == ["ca.pem", "node.key", "node.pem"]


def test_the_issuer_signs_only_with_a_ca_that_the_members_trust(binary, kubernetes, tmp_path):
    old, new = (new_ca(binary, tmp_path / name) for name in ("old", "new"))
    old_pem, new_pem = (pathlib.Path(ca, "ca.pem").read_text() for ca in (old, new))
    (port,) = nodes.free_ports(1)
    kubernetes.objects["configmaps/ultrakv-ca"] = {"data": {"ca.pem": old_pem}}
    assert "ca_untrusted" in run(*issuer_command(binary, kubernetes, new, port)).stderr
    kubernetes.objects["configmaps/ultrakv-ca"] = {"data": {"ca.pem": old_pem + new_pem}}
    with testbed.process(issuer_command(binary, kubernetes, new, port), port):
        assert kubernetes.objects["configmaps/ultrakv-ca"]["data"] == {"ca.pem": new_pem}
