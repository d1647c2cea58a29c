"""Records ../vllm_calls.jsonl from real vLLM. Run it after a change of vLLM, or of the results that the connector gives it."""

import json
import pathlib
import sys
import tempfile

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent))

import engine  # noqa: E402
import small_models  # noqa: E402
import vllm  # noqa: E402
import vllm_calls  # noqa: E402
from harness import testbed, vllm_servers  # noqa: E402
from ultrakv.vllm import UltraKVConnector  # noqa: E402

lines, requests, fields, faults = [], {}, {}, []


def changes(request):
    name = request.request_id
    requests[name] = request
    now = {field: getattr(request, field) for field in vllm_calls.REQUEST_FIELDS}
    before, hashed = fields.get(name, ({}, 0))
    fields[name] = now, len(request.block_hashes)
    changed = {field: value for field, value in now.items() if before.get(field) != value}
    if new := request.block_hashes[hashed:]:
        changed["new_hashes"] = [block_hash[:6].hex() for block_hash in new]
    return [name, changed]


def scheduled(output):
    running, tables = output.scheduled_cached_reqs, output.kv_connector_block_state.get_block_ids
    new_pages = zip(running.req_ids, running.new_block_ids, strict=True)
    return [
        [[changes(requests[name]), tokens, tables(name)[0]] for name, tokens in output.num_scheduled_tokens.items()],
        {name: pages for name, pages in new_pages if pages},
        engine.scheduler(engine.current.llm).kv_cache_manager.block_pool.get_num_free_blocks(),
    ]


ARGUMENTS = {
    "on_new_request": lambda request: [changes(request)],
    "get_num_new_matched_tokens": lambda request, tokens: [changes(request), tokens],
    "update_state_after_alloc": lambda request, blocks, tokens: [changes(request), blocks.get_block_ids()[0], tokens],
    "build_connector_meta": scheduled,
    "request_finished_all_groups": lambda request, pages: [changes(request), pages],
    "update_connector_output": lambda output: [sorted(output.finished_recving or ())],
    "bind_connector_metadata": lambda _: [],
    "start_load_kv": lambda _: [None],
    "wait_for_save": list,
    "get_transfer_results": lambda ids: [sorted(ids)],
    "get_block_ids_with_load_errors": list,
    "build_connector_worker_meta": list,
}


class Recorder(UltraKVConnector):
    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)
        first = next(iter(kv_caches.values()))
        storage = first.untyped_storage()
        lines.append(
            {
                "vllm": vllm.__version__,
                "pages": self._kv_cache_config.num_blocks,
                "block_tokens": self._components.block_tokens,
                "page_bytes": self._kv_cache_config.kv_cache_groups[0].kv_cache_spec.page_size_bytes,
                "storage_bytes": storage.nbytes(),
                "shape": list(first.shape),
                "strides": first.stride(),
                "offsets": {name: tensor.data_ptr() - storage.data_ptr() for name, tensor in kv_caches.items()},
            }
        )
        lines.append([])


def recording(method):
    def record(self, *arguments, **_):
        recorded = ARGUMENTS[method](*arguments)
        result = vllm_calls.settled(self, method, *arguments, of=UltraKVConnector)
        if method == "build_connector_meta":
            lines.append([])
        lines[-1].append([method, recorded, vllm_calls.plain(method, result)])
        if method == "build_connector_meta" and result.loads and faults:
            lines[-1].append(["lose_cache", [], None])
            faults.pop()()
        return result

    return record


def main():
    for method in ARGUMENTS:
        setattr(Recorder, method, recording(method))
    binary = testbed.binary()
    started = [testbed.start_node(binary)]

    def lose_cache():
        testbed.kill(started[0])
        started.append(testbed.start_node(binary, http=started[0].http))

    def reset():
        assert llm.reset_prefix_cache()
        lines[-1].append(["reset_prefix_cache", [], None])

    folder = tempfile.TemporaryDirectory()
    try:
        connector = vllm_servers.connector(testbed.url(started[0]), "Recorder", "__main__", timeout=120, lookup_timeout=120)
        engine.start(small_models.write_model("llama", folder.name), connector, **engine.CROWDED)
        llm = engine.current.llm
        engine.generate(llm, engine.PROMPTS)
        reset()
        engine.generate(llm, engine.PROMPTS[:1])
        engine.generate(llm, engine.PROMPTS[1:3])
        faults.append(lose_cache)
        for _ in range(2):
            reset()
            engine.generate(llm, engine.PROMPTS[3:])
    finally:
        for node in started:
            node.close()
    vllm_calls.PATH.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))


if __name__ == "__main__":
    main()
