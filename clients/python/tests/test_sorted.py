"""The map of a snapshot, against a dict."""

import random

from holdfast_client._sorted import _LEAST_CHUNK_KEYS, _MOST_CHUNK_KEYS, SortedMap


def test_every_version_keeps_its_keys_in_order() -> None:
    chance = random.Random(1)
    versions: list[tuple[SortedMap, dict[str, bytes]]] = [(SortedMap(), {})]
    for step in range(150):
        start, deleting = chance.randrange(1000), chance.choice([0, 0.5, 0.95, 1])
        numbers = range(start, start + chance.choice([1, 30, 1000]))
        changes = {str(it): None if chance.random() < deleting else b"%d" % step for it in numbers}
        values, model = versions[-1]
        model = {key: value for key, value in (model | changes).items() if value}
        versions.append((values.changed(changes), model))
    for values, model in versions:
        assert list(values.items()) == sorted(model.items())
        assert (len(values), values.get("")) == (len(model), None)
        assert all(_LEAST_CHUNK_KEYS <= len(it) <= _MOST_CHUNK_KEYS for it in values._chunks[:-1])
    assert values.changed(dict.fromkeys(model)) == {}


def test_a_change_copies_one_chunk() -> None:
    before = SortedMap().changed({str(it): b"" for it in range(10_000)})
    after = before.changed({"5000": b"new"})
    pairs = zip(before._chunks, after._chunks, strict=True)
    assert sum(old is not new for old, new in pairs) == 1
