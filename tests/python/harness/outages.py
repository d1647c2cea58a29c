"""Clients that write every kind of data until their nodes go away, and then count what is missing."""

import concurrent.futures
import contextlib
import http.client
import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator

from harness import resp
from harness.services import BUL, DETECTOR, Services
from harness.testbed import wait_until

# A write that was acknowledged without a sync may be lost if the power fails this soon after it.
UNSYNCED_SECONDS = 1.0


def _credentials(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}"} if token else {}


class Doors:
    """A node's addresses, with a new connection for each call."""

    def __init__(
        self, http_address: str, admin: str, redis_port: int = 0, services: str | None = None, *, token: str = "", admin_token: str = ""
    ) -> None:
        self.http, self.admin, self.redis_port = http_address, admin, redis_port
        self.services = services and Services(services)
        self.credentials = _credentials(token)
        self._admin_credentials = _credentials(admin_token)

    @classmethod
    def of(cls, node) -> "Doors":
        return cls(node.http, node.admin, resp.port(node), node.doors.get("integration_system"))

    def call(self, method: str, path: str, body: object = None, *, is_admin: bool = False) -> tuple[int, bytes]:
        with contextlib.closing(http.client.HTTPConnection(self.admin if is_admin else self.http, timeout=60)) as connection:
            content = body if body is None or isinstance(body, bytes) else json.dumps(body)
            credentials = self._admin_credentials if is_admin else self.credentials
            connection.request(method, path, content, {"content-type": "application/json"} | credentials)
            response = connection.getresponse()
            return response.status, response.read()

    def redis(self, *commands: list) -> list[bytes]:
        with resp.Raw(self.redis_port) as client:
            return client.pipeline(commands)


class Kind:
    """`write` returns whether a name's data was acknowledged, and `has` whether it is there; `None` if the node cannot tell yet."""

    def __init__(self, write: Callable[[Doors, str], bool], has: Callable[[Doors, str], bool | None], *, is_synced: bool = True) -> None:
        self.write, self.has, self.is_synced = write, has, is_synced


def _put(doors: Doors, name: str, query: str = "") -> bool:
    return doors.call("PUT", f"/v1/kv/entries/{name}{query}", name.encode())[0] == 200


def _has_entry(doors: Doors, name: str) -> bool | None:
    status, value = doors.call("GET", f"/v1/kv/entries/{name}")
    return value == name.encode() if status in (200, 404) else None


def _lacks_entry(doors: Doors, name: str) -> bool | None:
    return {404: True, 200: False}.get(doors.call("GET", f"/v1/kv/entries/{name}")[0])


def _set(doors: Doors, name: str) -> bool:
    return doors.redis(*(["SET", key, name] for key in _keys(name))) == [b"+OK\r\n"] * len(_keys(name))


def _keys(name: str) -> list[str]:
    return [f"{name}-{index}" for index in range(8)]


def _has_keys(doors: Doors, name: str) -> bool | None:
    replies = doors.redis(*(["GET", key] for key in _keys(name)))
    return None if any(reply.startswith(b"-") for reply in replies) else all(name.encode() in reply for reply in replies)


def _transact(doors: Doors, name: str) -> bool:
    return doors.redis(["MULTI"], *(["SET", key, name] for key in _keys(name)), ["EXEC"])[-1].startswith(b"*8")


def _has_field(doors: Doors, name: str) -> bool | None:
    return {b":1\r\n": True, b":0\r\n": False}.get(doors.redis(["HEXISTS", "hash", name])[0])


def _grant(doors: Doors, name: str) -> bool:
    return doors.call("POST", "/v1/tokens", {"name": name, "scopes": ["default:read"]}, is_admin=True)[0] < 300


def _has_token(doors: Doors, name: str) -> bool | None:
    status, tokens = doors.call("GET", "/v1/tokens", is_admin=True)
    return f'"{name}"'.encode() in tokens if status == 200 else None


def _stored(method: str, path: str, body: Callable[[str], object]) -> Callable[[Doors, str], bool]:
    return lambda doors, name: doors.services.send(path.format(name), body(name), method, **doors.credentials).status < 300


def _served(path: str) -> Callable[[Doors, str], bool | None]:
    def has(doors: Doors, name: str) -> bool | None:
        response = doors.services.send(path.format(name), **doors.credentials)
        return name.encode() in response.body and response.status == 200 if response.status in (200, 404) else None

    return has


def _take_reference(doors: Doors, name: str) -> bool | None:
    """Deletes it, because a service can have only a few."""
    return {200: True, 404: False}.get(doors.services.send(f"{BUL}/references/{name}", None, "DELETE", **doors.credentials).status)


CORPUS = f"{DETECTOR}/corpus/documents"
KINDS = {
    "entry": Kind(_put, _has_entry),
    "entry-ack-all": Kind(lambda doors, name: _put(doors, name, "?ack=all"), _has_entry, is_synced=False),
    "deletion": Kind(lambda doors, name: _put(doors, name) and doors.call("DELETE", f"/v1/kv/entries/{name}")[0] == 200, _lacks_entry),
    "redis-set": Kind(_set, _has_keys, is_synced=False),
    "redis-hash": Kind(lambda doors, name: doors.redis(["HSET", "hash", name, 1]) == [b":1\r\n"], _has_field, is_synced=False),
    "redis-transaction": Kind(_transact, _has_keys),
    "token": Kind(_grant, _has_token),
}
HTTP_KINDS = {name: kind for name, kind in KINDS.items() if not name.startswith("redis")}
WORK = {
    "reference": Kind(_stored("PUT", f"{BUL}/references/{{}}", lambda name: {"content": name}), _take_reference),
    "corpus": Kind(_stored("POST", CORPUS, lambda name: {"documents": [{"id": name, "content": name}]}), _served(f"{CORPUS}/{{}}")),
}


class Load:
    def __init__(self, kinds: dict[str, Kind]) -> None:
        self._kinds = kinds
        self._numbers = itertools.count()
        # For each kind, the time at which each name was acknowledged.
        self._acknowledged: dict[str, dict[str, float]] = {kind: {} for kind in kinds}

    @property
    def count(self) -> int:
        return sum(map(len, self._acknowledged.values()))

    @contextlib.contextmanager
    def running(self, nodes: list[Doors], writes: int) -> Iterator[None]:
        """Enters the block once each kind has had so many writes, and goes on writing until it ends."""
        done = threading.Event()
        targets = {kind: len(names) + writes for kind, names in self._acknowledged.items()}

        def write(kind: str) -> None:
            for doors in itertools.takewhile(lambda _: not done.is_set(), itertools.cycle(nodes)):
                name = f"{kind}-{next(self._numbers):06}"
                with contextlib.suppress(OSError, http.client.HTTPException):
                    if self._kinds[kind].write(doors, name):
                        self._acknowledged[kind][name] = time.monotonic()
                        continue
                done.wait(0.05)

        with concurrent.futures.ThreadPoolExecutor(len(self._kinds)) as pool:
            writers = pool.map(write, self._kinds)
            try:
                for kind, target in targets.items():
                    wait_until(lambda kind=kind, target=target: len(self._acknowledged[kind]) >= target, f"writes of {kind}", 120)
                yield
            finally:
                done.set()
            list(writers)

    def excuse_unsynced(self, power_cut_at: float) -> None:
        """Forgets the writes that were not promised to outlast a power cut at this time."""
        for kind, names in self._acknowledged.items():
            if not self._kinds[kind].is_synced:
                self._acknowledged[kind] = {name: at for name, at in names.items() if at < power_cut_at - UNSYNCED_SECONDS}

    def lost(self, doors: Doors) -> list[str]:
        """The names that are missing. Each name is checked once."""
        lost = []
        for kind, names in self._acknowledged.items():
            for name in names:
                has = self._kinds[kind].has
                if not wait_until(lambda has=has, name=name: [it for it in [has(doors, name)] if it is not None], name, 120)[0]:
                    lost.append(name)
            names.clear()
        return lost
