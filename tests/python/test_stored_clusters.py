"""The data folders that each release has written open in this one. Each stored cluster has one member so far."""

import json
import pathlib

import pytest
from harness import persistence, stored_cluster, testbed
from harness.persistence import Api, admin
from harness.stored_cluster import DELETED, KEPT
from harness.testbed import wait_until

ARCHIVES = pathlib.Path(__file__).with_name("stored_clusters")
# The first release kept entries and blocks in memory only.
RELEASES = ["f28854c", "da66495", "02c6c07f", "4eddba06", "b68967bf", "ad9cad96"]


@pytest.mark.parametrize("release", RELEASES)
def test_the_stopped_cluster_of_a_release_starts_with_all_its_data(binary, release, tmp_path):
    has_disk_tier = release != RELEASES[0]
    folders = stored_cluster.unpack(ARCHIVES / f"{release}.tar.xz", tmp_path)
    settings = stored_cluster.settings(has_disk_tier)
    with testbed.start_cluster(binary, len(folders), settings, together=True, stored=folders) as cluster:
        node = cluster.nodes[-1]
        assert str(stored_cluster.QUOTA_BYTES) in json.dumps(admin(node, "GET", "/v1/quotas"))
        assert [token["name"] for token in admin(node, "GET", "/v1/tokens")[1]["tokens"]] == [stored_cluster.TOKEN_NAME]
        api = Api(node)
        if has_disk_tier:
            for member in cluster.nodes:
                persistence.loaded(member)
            assert [api.entry("GET", name) for name in KEPT] == [(200, name.encode()) for name in KEPT]
            blocks = {name: stored_cluster.block_of(name) for name in KEPT}
            wait_until(lambda: api.read(KEPT + DELETED) == blocks, "the stored blocks, and no deleted one")
        assert {api.entry("GET", name)[0] for name in DELETED} == {404}
        assert api.entry("PUT", "new", "value")[0] in (200, 201)
