"""What the services keep of their users' work: across restarts, when they are cleared, and when they are full."""

import functools
import io
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import openpyxl
import pytest
from harness import launcher, nodes, persistence, testbed
from harness.services import AGENTS, BUL, DETECTOR, EXPORT, GAMMA, SETTINGS, Services, local_cluster, picture
from model_server import ModelServer, Reply, stream

CLEAR = "/api/v1/kv-cache/clear"
PRICES = "queso;año\n48 €;2027\n"
TABLE = "# Presupuesto\n\nEste es el presupuesto de la empresa.\n\n| Importe | Fecha |\n|---|---|\n| $180,000 | 03/04/2027 |"


@pytest.fixture(scope="module")
def services(binary, model):
    with testbed.start_node(binary, SETTINGS, arguments=["--model", model.url]) as node:
        yield Services.of(node)


def writing(name, description="", **fields):
    return {"name": name, "step_type": "document_generation", "parameters": {"title": name, "description": description}} | fields


def workflow(services, *steps):
    return f"{AGENTS}/workflows/{services.json(f'{AGENTS}/workflows', {'name': 'Offer', 'steps': steps})['workflow_id']}"


def export(services, content):
    return services.send(f"{EXPORT}/export", {"content": {"title": "Site", "sections": [{"content": content}]}, "format": "html"})


def store_work(services, model):
    """Stores work of each kind, and returns the paths that read it, with their responses."""
    model.play(stream({"content": TABLE}))
    services.json(f"{BUL}/references/prices", {"content": PRICES}, "PUT")
    services.json(f"{DETECTOR}/corpus/documents/prices", {"content": PRICES}, "PUT")
    document = services.document({"query": "Plan a shop", "format": "docx"})
    exported = services.ended(f"{EXPORT}/export/{export(services, picture(90)).json()['task_id']}/status")
    content = services.json(f"{GAMMA}/content/generate", {"content_type": "email", "topic": "Cheese"})
    assert [response["expires_at"] for response in (document, exported, content)] == [None] * 3
    paths = [document["download_url"], exported["file_path"], content["download_url"]]
    paths += [f"{BUL}/references", f"{DETECTOR}/corpus/documents/prices", workflow(services, writing("offer"))]
    work = read_work(services, paths)
    assert len(work[exported["file_path"]]) == exported["file_size"]
    return work


def read_work(services, paths):
    responses = {path: services.send(path) for path in paths}
    assert {response.status for response in responses.values()} == {200}, responses
    return {path: response.json()["data"] if "corpus" in path else response.body for path, response in responses.items()}


def test_a_node_with_a_data_folder_keeps_all_work_through_a_kill(binary, model, tmp_path):
    with testbed.start_node(binary, SETTINGS, arguments=["--model", model.url, "--data", str(tmp_path)]) as node:
        work = store_work(Services.of(node), model)
        testbed.kill(node)
        node.start()
        services = Services.of(node)
        assert read_work(services, work) == work
        (content,) = (path for path in work if path.startswith(GAMMA))
        services.json(content.removesuffix("/html"), method="DELETE")
        assert services.send(content).status == 404
    assert "name a new folder" in launcher.refusal(binary, "--nodes", "2", "--data", tmp_path)


def test_a_local_cluster_with_a_data_folder_keeps_all_work(binary, model, tmp_path):
    arguments = ["--model", model.url, "--data", tmp_path, "--set=limits.rates=false"]
    with local_cluster(binary, 3, *arguments) as (first, *_):
        work = store_work(first, model)
    for flags, hint in [(["--nodes", "2"], "as many nodes"), ([], "add --nodes")]:
        assert hint in launcher.refusal(binary, *flags, "--data", tmp_path)
    with local_cluster(binary, 3, *arguments) as (*_, last):
        testbed.wait_until(lambda: all(last.send(path).status != 503 for path in work), "the slots to be served")
        assert read_work(last, work) == work


@pytest.mark.parametrize("computed", ["/computed", ""])
def test_clearing_keeps_the_work_or_reports_it(binary, model, computed):
    group = {name: own | {"share_group": "all"} for name, own in SETTINGS["services"].items()}
    settings = SETTINGS | {"services": group}
    with testbed.start_node(binary, settings, arguments=["--model", model.url]) as node:
        services = Services.of(node)
        work = store_work(services, model)
        order = functools.partial(services.document, {"query": "Plan a shop"}, cache_control="max-stale")
        order()
        for path in (CLEAR, f"{DETECTOR}/cache/clear"):
            assert order()["result"]["cache_hit"]
            services.json(path + computed, {})
            assert not order()["result"]["cache_hit"]
        assert read_work(services, work) == work

        deleted = services.json(f"{CLEAR}/all", {})["deleted_work"]
        assert {name: {kind: count for kind, count in counts.items() if count} for name, counts in deleted.items()} == {
            "bul": {"tasks": 6, "references": 1},
            "business_agents": {"workflows": 1},
            "content_redundancy": {"corpus_documents": 1},
            "export_ia": {"tasks": 1},
            "gamma_app": {"results": 1},
        }
        assert [path for path in work if services.send(path).status != 404] == [f"{BUL}/references"]


def test_cleared_blocks_return_neither_from_a_disk_nor_with_a_member(binary):
    names = [f"block-{number}" for number in range(600)]
    settings = persistence.settings(4 << 20, 64 << 20) | {"services": {"other": {}}}
    with testbed.start_cluster(binary, 3, settings) as cluster:
        first, _, last = map(persistence.loaded, cluster.nodes)
        for service in ("default", "other"):
            persistence.Api(first, service).store(names)
        assert persistence.Api(first).entry("PUT", "order?class=kept", b"paid")[0] < 300
        persistence.stop(last)
        status, cleared = first.post(f"{CLEAR}/computed", {})
        assert (status, len(cleared["pending_nodes"]), cleared["blocks"] > 0) == (200, 1, True)
        persistence.start(last)
        persistence.restart(first)
        testbed.wait_until(lambda: len(persistence.Api(last, "other").read(names)) == len(names), "the other service's blocks")
        assert persistence.Api(last).read(names) == {}
        assert persistence.Api(last).entry("GET", "order") == (200, b"paid")


def test_a_full_store_refuses_orders_and_keeps_those_that_it_accepted(binary):
    with testbed.start_node(binary, SETTINGS | {"cache": {"entry_bytes_max": "2MiB"}}) as node:
        services = Services.of(node)
        services.json(f"{BUL}/processor/stop", {})
        waiting = services.json(f"{BUL}/query", {"query": "Plan a shop", "max_length": 2})["task_id"]
        responses = [export(services, picture(150)) for _ in range(20)]
        assert (responses[-1].status, "cache.entry_bytes_max" in responses[-1].json()["hint"]) == (507, True)
        accepted = [f"{EXPORT}/export/{it.json()['task_id']}" for it in responses if it.status == 202]
        assert len(accepted) > 10
        assert {services.send(services.ended(f"{path}/status")["file_path"]).status for path in accepted} == {200}
        services.json(f"{BUL}/processor/start", {})
        assert services.ended(f"{BUL}/tasks/{waiting}")["status"] == "completed"
        for path in accepted[:2]:
            services.json(path, method="DELETE")
        assert export(services, picture(150)).status == 202


def test_no_service_takes_the_space_that_anothers_open_orders_need(binary):
    with testbed.start_node(binary, SETTINGS | {"cache": {"entry_bytes_max": "1MiB"}}) as node:
        services = Services.of(node)
        services.json(f"{BUL}/processor/stop", {})
        orders = [services.send(f"{BUL}/query", {"query": "word " * 3900}) for _ in range(40)]
        added = [services.send(f"{DETECTOR}/corpus/documents/{number}", {"content": "word " * 2000}, "PUT") for number in range(30)]
        assert [it.status for it in (orders[-1], added[0], added[-1])] == [507, 200, 507]
        # A node leaves out a check that its shards do not answer in time.
        testbed.wait_until(lambda: b"work_store_full" in node.get("/v1/overview", "admin")[1], "the finding")
        assert services.json(f"{BUL}/tasks/{orders[0].json()['task_id']}", method="DELETE")["status"] == "cancelled"


def test_old_documents_are_listed_found_corrected_and_deleted(binary, model):
    # The ended list holds an eighth of this: six of these documents.
    settings = SETTINGS | {"cache": {"entry_bytes_max": "1MiB", "work_retention": "7d"}}
    with testbed.start_node(binary, settings, arguments=["--model", model.url]) as node:
        services = Services.of(node)
        model.play(stream({"content": "# Draft\n\n" + "Sure thing. " * 1500}, reason="length"))
        ids = [services.document({"query": f"Letter n{number}x", "format": "txt"})["task_id"] for number in range(12)]

        def listed():
            pages = [services.json(f"{BUL}/documents?limit=7&page={page}")["documents"] for page in (1, 2)]
            return [document["task_id"] for page in pages for document in page][::-1]

        testbed.wait_until(lambda: listed() == ids, "the list to have every document")
        (oldest,) = services.json(f"{BUL}/search?q=n0x")["results"]
        edited = services.json(f"{BUL}/documents/{ids[0]}", {"content": "# Offer\n\nForty **wheels**."}, "PUT")
        assert (edited["title"], edited["expires_at"] > oldest["expires_at"]) == ("Offer", True)
        file = services.send(f"{BUL}/documents/{ids[0]}/download")
        assert (b"Forty wheels." in file.body, len(file.body), file.warnings) == (True, edited["file_size"], [])
        assert services.send(f"{BUL}/tasks/{ids[0]}?only_open=true", method="DELETE").status == 409
        services.json(f"{BUL}/tasks/{ids[0]}", method="DELETE")
        assert (listed(), services.json(f"{BUL}/documents?limit=1")["total"]) == (ids[1:], 11)


def reads_during(reader, path, change):
    """Returns the responses that four clients get for a path while `change` runs."""
    changed = threading.Event()

    def read():
        responses = [reader.send(path)]
        while not changed.is_set():
            responses.append(reader.send(path))
        return responses

    with ThreadPoolExecutor(4) as pool:
        clients = [pool.submit(read) for _ in range(4)]
        try:
            change()
        finally:
            changed.set()
    return [response for client in clients for response in client.result()]


@pytest.mark.parametrize(("method", "collection", "statuses"), [("PUT", "documents", {200}), ("DELETE", "tasks", {200, 404})])
def test_a_read_during_a_change_gets_one_version_of_a_document(binary, model, method, collection, statuses):
    # A text of this length is stored in chunks, which the change deletes.
    filler = "Sure thing. " * 1500
    model.play(stream({"content": f"# Draft\n\n{filler}"}))
    body = {"content": f"# Offer\n\n{filler}"} if method == "PUT" else None
    with local_cluster(binary, 3, "--model", model.url, "--set=limits.rates=false") as (writer, reader, _):
        ids = [writer.document({"query": f"Letter {number}", "format": "txt"})["task_id"] for number in range(60)]
        testbed.wait_until(lambda: writer.json(f"{BUL}/stats")["open_tasks"] == 0, "every task to leave the index")
        for task_id in ids:
            change = functools.partial(writer.json, f"{BUL}/{collection}/{task_id}", body, method)
            for response in reads_during(reader, f"{BUL}/tasks/{task_id}", change):
                assert response.status in statuses, response
                if response.status == 200:
                    document = response.json()["result"]
                    assert document["content"].splitlines()[0] == f"# {document['title']}"


def test_only_the_callers_locale_decides_an_amount(services, model):
    def cells(link):
        file = services.send(link)
        row = openpyxl.load_workbook(io.BytesIO(file.body)).active[2]
        return [str(cell.value)[:10] for cell in row], len(file.warnings)

    model.play(stream({"content": TABLE}))
    order = {"query": "Redacta el presupuesto de la empresa para este año", "format": "xlsx"}
    guessed = services.document(order)["download_url"]
    assert cells(guessed) == (["$180,000", "03/04/2027"], 1)
    content = services.json(f"{GAMMA}/content/generate", {"content_type": "report", "topic": order["query"], "output_format": "xlsx"})
    assert cells(content["download_url"]) == cells(guessed)
    named = [services.document(order | {"language": "es-MX"}), services.document(order, accept_language="es-MX,es;q=0.9")]
    for link in (f"{guessed}?language=es-MX", f"{content['download_url']}?language=es-MX", *(it["download_url"] for it in named)):
        assert cells(link) == (["180000", "2027-04-03"], 0)


def test_each_run_passes_whole_texts_and_names_what_it_lacked(services, model):
    path = workflow(services, writing("draft", "To {{ customer }}", next_steps=["copy"]), writing("copy", "{{ steps.draft.output.text }}"))
    contract = "A clause. " * 2000 + "The last one."
    model.play(stream({"content": contract}))
    assert "`customer` has no value" in services.send(f"{path}/execute", {"inputs": {"custmer": "Ana"}}).json()["detail"]
    first = services.json(f"{path}/execute", {"inputs": {"customer": "Eva", "source": "form"}})
    assert "`source`" in first["warnings"][0]
    assert services.ended(f"{path}/status")["status"] == "completed"
    assert contract in json.loads(model.bodies[-1])["messages"][-1]["content"]

    model.play(stream({"content": contract * 4}))
    second = services.json(f"{path}/execute", {"inputs": {"customer": "Ana"}})
    error = services.ended(f"{path}/status")["error"]
    assert (error["code"], "`draft`" in error["detail"]) == ("outputs_too_large", True)
    earlier = f"/status?execution_id={first['execution_id']}"
    assert services.json(path + earlier)["steps"]["copy"]["output"]["text"] == contract
    assert services.send(workflow(services, writing("other")) + earlier).status == 404
    services.json(f"{AGENTS}/documents/{second['execution_id']}", method="DELETE")
    assert services.json(f"{path}/status")["status"] == "expired"


def test_text_files_are_stored_as_people_save_them_and_others_name_a_converter(services, tmp_path):
    def curl(path, *arguments):
        command = ["curl", "--silent", "--noproxy", "*", *arguments, f"http://{services.address}{path}"]
        return json.loads(subprocess.check_output(command, cwd=tmp_path))

    for encoding in ("utf-8-sig", "utf-16", "cp1252"):
        (tmp_path / encoding).write_bytes(PRICES.replace("\n", "\r\n").encode(encoding))
    reference = f"{GAMMA}/references/prices"
    named = ["-T", "cp1252", "-H", "content-type: text/csv; charset=windows-1252"]
    for arguments in (["-T", "utf-16"], ["-X", "PUT", "-F", "file=@utf-8-sig"], named):
        assert curl(reference, *arguments)["total"] == 1
        assert services.json(f"{GAMMA}/references")["references"][0]["content"] == PRICES
        services.json(reference, method="DELETE")
    for charset, cause in [("", "`prices`: no es UTF-8 válido en la línea 1"), ("; charset=ansi", "desconocida `ansi`")]:
        refusal = services.send(reference, PRICES.encode("cp1252"), "PUT", content_type=f"text/csv{charset}", accept_language="es").json()
        assert cause in refusal["detail"] and "CSV UTF-8" in refusal["hint"]
    for damaged in (PRICES.encode() + "ñ".encode()[:1], "Müller".encode("cp850"), "Товар".encode("cp1251"), "商品".encode("gbk")):
        assert "CSV UTF-8" in services.send(reference, damaged, "PUT", content_type="text/plain").json()["hint"]
    for body, hint in [(b"%PDF-1.7", "pdftotext"), (b"PK\3\4", "pandoc"), (b'{"content": "a"}', "application/json")]:
        response = services.send(reference, body, "PUT", content_type="text/plain")
        assert (response.status, hint in response.json()["hint"]) == (415, True)

    corpus = f"{DETECTOR}/corpus/documents"
    assert curl(corpus, "-F", "file=@utf-16", "-F", "file=@utf-8-sig;filename=año.csv")["data"]["added"] == 2
    assert curl(f"{corpus}/third", "-T", "utf-16")["data"]["added"] == 1
    pages = [services.json(f"{corpus}?limit=2&page={page}")["data"] for page in (1, 2)]
    assert (sorted(it["id"] for page in pages for it in page["documents"]), pages[0]["total"]) == (["año.csv", "third", "utf-16"], 3)
    assert len(curl(f"{DETECTOR}/corpus/search", "--data-binary", "@utf-16")["data"]["matches"]) == 3


def test_a_prompt_that_is_too_long_names_the_references(services, model):
    model.play(Reply({"error": {"message": "The maximum context length is 2048"}}, 400))
    for prefix in (BUL, GAMMA):
        services.json(f"{prefix}/references/manual", {"content": "Long."}, "PUT")
    errors = [services.document({"query": "Thanks"})["error"]]
    errors.append(services.send(f"{GAMMA}/content/generate", {"content_type": "email", "topic": "Thanks"}).json())
    for prefix in (BUL, GAMMA):
        services.json(f"{prefix}/references/manual", method="DELETE")
    assert ['reference documents "manual"' in error["detail"] for error in errors] == [True, True]


def test_the_health_check_and_a_waiting_order_say_that_the_model_is_down(binary):
    address = ("127.0.0.1", nodes.free_ports(1)[0])
    gone = ModelServer("m", address=address)
    with testbed.start_node(binary, SETTINGS, arguments=["--model", gone.url]) as node:
        services = Services.of(node)
        assert services.json("/health")["status"] == "healthy"
        gone.shutdown()
        gone.server_close()
        testbed.wait_until(lambda: services.json("/health")["status"] == "degraded", "the health check to notice")
        assert Services(node.doors["export_ia"]).json("/health")["status"] == "healthy"
        path = f"{BUL}/tasks/{services.json(f'{BUL}/query', {'query': 'Plan a shop'})['task_id']}"
        assert "model server is down" in services.json(path)["warnings"][0]
        with testbed.paused(node):
            back = ModelServer("m", address=address)
            back.play(stream({"content": "Cheese."}))
        with back:
            status = services.ended(path)
            back.shutdown()
        assert (status["status"], status["warnings"]) == ("completed", [])
