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
