"""Metrics for Prometheus: ``fusefs_<service>_<name>``, the unit last (``_bytes``, ``_seconds``, ``_total``).

Import this and ``node.host.http`` only where metrics are asked for: their libraries are a tenth of the time to start.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
LATENCY_BUCKETS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0)


class Metrics:
    """The metrics of one process, in a registry of their own."""

    def __init__(self, service: str) -> None:
        self._prefix = f"fusefs_{service}"
        self.registry = CollectorRegistry()

    def collect_from(
        self, prefix: str, statistics: Callable[[], Mapping[str, float]], counters: Collection[str] = ()
    ) -> None:
        """Show what a ``statistics()`` returns, read when somebody asks: it costs nothing in between. ``counters``
        names the figures that never fall; the others are gauges."""
        self.registry.register(_Statistics(f"{self._prefix}_{prefix}", statistics, counters))

    def render(self) -> bytes:
        """The text that a scrape gets."""
        return generate_latest(self.registry)


class _Statistics(Collector):
    def __init__(self, prefix: str, statistics: Callable[[], Mapping[str, float]], counters: Collection[str]) -> None:
        self._prefix = prefix
        self._counters = frozenset(counters)
        self._statistics = statistics

    def describe(self) -> Iterable[Metric]:
        return ()  # or the registry would ask for the values at registration

    def collect(self) -> Iterator[Metric]:
        for name, value in self._statistics().items():
            kind = CounterMetricFamily if name in self._counters else GaugeMetricFamily
            spelled = re.sub(r"_s(?=_|$)", "_seconds", name)
            yield kind(f"{self._prefix}_{spelled}", spelled.replace("_", " "), value)
