"""`ultrakv bench` and `ultrakv start --nodes`."""

import json
import os
import signal
import subprocess

import pytest
import redis
from harness import launcher, testbed
from harness.misbehaving import TOKENS

SMALL = ["--tokens", "64", "--prompts", "3", "--timeout", "60s", "-o", "json"]


def bench(binary, url, *flags):
    return subprocess.run([binary, "bench", "--url", url, *SMALL, *map(str, flags)], capture_output=True, text=True)


@pytest.mark.parametrize(("flags", "transport"), [([], "shared memory"), (["--tcp"], "TCP")])
def test_a_node_is_measured_with_the_pages_of_a_model(binary, node, tmp_path, flags, transport):
    (tmp_path / "config.json").write_text('{"num_hidden_layers": 4, "num_attention_heads": 8, "num_key_value_heads": 2, "hidden_size": 64}')
    report = json.loads(bench(binary, testbed.url(node), "--model", tmp_path, *flags).stdout)
    assert (report["block_bytes"], report["blocks_per_prompt"], report["missed_blocks"]) == (4096, 4, 0)
    assert list(report["nodes"].values()) == [transport]
    assert report["load"]["gb_per_second"] * 1e9 == pytest.approx(report["load"]["tokens_per_second"] * 256)


def test_a_benchmark_evicts_nothing_unless_it_is_told_to(binary, connect):
    with testbed.start_node(binary, {"cache": {"bytes_max": "64MiB"}}) as node:
        cache, keys = connect(node).namespace("m"), testbed.chain(20)
        cache.store(keys, [testbed.payload(key, testbed.MIB) for key in keys])
        assert 0 < json.loads(bench(binary, testbed.url(node)).stdout)["prompts"] < 3
        refused = bench(binary, testbed.url(node), "--token-bytes", 512 << 10)
        assert refused.returncode == 1 and "bench_node_full" in refused.stderr and "--evict" in refused.stderr
        assert cache.lookup(keys) == 20
        assert json.loads(bench(binary, testbed.url(node), "--token-bytes", 512 << 10, "--evict").stdout)["prompts"] == 3


def test_errors_have_a_status_and_name_their_cause(binary, guarded, tmp_path):
    url, token = testbed.url(guarded), tmp_path / "token"
    token.write_text(TOKENS["alpha:read"])
    for arguments, status, cause in [
        ([url], 4, "token_missing"),
        ([url, "--token-file", token], 4, "read_only"),
        ([url, "--token-bytes", 1 << 30], 2, "bench_prompt_size"),
        (["redis://127.0.0.1:1"], 2, "bench_url_invalid"),
    ]:
        ended = bench(binary, *arguments)
        assert ended.returncode == status and cause in ended.stderr, ended.stderr


def test_a_local_cluster_has_the_given_settings_outlives_a_node_and_leaves_nothing(binary, tmp_path):
    (tmp_path / "node.yaml").write_text("resp: {bind: '127.0.0.1:0'}")
    (tmp_path / "temporary").mkdir()
    flags = ["--http", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--config", "node.yaml"]
    with launcher.LocalCluster(binary, 3, *flags, cwd=tmp_path, env={"TMPDIR": tmp_path / "temporary"}) as cluster:
        first, _, last = (redis.from_url(url, socket_timeout=120) for url in cluster.wait_for_log(r"redis://\S+", 3))
        assert first.set("key", 1) and last.get("key") == b"1"
        url = cluster.wait_for_log(r"http://\S+")[0]

        def misses_nothing():
            ended = bench(binary, url, "--token-bytes", 1024)
            assert ended.returncode == 0, ended.stderr
            return json.loads(ended.stdout)["missed_blocks"] == 0

        # A lookup waits only briefly for another node, so a starved one can cause a miss.
        testbed.wait_until(misses_nothing, "a run without misses")
        os.kill(int(cluster.wait_for_log(r"node-2  pid (\d+)")[0]), signal.SIGKILL)
        cluster.wait_for_log("the other nodes stay up")
        assert json.loads(subprocess.check_output([binary, "stats", "--url", url, *SMALL[4:]]))
    assert cluster.process.returncode == 0 and not list((tmp_path / "temporary").iterdir())


def test_a_local_cluster_refuses_the_folder_of_one_node(binary, tmp_path):
    assert "persistence.path" in launcher.refusal(binary, "--nodes", "3", "--set", f"persistence.path={tmp_path / 'cache'}")
    assert not list(tmp_path.iterdir())
