"""The conversion of Python's, NumPy's and pandas' values."""

import enum
import uuid
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import atoll
from atoll import Collection, Field

ID = uuid.UUID(int=1)
NOON = "2031-01-02T12:00:00"
CYCLE: list[Any] = []
CYCLE.append(CYCLE)


class Colour(str, enum.Enum):
    RED = "red"


SCALARS: list[tuple[Any, Any]] = [
    (ID, str(ID)),
    (Path("a/b.md"), "a/b.md"),
    (Colour.RED, "red"),
    (Decimal("19.90"), 19.9),
    (Decimal("9007199254740993"), 9007199254740993),
    (np.float32(0.5), 0.5),
    (np.bool_(True), True),
    (date(2031, 1, 2), "2031-01-02"),
    (time(12), "12:00:00"),
    (datetime(2031, 1, 2, 12), NOON),
    (datetime(2031, 1, 2, 12, tzinfo=timezone.utc), f"{NOON}+00:00"),
    (pd.Timestamp(NOON), NOON),
    (np.datetime64("2031-01-02"), "2031-01-02"),
    (np.datetime64(NOON, "s"), NOON),
    (np.datetime64(NOON, "ns"), NOON),
    (np.datetime64(f"{NOON}.000000001"), f"{NOON}.000000001"),
]
MISSING: list[Any] = [float("nan"), np.float32("nan"), pd.NA, pd.NaT, np.datetime64("NaT", "ns")]
CONTAINERS: list[tuple[Any, Any]] = [
    ({"b", "a"}, ["a", "b"]),
    ({1: (ID,), ID: None}, {"1": [str(ID)], str(ID): None}),
    (np.array([[NOON, "NaT"]], "datetime64[ns]"), [[NOON, None]]),
    (pd.Series([1, None], dtype="Int64"), [1, None]),
]


def test_values_are_stored_in_their_json_form(notes: Collection, namespace: str) -> None:
    cases = [*SCALARS, *CONTAINERS, *((value, None) for value in MISSING)]
    notes.put(namespace, "k", vector=None, metadata={"x": [value for value, _ in cases]})

    entry = notes.get(namespace, "k")
    assert entry and entry.metadata == {"x": [expected for _, expected in cases]}


def test_filter_finds_the_value_that_was_written(notes: Collection, namespace: str) -> None:
    metadata = {f"m{index}": value for index, (value, _) in enumerate(SCALARS)}
    notes.put(namespace, "k", vector=None, metadata=metadata)

    for name, value in metadata.items():
        as_dictionary = {"must": [{"field": f"metadata.{name}", "eq": value}]}
        assert notes.count(namespace=namespace, filter=Field.metadata(name) == value) == 1
        assert notes.count(namespace=namespace, filter=as_dictionary) == 1


def test_data_frame_rows_are_written_with_their_gaps(notes: Collection, namespace: str) -> None:
    frame = pd.DataFrame({"key": [1, 2], "value": ["tea", None], "ttl_seconds": [None, None]})
    notes.upsert(frame.to_dict("records"), vectors=np.eye(2, 3), namespace=namespace)

    stored = [(entry.key, entry.value) for entry in notes.list_entries(namespace=namespace)]
    assert stored == [("1", "tea"), ("2", None)]


@pytest.mark.parametrize("value", MISSING)
def test_missing_value_in_a_filter_is_rejected(notes: Collection, value: Any) -> None:
    with pytest.raises(atoll.EncodingError, match=r"metadata\.x"):
        _ = Field("metadata.x") < value
    with pytest.raises(atoll.EncodingError, match=r"filter\.must\[0\]\.ne"):
        notes.delete_where("ada", {"must": [{"field": "metadata.x", "ne": value}]})


@pytest.mark.parametrize(
    "value",
    [
        b"x",
        object(),
        float("inf"),
        Decimal(1) / 3,
        timedelta(1),
        np.timedelta64(1, "ns"),
        np.longdouble(1) * 1j,
        "\ud800",
        {1: 1, "1": 2},
        {(1, 2): 1},
        CYCLE,
    ],
    ids=lambda value: type(value).__name__,
)
def test_unsupported_value_is_reported_with_its_entry_and_member(
    atoll_client: atoll.Client, shared_collection: str, namespace: str, value: Any
) -> None:
    notes = atoll_client.collection(shared_collection)
    metadata = {"a": [{"b": value}]}
    member = r"metadata\.a\[0\]\.b"
    entries = [{"key": f"k{i}", "vector": None} for i in range(3)]

    with pytest.raises(atoll.EncodingError, match=f"entry 3 with the key 'bad': {member}.*: 2$"):
        bad = {"key": "bad", "metadata": metadata}
        notes.upsert([*entries, bad], namespace=namespace, batch_size=2)
    assert notes.count(namespace=namespace) == 2

    with pytest.raises(atoll.EncodingError, match=f"'bad': {member}"):
        notes.put(namespace, "bad", metadata=metadata)
    with pytest.raises(atoll.EncodingError, match=f"'bad': {member}"):
        notes.patch(namespace, "bad", metadata=metadata)
    with pytest.raises(atoll.EncodingError, match=f"entry 0: {member}"):
        notes.append(namespace, [{"metadata": metadata}])
    with pytest.raises(atoll.EncodingError, match=member):
        notes.update_where(namespace, {}, metadata=metadata)


def test_every_method_takes_uuids_and_integers_as_names(notes: Collection) -> None:
    tenant = uuid.uuid4()
    notes.put(tenant, 0, vector=[1, 0, 0])
    notes.upsert([{"key": np.int64(1)}, {"key": ID}], vectors=np.eye(2, 3), namespace=tenant)
    notes.patch(tenant, 1, value="tea")
    notes.append(tenant, [{"vector": None}])

    entry = notes.get(tenant, 1)
    assert entry and (entry.namespace, entry.key, entry.value) == (str(tenant), "1", "tea")
    assert [entry.key for entry in notes.get_many(tenant, [0, "0", ID])] == ["0", str(ID)]
    assert notes.count(namespaces=[tenant], filter=Field("key").is_in([0, ID])) == 2
    assert notes.search(like=(tenant, 0), namespace=tenant)[0].key == "1"
    assert not notes.search([1, 0, 0], prefix=str(tenant), exclude=[tenant]).hits
    assert notes.update_where(tenant, Field("key") == 1, tags=["t"]) == 1

    assert notes.delete(tenant, 0)
    assert notes.delete_many(tenant, [1]) == 1
    assert notes.delete_where(tenant, Field("key") == ID) == 1
    assert notes.delete_namespace(tenant) == 1


@pytest.mark.parametrize("name", [None, True, 1.0, np.float64("nan"), np.arange(2), b"k"], ids=repr)
def test_other_values_are_not_names(notes: Collection, name: Any) -> None:
    with pytest.raises(atoll.EncodingError, match="key is"):
        notes.upsert([{"key": name}], namespace="ada")
    with pytest.raises(atoll.EncodingError, match="namespace is"):
        notes.delete_namespace(name)
