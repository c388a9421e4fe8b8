// Package sorted has an immutable sorted map whose versions share most of their memory.
//
// The keys are divided into chunks. A change copies its chunk and the list of chunks, which beside 100,000 keys are a
// few hundred references each. No chunk is empty, and only the last can be small.
package sorted

import (
	"maps"
	"slices"
	"sort"
)

const minChunkKeys, maxChunkKeys = 64, 256

// A Pair is a key with its value.
type Pair struct{ Key, Value string }

// A Map is empty as its zero value.
type Map struct {
	chunks [][]Pair
	count  int
}

// Of returns the map of these pairs, whose keys must ascend.
func Of(pairs []Pair) Map { return Map{split(pairs), len(pairs)} }

// Len returns the number of keys.
func (m Map) Len() int { return m.count }

// Get returns the value of a key.
func (m Map) Get(key string) (value string, found bool) {
	if m.count == 0 {
		return "", false
	}
	chunk := m.chunks[m.index(key)]
	if at, found := search(chunk, key); found {
		return chunk[at].Value, true
	}
	return "", false
}

// All yields the keys in order.
func (m Map) All(yield func(key, value string) bool) {
	for _, chunk := range m.chunks {
		for _, pair := range chunk {
			if !yield(pair.Key, pair.Value) {
				return
			}
		}
	}
}

// Changed returns the map after these changes. A nil value deletes its key.
func (m Map) Changed(changes map[string]*string) Map {
	m.chunks = slices.Clone(m.chunks)
	for keys := slices.Sorted(maps.Keys(changes)); len(keys) > 0; {
		index, count := m.index(keys[0]), len(keys)
		if index+1 < len(m.chunks) {
			count, _ = slices.BinarySearch(keys, m.chunks[index+1][0].Key)
		}
		m.rewrite(index, keys[:count], changes)
		keys = keys[count:]
	}
	return m
}

func (m Map) index(key string) int {
	after := sort.Search(len(m.chunks), func(i int) bool { return m.chunks[i][0].Key > key })
	return max(after-1, 0)
}

func (m *Map) rewrite(index int, keys []string, changes map[string]*string) {
	var old []Pair
	end := index
	if len(m.chunks) > 0 {
		old, end = m.chunks[index], index+1
	}
	chunk := merge(old, keys, changes)
	m.count += len(chunk) - len(old)
	if len(chunk) < minChunkKeys && end < len(m.chunks) {
		chunk = append(chunk, m.chunks[end]...)
		end++
	}
	m.chunks = slices.Replace(m.chunks, index, end, split(chunk)...)
}

func merge(old []Pair, keys []string, changes map[string]*string) []Pair {
	merged := make([]Pair, 0, len(old)+len(keys))
	for _, key := range keys {
		at, found := search(old, key)
		merged = append(merged, old[:at]...)
		if found {
			at++
		}
		old = old[at:]
		if value := changes[key]; value != nil {
			merged = append(merged, Pair{key, *value})
		}
	}
	return append(merged, old...)
}

// split divides pairs evenly. The parts are copies, so that none keeps the values of another alive.
func split(pairs []Pair) [][]Pair {
	parts := make([][]Pair, (len(pairs)+maxChunkKeys-1)/maxChunkKeys)
	for i := range parts {
		count := len(pairs) / (len(parts) - i)
		parts[i], pairs = slices.Clone(pairs[:count]), pairs[count:]
	}
	return parts
}

func search(chunk []Pair, key string) (at int, found bool) {
	at = sort.Search(len(chunk), func(i int) bool { return chunk[i].Key >= key })
	return at, at < len(chunk) && chunk[at].Key == key
}
