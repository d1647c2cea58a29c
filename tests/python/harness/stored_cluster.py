"""The data folders of a stopped cluster, as one release wrote them, and what a later release must find in them.

To keep those of a new release: `cd tests/python && python -m harness.stored_cluster BINARY stored_clusters/COMMIT.tar.xz`.
An archive holds no certificate, since that would expire. Each folder is named by its node's id.
"""

import argparse
import pathlib
import tarfile

from harness import persistence, testbed
from harness.persistence import Api, admin
from harness.testbed import MIB

KEPT, DELETED = [f"kept-{number}" for number in range(40)], [f"deleted-{number}" for number in range(10)]
QUOTA_BYTES, TOKEN_NAME = 20 * MIB, "stored"


def settings(has_disk_tier):
    stored = persistence.settings(32 * MIB, 256 * MIB) if has_disk_tier else {"cache": {"bytes_max": 32 * MIB}}
    return stored | {"limits": {"drain_timeout": "1s"}}


def block_of(name):
    """It compresses well, which keeps the archive small."""
    return name.encode() * 500


def fill(node):
    assert admin(node, "PUT", "/v1/quotas/default", {"bytes_max": QUOTA_BYTES})[0] == 200
    assert admin(node, "POST", "/v1/tokens", {"name": TOKEN_NAME, "scopes": ["default:read"]})[0] == 201
    api = Api(node)
    for name in KEPT + DELETED:
        assert api.entry("PUT", name, name)[0] in (200, 201)
        assert api.block("PUT", f"{name}?tokens=1", block_of(name))[0] == 201
    for name in DELETED:
        assert api.entry("DELETE", name)[0] in (200, 204)
        assert api.block("DELETE", name)[0] in (200, 204)


def write(binary, path, members, has_disk_tier):
    with testbed.start_cluster(binary, members, settings(has_disk_tier)) as cluster:
        if has_disk_tier:
            for node in cluster.nodes:
                persistence.loaded(node)
        fill(cluster.nodes[0])
        persistence.stop(*cluster.nodes)
        with tarfile.open(path, "w:xz") as archive:
            for number, node in enumerate(cluster.nodes):
                archive.add(pathlib.Path(cluster.folder.name, f"data-{number}"), node.said["node_id"])


def unpack(path, folder):
    """Returns the data folders."""
    with tarfile.open(path) as archive:
        archive.extractall(folder, filter="tar")
    return sorted(folder.iterdir())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("archive", type=pathlib.Path)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--no-disk-tier", action="store_true", help="for the first release, which stored only the metadata")
    arguments = parser.parse_args()
    write(arguments.binary, arguments.archive, arguments.members, not arguments.no_disk_tier)
