"""A PostgreSQL server of the tests' own on loopback, and a relay that can lose its replies."""

import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
import tempfile
import threading
import uuid

from harness import nodes, testbed

PASSWORD = "S3CRET-0123456789"


def programs():
    """The folder of the server's programs, which Debian keeps off the PATH."""
    found = shutil.which("initdb") or max(pathlib.Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    return found and pathlib.Path(found).resolve().parent


class Server:
    """Requires a password over TCP, and offers TLS with a self-signed certificate for 127.0.0.1."""

    def __init__(self):
        self.temporary = tempfile.TemporaryDirectory(prefix="ultrakv-postgres-")
        self.folder = pathlib.Path(self.temporary.name)
        # The server refuses to run as root.
        self.user = "nobody" if os.geteuid() == 0 else None
        (self.port,) = nodes.free_ports(1)
        self.certificate, key = testbed.certificate(self.folder, "-addext", "basicConstraints=critical,CA:FALSE")
        (self.folder / "password").write_text(PASSWORD)
        for path in [self.folder, *self.folder.iterdir()] if self.user else []:
            shutil.chown(path, self.user)
        self.run("initdb", "data", "-U", "owner", "-E", "UTF8", "--no-locale", "--no-sync", "--pwfile=password", "-A", "scram-sha-256")
        settings = {"port": self.port, "listen_addresses": "127.0.0.1", "unix_socket_directories": "", "fsync": "off"}
        settings |= {"ssl": "on", "ssl_cert_file": self.certificate, "ssl_key_file": key}
        (self.folder / "data/postgresql.auto.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
        self.start()

    def run(self, program, *arguments):
        options = {"cwd": self.folder, "user": self.user, "stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        result = subprocess.run([programs() / program, *arguments], env={"PGCLIENTENCODING": "UTF8"}, **options)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def start(self):
        self.run("pg_ctl", "start", "-D", "data", "-l", "log")

    def stop(self):
        self.run("pg_ctl", "stop", "-D", "data", "-m", "immediate")

    def close(self):
        with contextlib.suppress(AssertionError):
            self.stop()
        self.temporary.cleanup()

    def new_database(self):
        name = f"test_{uuid.uuid4().hex}"
        self.execute(self.url("postgres"), f"CREATE DATABASE {name}")
        return self.url(name)

    def url(self, database):
        return f"postgresql://owner:{PASSWORD}@127.0.0.1:{self.port}/{database}"

    def execute(self, url, sql):
        return self.run("psql", "--no-psqlrc", "-Atc", sql, url)

    def rows(self, url, query):
        return json.loads(self.execute(url, f"SELECT coalesce(json_agg(result), '[]') FROM ({query}) AS result"))


class Relay:
    """Forwards plain connections. For each table, it cuts one after the server has committed an insert and before the client knows."""

    def __init__(self, port, tables):
        self.behind, self.uncut = port, set(tables)
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):  # The listener was closed.
            while True:
                client, _ = self.listener.accept()
                server, inserted = socket.create_connection(("127.0.0.1", self.behind)), set()
                for ends in ((client, server, True), (server, client, False)):
                    threading.Thread(target=self.forward, args=(*ends, inserted), daemon=True).start()

    def forward(self, source, target, is_request, inserted):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if is_request:
                    inserted |= {table for table in set(self.uncut) if f"INSERT INTO {table} ".encode() in data}
                elif inserted and b"COMMIT\0" in data:
                    self.uncut -= inserted
                    break
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
