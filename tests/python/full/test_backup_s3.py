"""Backups on S3, against SeaweedFS on loopback. Needs `weed`, from the conda-forge package `seaweedfs`."""

import os
import urllib.request

import programs
import pytest
from harness import nodes, testbed
from harness.backups import backup, equal, fill, run


@pytest.fixture
def s3(tmp_path):
    """The environment of a server with the bucket `backups`."""
    weed = programs.required("weed")
    names = [f"{part}.port{kind}" for kind in ("", ".grpc") for part in ("s3", "master", "volume", "filer")]
    ports = nodes.free_ports(len(names))
    command = [weed, "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={tmp_path}", "-master.volumeSizeLimitMB=64"]
    command += ["-master.telemetry=false", "-s3.port.iceberg=0", "-volume.max=32"]
    command += [f"-{name}={port}" for name, port in zip(names, ports, strict=True)]
    endpoint = f"http://127.0.0.1:{ports[0]}"
    keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test-secret"}
    with testbed.process(command, ports[0], cwd=tmp_path, env={"PATH": os.environ["PATH"], **keys}):
        bucket = urllib.request.Request(f"http://127.0.0.1:{ports[3]}/buckets/backups/", method="POST")
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(bucket, timeout=60).close()
        yield {"AWS_ENDPOINT": endpoint, "AWS_ALLOW_HTTP": "true", **keys}


def test_every_command_works_on_s3(binary, own_node, s3):
    # More than one part of an upload.
    names, folder = fill(own_node, 2_200), "s3://backups/ultrakv/"
    old, new = (backup(binary, "create", folder, node=own_node, env=s3) for _ in range(2))
    assert len(backup(binary, "list", folder, env=s3)["archives"]) == 2
    backup(binary, "prune", folder, "--older-than", "0s", "--keep", "1", env=s3)
    assert "backup_not_found" in run(binary, "verify", old["name"], env=s3).stderr
    assert backup(binary, "verify", new["name"], env=s3) == new
    assert "backup_storage" in run(binary, "list", folder, env=s3 | {"AWS_SECRET_ACCESS_KEY": "wrong"}).stderr
    with testbed.start_node(binary) as fresh:
        backup(binary, "restore", new["name"], node=fresh, env=s3)
        assert equal(fresh, names) == (2_200, 2_200)
