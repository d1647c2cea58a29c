"""The format of vllm_calls.jsonl: the calls that real vLLM made to the connector. full/record_vllm.py writes it.

The first line describes the K/V tensors. Each other line lists the calls of one step as [method, arguments, result]. A request
appears as its id and those of its fields that have changed. `lose_cache` is not vLLM's: there the node restarted, empty.
`reset_prefix_cache` is a call of the cache manager, which the connector wraps.
"""

import pathlib
from concurrent.futures import wait

PATH = pathlib.Path(__file__).with_suffix(".jsonl")
REQUEST_FIELDS = ["num_tokens", "num_prompt_tokens", "num_computed_tokens", "num_preemptions", "skip_reading_prefix_cache"]


def settled(connector, method, *arguments, of=None):
    """Calls a method with its lookups and transfers complete, so that results do not depend on timing."""
    if method == "get_transfer_results":
        wait(connector._worker.pending())
    if method == "get_num_new_matched_tokens":
        connector._scheduler._queue._wait_left = 120
    return getattr(of or type(connector), method)(connector, *arguments)


def plain(method, result):
    """The part of a result that vLLM acts on, as JSON."""
    match method:
        case "get_num_new_matched_tokens" | "request_finished_all_groups":
            return list(result)
        case "get_transfer_results":
            return [sorted(result.finished_recving), sorted(result.failed_recving)]
        case "get_block_ids_with_load_errors":
            return sorted(result)
    return None
