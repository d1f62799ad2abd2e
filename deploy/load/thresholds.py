"""Load scenarios, their pass/fail thresholds, and the comparison of a run's results with them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Thresholds:
    """Limits that a run must meet. A limit of None is not checked."""

    # Fraction of requests that succeeded. A rejection (429 with Retry-After) is not a success.
    success_min: float | None = None
    # Fraction of requests that failed. A rejection is not a failure either.
    failed_max: float | None = 0.001
    p95_ms_max: float | None = None
    # Successful requests per second.
    rate_min: float | None = None
    # Utilization of the busiest connection pool (0 to 1), averaged over the run.
    pool_max: float | None = None
    # Ratio of the run's last 20% to its first 20%, for p95 latency, connections and coordinator memory.
    drift_max: float | None = None


# Each scenario is (users, users started per second, duration in seconds, thresholds).
SCENARIOS = {
    "normal": (100, 10, 600, Thresholds(success_min=0.999, p95_ms_max=15, rate_min=1000, pool_max=0.6)),
    "peak": (300, 30, 300, Thresholds(success_min=0.95, p95_ms_max=25)),
    "stress": (500, 50, 900, Thresholds()),
    "soak": (100, 10, 3600, Thresholds(success_min=0.999, p95_ms_max=15, pool_max=0.6, drift_max=1.25)),
    "mixed": (100, 10, 60, Thresholds(success_min=0.999)),
    "single-1000": (100, 100, 60, Thresholds(success_min=0.999, rate_min=950)),
    "multi-500": (100, 100, 60, Thresholds(success_min=0.999, rate_min=475)),
    "single-5000": (500, 500, 60, Thresholds(success_min=0.999, rate_min=4750)),
}
# Locust's arguments for the scenarios that change the request mix or fix the request rate.
WORKLOADS = {
    # 50% searches, 10% reads by key and 40% inserts.
    "mixed": ["--mix=40,10,10,40"],
    "single-1000": ["--mix=1,0,0,0", "--rate=1000"],
    "multi-500": ["--mix=0,1,0,0", "--rate=500"],
    "single-5000": ["--mix=1,0,0,0", "--rate=5000"],
}


@dataclass(frozen=True)
class Results:
    """Measurements of one run."""

    succeeded: int
    rejected: int
    failed: int
    p95_ms: float
    rate: float
    # The remaining fields are None if they could not be measured.
    pool: float | None
    drift_p95: float | None
    drift_connections: float | None
    drift_memory: float | None


def evaluate(results, thresholds):
    """Returns (name, measured value, requirement, passed) for each threshold that is set.

    A missing measurement fails its threshold. A run without any successful request always fails.
    """
    total = max(results.succeeded + results.rejected + results.failed, 1)
    checks = [
        ("success rate", results.succeeded / total, thresholds.success_min, ">="),
        ("failure rate", results.failed / total, thresholds.failed_max, "<="),
        ("p95 (ms)", results.p95_ms, thresholds.p95_ms_max, "<="),
        ("requests/s", results.rate, thresholds.rate_min, ">="),
        ("pool utilization", results.pool, thresholds.pool_max, "<="),
        ("p95 drift", results.drift_p95, thresholds.drift_max, "<="),
        ("connection drift", results.drift_connections, thresholds.drift_max, "<="),
        ("coordinator memory drift", results.drift_memory, thresholds.drift_max, "<="),
    ]
    rows = [
        (
            name,
            value,
            f"{operator} {limit:g}",
            value is not None and (value >= limit if operator == ">=" else value <= limit),
        )
        for name, value, limit, operator in checks
        if limit is not None
    ]
    return [*rows, ("successful requests", results.succeeded, ">= 1", results.succeeded > 0)]
