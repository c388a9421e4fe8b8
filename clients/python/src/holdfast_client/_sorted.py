"""An immutable sorted map whose versions share most of their memory.

The keys are divided into chunks. A change copies its chunk and the list of chunks, which beside
100,000 keys are a few hundred references each. No chunk is empty, and only the last can be small.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping
from itertools import chain, pairwise

_LEAST_CHUNK_KEYS, _MOST_CHUNK_KEYS = 64, 256

_Chunk = dict[str, bytes]


class SortedMap(Mapping[str, bytes]):
    def __init__(self) -> None:
        self._chunks: list[_Chunk] = []
        #: The first key of each chunk.
        self._firsts: list[str] = []
        self._count = 0

    def __getitem__(self, key: str) -> bytes:
        if not self._chunks or not isinstance(key, str):
            raise KeyError(key)
        return self._chunks[self._index(key)][key]

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._chunks)

    def __len__(self) -> int:
        return self._count

    def __repr__(self) -> str:
        return repr(dict(self))

    def changed(self, changes: Mapping[str, bytes | None]) -> "SortedMap":
        """Returns the map after these changes. None deletes a key."""
        new = SortedMap()
        new._chunks, new._firsts, new._count = self._chunks.copy(), self._firsts.copy(), self._count
        keys, start = sorted(changes), 0
        while start < len(keys):
            index = new._index(keys[start])
            # The limit keeps each call into C short, because a renewal may need the GIL.
            end = min(start + _MOST_CHUNK_KEYS, len(keys))
            if index + 1 < len(new._firsts):
                end = bisect_left(keys, new._firsts[index + 1], start, end)
            new._rewrite(index, {key: changes[key] for key in keys[start:end]})
            start = end
        return new

    def _index(self, key: str) -> int:
        return max(bisect_right(self._firsts, key) - 1, 0)

    def _rewrite(self, index: int, changes: Mapping[str, bytes | None]) -> None:
        old = self._chunks[index] if self._chunks else {}
        chunk, end = old.copy(), index + 1
        for key, value in changes.items():
            if value is None:
                chunk.pop(key, None)
            else:
                chunk[key] = value
        self._count += len(chunk) - len(old)
        if len(chunk) < _LEAST_CHUNK_KEYS and end < len(self._chunks):
            chunk |= self._chunks[end]
            end += 1
        is_in_order = changes.keys() <= old.keys()
        parts = [chunk] if is_in_order and 0 < len(chunk) <= _MOST_CHUNK_KEYS else _split(chunk)
        self._chunks[index:end] = parts
        self._firsts[index:end] = [next(iter(part)) for part in parts]


def _split(chunk: _Chunk) -> list[_Chunk]:
    """Sorts the keys, and divides them evenly."""
    keys = sorted(chunk)
    parts = -(-len(keys) // _MOST_CHUNK_KEYS)
    ends = [len(keys) * (part + 1) // parts for part in range(parts)]
    return [{key: chunk[key] for key in keys[start:end]} for start, end in pairwise([0, *ends])]
