"""Each alert fires on its symptom, and none fires on a healthy node, according to `promtool test rules`."""

import subprocess

import programs
import yaml
from harness import common

RULES = common.ROOT / "deploy/prometheus/alerts.yml"
# In promtool's notation, one sample a minute for 25 hours.
N = 1500
HEALTHY = {
    'up{job="ultrakv",instance="a"}': f"1x{N}",
    'up{job="ultrakv",instance="b"}': f"1x{N}",
    'ultrakv_process_latency_seconds_bucket{le="1"}': f"0+600x{N}",
    'ultrakv_process_latency_seconds_bucket{le="5"}': f"0+600x{N}",
    'ultrakv_process_latency_seconds_bucket{le="+Inf"}': f"0+600x{N}",
    "system_errors_total": f"0+1x{N}",
    'kv_cache_requests_total{status="hit"}': f"0+480x{N}",
    'kv_cache_requests_total{status="miss"}': f"0+120x{N}",
    "kv_cache_cache_misses_total": f"0+120x{N}",
    "kv_cache_hit_rate": f"0.8x{N}",
    "kv_cache_memory_usage_ratio": f"0.8x{N}",
    "ultrakv_generations_queued": f"0x{N}",
    "ultrakv_uptime_seconds": f"0+60x{N}",
    'ultrakv_scheduled_backups_total{outcome="done"}': f"0x360 1x{N}",
    'up{job="ultrakv",instance="c",app_kubernetes_io_component="blocks"}': "1x2 0x5 stale",
    'ultrakv_engine_tokens_total{result="hit"}': f"0+600x{N}",
    'ultrakv_engine_tokens_total{result="miss"}': f"0+600x{N}",
    'ultrakv_binary_requests_total{code="ok"}': f"0+600x{N}",
    'ultrakv_binary_fallbacks_total{reason="absent"}': f"0+12x2 24x{N}",
    'ultrakv_tasks_ended_total{kind="document",status="completed"}': f"0+20x{N}",
    'ultrakv_tasks_ended_total{kind="document",status="failed"}': f"0+1x{N}",
    'ultrakv_tasks_ended_total{kind="delivery",status="failed"}': f"0+1x{N}",
    "ultrakv_ready": f"1x{N}",
    'ultrakv_http_requests_total{status="503",route="/readyz"}': f"0+60x{N}",
    "ultrakv_raft_is_leader": f"1x{N}",
    'ultrakv_cluster_limit_used{limit="members"}': f"900x{N}",
    'ultrakv_cluster_limit_max{limit="members"}': f"1024x{N}",
    'ultrakv_cache_lost_timestamp_seconds{store="memory",reason="missing"}': f"-3600x{N}",
    "ultrakv_memory_folder_deleted": f"0x{N}",
    "ultrakv_disk_ready": f"1x{N}",
    "ultrakv_entry_log_ready": f"1x{N}",
    "ultrakv_certificate_expiry_timestamp_seconds": f"{365 * 86400}x{N}",
}
# The alert, the minute at which it alone fires, and the series that differs from a healthy node's.
SYMPTOMS = [
    ("SystemDown", 2, 'up{job="ultrakv",instance="b"}', "0x30"),
    ("CriticalLatency", 10, 'ultrakv_process_latency_seconds_bucket{le="1"}', "0+60x30"),
    ("HighErrorRate", 10, "system_errors_total", "0+12x30"),
    ("LowCacheHitRate", 20, 'kv_cache_requests_total{status="hit"}', "0+100x30"),
    ("HighMemoryUsage", 11, "kv_cache_memory_usage_ratio", "0.95x30"),
    ("LowThroughput", 20, "ultrakv_generations_queued", "3x30"),
    ("CacheWarmingRecommended", 10, "kv_cache_hit_rate", "0.1x30"),
    ("BackupPending", N, 'ultrakv_scheduled_backups_total{outcome="done"}', f"0x{N}"),
    ("EngineHitsFell", 20, 'ultrakv_engine_tokens_total{result="hit"}', "0x30"),
    ("EngineHitsFell", 150, 'ultrakv_engine_tokens_total{result="hit"}', "0+600x120 72000+60x40"),
    ("EngineRequestsRefused", 15, 'ultrakv_binary_requests_total{code="busy"}', "0+12x30"),
    ("EnginesOnTcp", 20, 'ultrakv_binary_fallbacks_total{reason="denied"}', "0+12x30"),
    ("TasksFailing", 10, 'ultrakv_tasks_ended_total{kind="export",status="failed"}', "0x5 1x25"),
    ("NodesMissing", 15, 'up{job="ultrakv",instance="b"}', "1x5 stale"),
    ("NodeNotReady", 6, "ultrakv_ready", "0x30"),
    ("CacheLost", 55, 'ultrakv_cache_lost_timestamp_seconds{store="disk",reason="unknown_log"}', "_ 60x60"),
    ("MemoryFolderDeleted", 1, "ultrakv_memory_folder_deleted", "1x30"),
    ("NoLeader", 2, "ultrakv_raft_is_leader", "0x30"),
    ("DiskTierFailing", 11, "ultrakv_disk_ready", "0x30"),
    ("DiskTierFailing", 11, "ultrakv_disk_folders_failed", "1x30"),
    ("DiskTierFailing", 11, "ultrakv_entry_log_ready", "0x30"),
    ("DiskFolderFailing", 11, 'ultrakv_disk_folder_ready{folder="/mnt/nvme0"}', "0x30"),
    ("BackupFailing", 25, 'ultrakv_scheduled_backups_total{outcome="failed"}', "0x5 1x9 2x15"),
    ("DiskErrors", 10, "ultrakv_disk_write_errors_total", "0x5 1x25"),
    ("DiskErrors", 10, "ultrakv_disk_damaged_blocks_total", "0x5 1x25"),
    ("DiskErrors", 10, "ultrakv_entry_log_errors_total", "1x30"),
    ("DiskTooSlow", 20, "ultrakv_disk_dropped_blocks_total", "0+9x30"),
    ("RequestsFailing", 10, 'ultrakv_http_requests_total{status="507",route="/v1/kv/entries/{name}"}', "0+12x30"),
    ("GpuFailing", 1, "ultrakv_gpu_ready", "0x30"),
    ("GpuFailing", 10, "ultrakv_gpu_out_of_memory_total", "0x5 1x25"),
    ("GpuFailing", 10, "ultrakv_gpu_damaged_blocks_total", "0x5 1x25"),
    ("UpstreamDown", 6, "ultrakv_outbound_circuit_open", "1x30"),
    ("UpstreamDown", 6, "ultrakv_database_up", "0x30"),
    ("ClusterLimitNear", 6, 'ultrakv_cluster_limit_used{limit="members"}', "930x30"),
    ("CertificateExpiring", 1, "ultrakv_certificate_expiry_timestamp_seconds", f"{29 * 86400}x30"),
]


def in_cluster(cluster, series):
    label = f'ultrakv_cluster="{cluster}"'
    return {name.replace("{", f"{{{label},", 1) if "{" in name else f"{name}{{{label}}}": values for name, values in series.items()}


def case(series, minutes, alerts, cluster=""):
    label = f',ultrakv_cluster="{cluster}"' if cluster else ""
    firing = [{"labels": f'{{alertname="{alert}"{label}}}', "value": 1} for alert in alerts]
    query = 'count by (alertname, ultrakv_cluster) (ALERTS{alertstate="firing"})'
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{minute}m", "exp_samples": firing} for minute in minutes],
    }


def check(tmp_path, cases):
    tests = tmp_path / "tests.yml"
    tests.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": cases}))
    result = subprocess.run([programs.required("promtool"), "test", "rules", tests], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_fires_on_its_symptom_alone(tmp_path):
    alerts = {rule["alert"] for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]}
    assert alerts == {alert for alert, *_ in SYMPTOMS}
    cases = [case(HEALTHY | {name: values}, [minute], [alert]) for alert, minute, name, values in SYMPTOMS]
    check(tmp_path, [*cases, case(HEALTHY, [20, N], [])])


def test_a_healthy_cluster_hides_no_symptom_of_another(tmp_path):
    staging = in_cluster("staging", HEALTHY)
    cases = [
        case(staging | in_cluster("production", HEALTHY | {name: values}), [minute], [alert], "production")
        for alert, minute, name, values in SYMPTOMS if minute < 60
    ]
    vanished = in_cluster("production", {'up{job="ultrakv",instance="a"}': "1x5 stale"})
    check(tmp_path, [*cases, case(staging | vanished, [10], ["SystemDown"], "production")])
