"""Nothing deleted returns from a store, and the store keeps the rest. `tests/show/faults/deletions` runs the whole matrix."""

import os
import random
import shutil

import pytest
from harness import backups, common, deletions, diagnosis, persistence, prompts, restarts, testbed
from harness.deletions import Cell
from harness.persistence import Api
from harness.testbed import MIB, wait_until

ALWAYS = [Cell("memory folder", "forgotten", "block member"), Cell("disk", "absent", "mixed"), Cell("block folder", "absent", "alone")]
SEEDED = random.Random(os.environ.get("PROPTEST_RNG_SEED", "1")).sample([it for it in deletions.CELLS if it not in ALWAYS], 2)
BLOCKS_ONLY = {"cluster": {"blocks_only": True}}
NAMES = deletions.NAMES


def start_pair(binary, member):
    """A voter, and a block member with these settings, which gets most of the blocks."""
    return testbed.start_cluster(binary, 2, overrides={0: {"cache": {"bytes_max": 4 * MIB}}, 1: member | BLOCKS_ONLY})


@pytest.mark.parametrize("cell", ALWAYS + SEEDED, ids=str)
def test_nothing_deleted_returns_and_the_rest_stays(binary, cell):
    result = deletions.run(binary, cell)
    assert result == deletions.Result(result.kept, result.kept, dict.fromkeys(deletions.KINDS, 0), True)


def test_a_deletion_that_all_stores_confirm_is_not_committed(binary):
    with start_pair(binary, persistence.settings(16 * MIB, 64 * MIB)) as cluster:
        voter, member = cluster.nodes
        api = Api(persistence.loaded(member))
        api.store(NAMES, "&ack=committed")

        def commits():
            return persistence.status(voter)["cluster"]["revision"]

        before = commits()
        assert {api.block("DELETE", name)[0] for name in NAMES} == {200}
        assert commits() - before < len(NAMES) / 4


def test_a_member_that_is_forgotten_while_it_is_paused_keeps_its_memory(binary):
    with restarts.memory_folder() as memory, start_pair(binary, restarts.settings(memory)) as cluster:
        voter, member = cluster.nodes
        Api(voter).store(NAMES, "&ack=committed")
        with testbed.paused(member):
            wait_until(lambda: deletions.state_of(voter, member) == "down", "the member to be down")
            prompts.command(binary, voter, "node", "forget", member.said["node_id"]).check_returncode()
            assert Api(voter).block("DELETE", NAMES[0])[0] in (200, 404)
        member.process.terminate()
        member.process.wait(persistence.STOP_SECONDS)
        member.start()
        wait_until(lambda: list(Api(member).read(NAMES)) == NAMES[1:], "the other blocks")


def test_a_disk_with_the_cursor_of_another_log_starts_empty(binary, tmp_path):
    with start_pair(binary, persistence.settings(16 * MIB, 64 * MIB, other := tmp_path / "other")):
        wait_until((other / "cursor").exists, "the cursor")
    with start_pair(binary, persistence.settings(16 * MIB, 64 * MIB, tmp_path / "disk")) as cluster:
        member = cluster.nodes[1]
        Api(persistence.loaded(member)).store(NAMES, "&ack=committed")
        persistence.stop(member)
        shutil.copy(other / "cursor", tmp_path / "disk")
        persistence.start(member)
        assert persistence.report(member)["blocks"] == 0
        assert "what was deleted" in wait_until(lambda: diagnosis.finding(member, "cache_lost"), "the finding")["detail"]


def test_a_members_disk_that_was_deleted_is_reported(binary, tmp_path):
    with start_pair(binary, persistence.settings(16 * MIB, 64 * MIB, tmp_path / "disk")) as cluster:
        member = persistence.loaded(cluster.nodes[1])
        persistence.restart(member)
        assert diagnosis.finding(member, "cache_lost") is None
        persistence.stop(member)
        shutil.rmtree(tmp_path / "disk")
        persistence.start(member)
        assert "its files are gone" in wait_until(lambda: diagnosis.finding(member, "cache_lost"), "the finding")["detail"]


def test_a_block_folder_that_is_emptied_is_reported(binary, tmp_path):
    settings = persistence.settings(16 * MIB, 64 * MIB, tmp_path / "main")
    settings["persistence"]["block_paths"] = [str(tmp_path / "blocks")]
    with testbed.start_node(binary, settings) as node:
        Api(persistence.loaded(node)).store(NAMES)
        persistence.restart(node)
        assert diagnosis.finding(node, "cache_lost") is None
        persistence.stop(node)
        (tmp_path / "main/folders").unlink()
        persistence.start(node)
        assert str(tmp_path / "blocks") in wait_until(lambda: diagnosis.finding(node, "cache_lost"), "the finding")["detail"]


def test_an_erasure_removes_a_conversation_from_before_a_purge(binary, tmp_path):
    with testbed.start_node(binary, persistence.settings(16 * MIB, 64 * MIB, tmp_path)) as node:
        api = Api(persistence.loaded(node))
        assert api.call("PUT", "/v1/kv/entries/chat?class=kept&ack=disk", "ann-secret", {"x-ultrakv-salt": "ann"})[0] == 200
        prompts.send(node, {}, "/api/v1/kv-cache/clear/all")
        assert prompts.files_with("ann-secret", tmp_path)
        wait_until(lambda: prompts.erase(node, "ann") and not prompts.files_with("ann-secret", tmp_path), "the text to go")


def test_a_standalone_node_empties_a_disk_that_it_has_run_without(binary, tmp_path):
    with restarts.memory_folder() as memory:
        settings = persistence.settings(8 * MIB, 64 * MIB, tmp_path / "disk") | {"cache": restarts.settings(memory)["cache"]}
        with testbed.start_node(binary, settings, arguments=["--data", tmp_path / "data"]) as node:
            api = Api(persistence.loaded(node))
            api.store(NAMES)
            api.store(f"filler-{number}" for number in range(1000))
            wait_until(lambda: persistence.report(node)["blocks"] > 400, "blocks on disk")
            persistence.stop(node)
            restarts.start_with(node, "persistence.enabled=false")
            assert {Api(node).block("DELETE", name)[0] for name in NAMES} <= {200, 404}
            persistence.restart(node)
            assert Api(node).read(NAMES) == {}


def test_doctor_names_settings_that_differ_between_members(binary):
    with testbed.start_cluster(binary, 2, overrides={1: {"cluster": {"blocks_only": True, "block_copies": 2}}}) as cluster:
        finding = wait_until(lambda: diagnosis.finding(cluster.nodes[0], "settings_differ"), "the finding")
        assert "cluster.block_copies" in finding["detail"] and "election" not in finding["detail"]


def test_a_restore_revives_no_token_of_an_earlier_run(binary, tmp_path):
    with testbed.start_node(binary, persistence.settings(16 * MIB, 64 * MIB, tmp_path / "disk")) as node:
        for name in ("kept", "revoked"):
            common.output(binary, "token", "create", name, "--scope", "default:read", "--admin", node.admin)
        backups.backup(binary, "create", tmp_path / "backup", node=node)
        common.output(binary, "token", "revoke", "revoked", "--admin", node.admin)
        persistence.restart(node)
        assert backups.backup(binary, "restore", tmp_path / "backup", node=node)["restored"]["tokens"] == 0
        listed = common.output(binary, "token", "list", "--admin", node.admin)
        assert "kept" in listed and "revoked" not in listed
