"""A copy of the checkout in which the production setup runs on images from Debian packages. Needs root, Docker and debootstrap."""

import contextlib
import os
import pathlib
import shutil
import subprocess
import tempfile

from harness import common

COPY_TEMPLATES = """
cp config/templates/production.env.template .env
cp config/templates/kv_cache_production.yaml config/kv_cache.yaml
echo ULTRAKV_MODEL__FOLDER=built-in >> .env
"""
SETUP_COMMANDS = f"{COPY_TEMPLATES}./scripts/setup_complete.sh\n./scripts/health_check.sh\n"
PORTS = ["ULTRAKV_HTTP_PORT", "ULTRAKV_ADMIN_PORT", "PROMETHEUS_PORT", *(f"ULTRAKV_PORT_{port}" for port in range(8000, 8006))]
PORTS += [f"ULTRAKV_{listener}_PORT_{node}" for listener in ("HTTP", "ADMIN") for node in range(1, 6)]


class Checkout:
    """Its containers, volumes and image are removed when the `with` block ends. Host ports are free ones."""

    def __init__(self, binary, clone=False, parent=None):
        """With `clone`, the folder is a clone of HEAD, and otherwise a copy of the files that the setup needs."""
        self.temporary = tempfile.TemporaryDirectory(prefix="ultrakv-show-", dir=parent)
        self.folder = pathlib.Path(self.temporary.name)
        if clone:
            common.output("git", "clone", "--quiet", common.ROOT, self.folder)
        else:
            for name in ("config/templates", "deploy", "docker", "scripts"):
                shutil.copytree(common.ROOT / name, self.folder / name, ignore=shutil.ignore_patterns("bin", "secrets", "tokens"))
            for name in ("docker-compose.yml", ".dockerignore"):
                shutil.copy(common.ROOT / name, self.folder)
        (self.folder / "docker/bin").mkdir()
        shutil.copy(binary, self.folder / "docker/bin/ultrakv")
        base, tools = (common.output(common.ROOT / "tests/base-image", *packages).strip() for packages in ([], ["nginx,prometheus"]))
        # tests/it/docker.rs removes projects with such a name if their process was killed.
        project = f"ultrakv-test-{os.getpid()}-recipe"
        self.env = os.environ | dict.fromkeys(PORTS, "0") | {"COMPOSE_PROJECT_NAME": project, "ULTRAKV_IMAGE": f"{project}:prebuilt"}
        self.env |= {"ULTRAKV_BUILD_TARGET": "prebuilt", "BASE_IMAGE": base, "NGINX_IMAGE": tools, "PROMETHEUS_IMAGE": tools}
        # Cargo keeps each wrapper's output apart. With the gate's wrapper, a build here would replace the gate's linted crates.
        self.env.pop("RUSTC_WORKSPACE_WRAPPER", None)

    def __enter__(self):
        return self

    def __exit__(self, error, *_):
        with contextlib.suppress(SystemExit):
            if error:
                print(self.run("compose logs --no-color --tail 10"))
        with contextlib.suppress(SystemExit):
            self.run('compose --profile prometheus down --volumes --timeout 1; docker image rm "$ULTRAKV_IMAGE"')
        self.temporary.cleanup()

    def run(self, script):
        """The output of shell commands, in which `compose` is whichever Compose is installed."""
        command = ["sh", "-ec", f". docker/lib.sh\n{script}"]
        result = subprocess.run(command, cwd=self.folder, env=self.env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if result.returncode:
            raise SystemExit(f"{script} ended with {result.returncode}:\n{result.stdout}{result.stderr}")
        return result.stdout.strip()

    def token(self, scope):
        return dict(line.split() for line in (self.folder / "docker/secrets/tokens").read_text().splitlines())[scope]
