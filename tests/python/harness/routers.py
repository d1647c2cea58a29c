"""The routers that the gateway is compared with. Each function starts one in front of some servers, and yields its process and URL."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from harness import nodes, testbed


@contextlib.contextmanager
def ultrakv(urls, model="m"):
    """On default settings."""
    targets = {f"s{number}": {"url": url} for number, url in enumerate(urls)}
    settings = {"outbound": {"targets": targets}, "model": {"name": model, "servers": list(targets)}}
    with testbed.start_node(testbed.binary(), settings) as node:
        yield node.process, testbed.url(node)


@contextlib.contextmanager
def python_router(command, urls):
    """vllm-router or sglang-router, from this interpreter's environment or else from the PATH."""
    port, metrics = nodes.free_ports(2)
    program, *flags = command.split()
    flags += f"--host 127.0.0.1 --port {port} --prometheus-host 127.0.0.1 --prometheus-port {metrics} --log-level error".split()
    command = [shutil.which(program, path=os.path.dirname(sys.executable)) or program, *flags, "--worker-urls", *urls]
    options = {"env": os.environ | {"HF_HUB_OFFLINE": "1"}, "stdout": subprocess.DEVNULL}
    with tempfile.TemporaryDirectory() as folder, testbed.process(command, port, cwd=folder, **options) as process:
        yield process, f"http://127.0.0.1:{port}"


@contextlib.contextmanager
def nginx(urls):
    """One worker, which is its cheapest set-up, with no buffering of responses and no log."""
    (port,) = nodes.free_ports(1)
    servers = "".join(f"server {url.removeprefix('http://')};" for url in urls)
    with tempfile.TemporaryDirectory() as folder:
        paths = "".join(f"{kind}_temp_path {folder}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        pathlib.Path(folder, "nginx.conf").write_text(f"""
            daemon off; master_process off; pid {folder}/pid; events {{ worker_connections 8192; }}
            http {{
                access_log off; keepalive_requests 1000000; {paths}
                upstream fleet {{ least_conn; {servers} keepalive 4096; keepalive_requests 1000000; }}
                server {{
                    listen 127.0.0.1:{port} backlog=4096;
                    location / {{ proxy_pass http://fleet; proxy_http_version 1.1; proxy_set_header connection ""; proxy_buffering off; }}
                }}
            }}""")
        with testbed.process(["nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf"], port) as process:
            yield process, f"http://127.0.0.1:{port}"
