"""Deletions that overlap the copies which nodes make of blocks."""

import concurrent.futures
import json
import random
import time

from harness import testbed
from harness.persistence import Api
from harness.testbed import MIB

BLOCK = testbed.payload("block", 2 * MIB)


def is_readable(members, name, service="default"):
    return any(Api(node, service).block("GET", name)[0] == 200 for node in members)


def delete(node, name):
    return Api(node).block("DELETE", name)[0] in (200, 404)


def clear(node, _name):
    return Api(node).call("POST", "/api/v1/kv-cache/clear")[0] == 200


def erase(node, user, service="default"):
    body = json.dumps({"cache_salt": user})
    return Api(node, service).call("POST", "/api/v1/kv-cache/erase", body, {"content-type": "application/json"})[0] == 200


def race_reads(members, names, remove):
    """Removes each block while every member reads it for the second time, after which a member keeps a copy."""
    first = members[0]
    with concurrent.futures.ThreadPoolExecutor(len(members)) as pool:
        for name in names:
            testbed.wait_until(lambda name=name: Api(first).block("PUT", f"{name}?ack=committed", BLOCK)[0] < 300, "a store")
            for node in members:
                testbed.wait_until(lambda node=node, name=name: Api(node).block("GET", name)[1] == BLOCK, "a read")
            reads = pool.map(lambda node, name=name: Api(node).block("GET", name), members)
            # The delay moves the deletion through the phases of the read.
            time.sleep(random.random() / 500)
            testbed.wait_until(lambda name=name: remove(first, name), "a deletion")
            list(reads)
            yield name
