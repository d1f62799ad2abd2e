"""The filter builder, compared with set operations."""

import random
from datetime import datetime, timezone

import pytest

import atoll
from atoll import Field, Filter

X = Field("metadata.x")
EVERYTHING = set(range(8))
# Entry i has x = i and the tag "odd" or "even". Entry 7 has no metadata.
CONDITIONS = [
    (X == 1, {1}),
    (X != 2, EVERYTHING - {2}),
    (X < 3, {0, 1, 2}),
    (X <= 4, {0, 1, 2, 3, 4}),
    (X > 4, {5, 6}),
    (X >= 3, {3, 4, 5, 6}),
    (X.between(2, 4), {2, 3, 4}),
    (X.is_in([0, 5]), {0, 5}),
    (X.not_in([1, 6]), EVERYTHING - {1, 6}),
    (X.exists(), EVERYTHING - {7}),
    (Field.metadata('a."b') == None, EVERYTHING - {7}),  # noqa: E711
    (Field("tags").has_any(["odd"]), {1, 3, 5, 7}),
    (Field("tags").has_all(["even"]), {0, 2, 4, 6}),
    (Field("tags").contains("ve"), {0, 2, 4, 6}),
    (Field("key").starts_with("3"), {3}),
    (Field("created_at") > datetime(2000, 1, 1, tzinfo=timezone.utc), EVERYTHING),
    (Filter.all_of([]), EVERYTHING),
    (Filter.any_of([]), set()),
]


def random_filter(rng: random.Random, depth: int) -> tuple[Filter, set[int]]:
    if depth == 0:
        return rng.choice(CONDITIONS)
    a, in_a = random_filter(rng, depth - 1)
    b, in_b = random_filter(rng, rng.randrange(depth))
    combined, matches = (a & b, in_a & in_b) if rng.random() < 0.5 else (a | b, in_a | in_b)
    return (~combined, EVERYTHING - matches) if rng.random() < 0.4 else (combined, matches)


def test_filters_match_the_same_entries_as_set_operations(
    atoll_client: atoll.Client, shared_collection: str, namespace: str
) -> None:
    notes = atoll_client.collection(shared_collection)
    for i in EVERYTHING:
        metadata = {"x": i, 'a."b': None} if i < 7 else None
        notes.put(namespace, str(i), vector=None, metadata=metadata, tags=[["even", "odd"][i % 2]])
    rng = random.Random(1)
    chain = X == 0
    for i in range(1, 40):
        chain = ~(~chain & (X != 2 * i))
    generated = [random_filter(rng, rng.randint(1, 6)) for _ in range(100)]
    for condition, expected in [*CONDITIONS, (chain, {0, 2, 4, 6}), *generated]:
        entries = notes.list_entries(namespace=namespace, filter=condition)
        assert {int(entry.key) for entry in entries} == expected, condition


def test_filter_beyond_the_nesting_limit_is_rejected() -> None:
    condition = X == 0
    for level in range(30):
        condition = (condition | (X == 1)) & (X == 2)
        if level < 5:
            condition.to_dict()
    with pytest.raises(ValueError, match="limit is 5"):
        condition.to_dict()


def test_python_boolean_operators_are_rejected() -> None:
    with pytest.raises(TypeError, match="combine filters"):
        _ = 1 < X < 3
