package sorted

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
)

func TestEveryVersionKeepsItsKeysInOrder(t *testing.T) {
	chance := rand.New(rand.NewPCG(1, 1))
	versions, models := []Map{{}}, []map[string]string{{}}
	for step := range 100 {
		changes, model := map[string]*string{}, maps.Clone(models[step])
		start, deleting := chance.IntN(1000), []float64{0, 0.5, 0.95, 1}[chance.IntN(4)]
		for number := range []int{1, 30, 1000}[chance.IntN(3)] {
			key, value := strconv.Itoa(start+number), strconv.Itoa(step)
			changes[key], model[key] = &value, value
			if chance.Float64() < deleting {
				changes[key] = nil
				delete(model, key)
			}
		}
		versions, models = append(versions, versions[step].Changed(changes)), append(models, model)
	}
	for step, version := range versions {
		var keys []string
		for key, value := range version.All {
			keys = append(keys, key)
			if got, _ := version.Get(key); got != value || value != models[step][key] {
				t.Fatalf("step %d: %q is %q and %q", step, key, got, value)
			}
		}
		_, hasOther := version.Get("")
		if hasOther || version.Len() != len(keys) || !slices.Equal(keys, slices.Sorted(maps.Keys(models[step]))) {
			t.Fatalf("step %d: the keys are %v", step, keys)
		}
	}
}

func TestAChangeCopiesOneChunk(t *testing.T) {
	all := map[string]*string{}
	for number := range 10000 {
		all[strconv.Itoa(number)] = new(string)
	}
	before := Map{}.Changed(all)
	copied := 0
	for i, chunk := range before.Changed(map[string]*string{"5000": new(string)}).chunks {
		if &chunk[0] != &before.chunks[i][0] {
			copied += len(chunk)
		}
	}
	if copied == 0 || copied > maxChunkKeys {
		t.Fatalf("%d keys were copied", copied)
	}
}
