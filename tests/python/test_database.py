"""`DATABASE_URL`: usage and audit records in a real PostgreSQL, also when it is down, hangs or loses replies."""

import concurrent.futures
import contextlib
import http.client
import socket
import uuid

import postgres
import programs
import pytest
from harness import testbed
from harness.testbed import metric, wait_until

REQUESTS = "SELECT coalesce(sum(requests), 0) AS requests, (SELECT count(*) FROM ultrakv_audit) AS audit FROM ultrakv_usage"


@pytest.fixture(scope="module")
def server():
    if not postgres.programs():
        programs.missing("PostgreSQL")
    with contextlib.closing(postgres.Server()) as server:
        yield server


@pytest.fixture
def start(binary, tmp_path):
    """Starts nodes with a DATABASE_URL. Afterwards, no log may hold the password."""
    started = []

    def start(url):
        variables = tmp_path / f"{uuid.uuid4()}.env"
        variables.write_text(f"DATABASE_URL={url}\n")
        node = testbed.start_node(binary, {"log": {"level": "debug"}}, arguments=["--env-file", variables])
        started.append(node)
        return node

    yield start
    for node in started:
        node.close()
    assert not any(postgres.PASSWORD in node.log.read_text() for node in started)


def connected(node):
    wait_until(lambda: metric(node, "ultrakv_database_up"), "the database")
    return node


def logs(node, text):
    wait_until(lambda: text in node.log.read_text(), text)


def work(node):
    """One inference request, and one audited request. Returns the first one's metadata, and the second one's id."""
    status, body = node.post("/api/v1/kv-cache/process", {"text": "Once upon a time", "max_length": 2, "temperature": 0})
    assert status == 200
    connection = http.client.HTTPConnection(node.admin, timeout=120)
    connection.request("DELETE", "/v1/pins", '{"keys": ["a"]}', {"content-type": "application/json"})
    response = connection.getresponse()
    assert response.status == 200
    return body["metadata"], response.headers["x-request-id"]


def test_nodes_migrate_once_and_their_records_add_up(server, start):
    url = server.new_database()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        first, second = map(connected, pool.map(start, [url, url.replace("postgresql:", "postgresql+asyncpg:")]))
    metadata, ids = zip(*map(work, [first, first, second]), strict=True)
    # What was not written yet is written at shutdown.
    for node in (first, second):
        node.close()
        assert "cannot write to the database" not in node.log.read_text()
    assert server.rows(url, "SELECT version FROM ultrakv_migrations") == [{"version": 1}]
    expected = {"requests": 3, "errors": 0, "response_hits": 1, "prefix_hits": 0, "route_requests": 0}
    expected |= {f"tokens_{kind}": sum(item[f"{kind}_tokens"] for item in metadata) for kind in ("reused", "computed")}
    expected["tokens_generated"] = 2 * metadata[0]["completion_tokens"]
    sums = ", ".join(f"sum({name}) AS {name}" for name in expected)
    recent = "service = 'default' AND now() - hour BETWEEN '0' AND '70 minutes'"
    assert server.rows(url, f"SELECT {sums} FROM ultrakv_usage WHERE {recent}") == [expected]
    audit = server.rows(url, "SELECT * FROM ultrakv_audit WHERE now() - at BETWEEN '0' AND '10 minutes' ORDER BY at")
    assert [row["request_id"] for row in audit] == list(ids)
    assert {(row["listener"], row["method"], row["route"], row["status"], row["outcome"]) for row in audit} == {
        ("admin", "DELETE", "/v1/pins", 200, "allowed")
    }


def test_records_outlast_an_outage(server, start):
    url = server.new_database()
    node = connected(start(url))
    work(node)
    server.stop()
    try:
        wait_until(lambda: not metric(node, "ultrakv_database_up"), "the outage to show")
        work(node)
    finally:
        server.start()
    wait_until(lambda: server.rows(url, REQUESTS) == [{"requests": 2, "audit": 2}], "the records")
    assert metric(node, "ultrakv_database_lost_total") == 0


def test_a_write_whose_reply_is_lost_counts_once(server, start):
    url, relay = server.new_database(), postgres.Relay(server.port, ["ultrakv_usage_by_run", "ultrakv_audit"])
    with relay.listener:
        node = connected(start(url.replace(f":{server.port}/", f":{relay.port}/") + "?sslmode=disable"))
        work(node)
        wait_until(lambda: not relay.uncut, "both replies to be lost")
        work(node)
        node.close()
    assert server.rows(url, REQUESTS) == [{"requests": 2, "audit": 2}]


def test_a_database_that_hangs_delays_no_request_and_not_the_shutdown(start):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = start(f"postgresql://owner:{postgres.PASSWORD}@127.0.0.1:{silent.getsockname()[1]}/app")
        work(node)
        node.close()
    assert node.process.returncode == 0
    assert "the last records may be missing" in node.log.read_text()


def test_a_newer_schema_is_left_alone(server, start):
    url = server.new_database()
    server.execute(url, "CREATE TABLE ultrakv_migrations (version integer); INSERT INTO ultrakv_migrations VALUES (1000)")
    node = start(url)
    logs(node, "the schema has version 1000")
    work(node)
    assert server.rows(url, "SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == [{"tablename": "ultrakv_migrations"}]


@pytest.mark.parametrize(
    ("host", "options", "error"),
    [
        ("127.0.0.1", "sslmode=require", None),
        ("127.0.0.1", "sslmode=verify-full&sslrootcert={own}", None),
        ("elsewhere", "sslmode=verify-ca&sslrootcert={own}", None),
        ("elsewhere", "sslmode=verify-full&sslrootcert={own}", "not valid for name"),
        ("127.0.0.1", "sslmode=require&sslrootcert={other}", "invalid peer certificate"),
    ],
)
def test_sslmode(server, start, tmp_path, host, options, error):
    url, other = server.new_database(), testbed.certificate(tmp_path)[0]
    node = start(f"{url.replace('127.0.0.1', host)}?hostaddr=127.0.0.1&{options.format(own=server.certificate, other=other)}")
    if error:
        logs(node, error)
    else:
        connected(node)
        query = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'ultrakv'"
        assert server.rows(url, f"{query} AND datname = current_database()") == [{"ssl": True}]


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("sqlite:///./app.db", "only PostgreSQL is supported"),
        (f"postgresql://USER:{postgres.PASSWORD}@127.0.0.1:PORT/DATABASE", "database.url cannot be used"),
    ],
)
def test_a_url_that_cannot_be_used_does_not_stop_the_node(start, url, message):
    node = start(url)
    logs(node, message)
    work(node)
