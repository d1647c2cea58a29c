"""The node's metrics, as the Prometheus project's own parser reads them."""

from prometheus_client.parser import text_string_to_metric_families


def test_every_family_is_whole_and_latency_has_quantiles_and_buckets(node):
    status, text = node.get("/metrics", "admin")
    assert status == 200
    parsed = list(text_string_to_metric_families(text.decode()))
    families = {family.name: family for family in parsed}
    # The parser puts a sample that does not belong to its family into a new one, without help text.
    assert [family.name for family in parsed if family.type == "unknown" and not family.documentation] == []
    assert any("quantile" in sample.labels for sample in families["kv_cache_latency_seconds"].samples)
    assert families["kv_cache_latency_seconds_bucket"].samples[-1].labels == {"le": "+Inf"}


def test_histograms_keep_their_bounds(node):
    assert node.get("/v1/kv/entries/absent")[0] == 404
    _, text = node.get("/metrics", "admin")
    families = {family.name: family for family in text_string_to_metric_families(text.decode())}
    bounds = {sample.labels["le"] for sample in families["ultrakv_http_request_duration_seconds"].samples if "le" in sample.labels}
    assert "+Inf" in bounds
    assert sorted(map(float, bounds))[:-1] == [1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60]
