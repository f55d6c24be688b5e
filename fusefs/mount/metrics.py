"""What a mount shows to Prometheus. Loaded only where that is asked for, as ``node.host.metrics`` is."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from fusefs.mount.profile import Profile, end_ns
from node.host.metrics import LATENCY_BUCKETS_S, Metrics

_COUNTED = {
    "volume_session_leader": "calls retries",
    "volume_placement": "refreshes learned",
    "volume_write_back": "flushes commits rewrites waits_for_room lost_bytes",
    "volume_writer": "puts blocks chained bytes",
    "volume_blocks": "cache_hits cache_misses requests bad from_log asked hedged",
    "volume_blocks_short_circuit": "reads failures",
    "volume_compaction": "chunks bytes",
    "volume_log_data": "commits refusals",
    "volume_leases": "hits misses recalls drops evicted recalls_unacknowledged",
    "volume_prefetch": "fetched",
    "volume_neighbours": "files hits following_files survey_files",
    "volume_claims": "claims inodes in_vain",
    "volume_directories": "pages ahead_fetched",
    "volume_locks": "locks unlocks waits asked here delegated handed_over",
    "volume_journal": "batches sent lost",
    "mount": "statahead_listings crossings_refused",
    "mount_cache": "contended again pages_around pages_late",
    "mount_cache_forgotten": "attributes names epochs inodes pages stored sizes",
    "mount_quiet": "flush getxattr readdir getattr lookup write lazy plain",
    "dropper": "dropped",
    "pruner": "asked",
}
COUNTERS = [f"{part}_{name}" for part, names in _COUNTED.items() for name in names.split()]  # they never fall


def mount_metrics(profile: Profile, statistics: Callable[[], dict[str, float]]) -> Metrics:
    """What /metrics of a mount shows: operations with their latencies, and every statistic of client and caches."""
    metrics = Metrics("mount")

    def named() -> dict[str, float]:
        return {name.replace(".", "_"): value for name, value in statistics().items()}

    metrics.collect_from("client", named, COUNTERS)
    metrics.registry.register(_Operations(profile))
    return metrics


class _Operations(Collector):
    def __init__(self, profile: Profile) -> None:
        self._profile = profile

    def describe(self) -> Iterator[Metric]:
        return iter(())

    def collect(self) -> Iterator[Metric]:
        seconds = HistogramMetricFamily("fusefs_mount_operation_seconds", "time in the handler", labels=["operation"])
        errors = CounterMetricFamily("fusefs_mount_operation_errors", "answered with an error", labels=["operation"])
        data = CounterMetricFamily("fusefs_mount_operation_bytes", "data read or written", labels=["operation"])
        for name, row in self._profile.operations.items():
            cumulated = [
                (str(limit), sum(n for i, n in enumerate(row.buckets) if end_ns(i) / 1e9 <= limit))
                for limit in LATENCY_BUCKETS_S
            ]
            seconds.add_metric([name], [*cumulated, ("+Inf", row.count)], row.total_ns / 1e9)
            errors.add_metric([name], row.errors)
            data.add_metric([name], row.bytes)
        yield from (seconds, errors, data)
