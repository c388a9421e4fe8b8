package wire

import (
	"bytes"
	"encoding/hex"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// The values of tests/formats/golden/client_messages.rs.
const (
	lease = -2
	token = 1 << 40
	id    = 300
)

// golden returns the messages that the server's code has written, by name.
func golden(t testing.TB) map[string][]byte {
	text, err := os.ReadFile("../../../../tests/formats/golden/client_messages.txt")
	if err != nil {
		t.Fatal(err)
	}
	messages := map[string][]byte{}
	for line := range strings.Lines(string(text)) {
		name, digits, _ := strings.Cut(strings.TrimSpace(line), " ")
		if messages[name], err = hex.DecodeString(digits); err != nil {
			t.Fatal(err)
		}
	}
	return messages
}

func TestRequestsHaveTheBytesOfTheServersCode(t *testing.T) {
	wants := []Want{{"a", 1, ReadLimit, "v"}, {"b", 2, 3, ""}}
	messages := golden(t)
	for name, encoded := range map[string][]byte{
		"open":                 Open{"zoë", 10}.Encode(),
		"attach":               Attach{lease, 2}.Encode(),
		"ping":                 Ping{7}.Encode(),
		"enter":                Enter{ID: id, Wants: wants}.Encode(),
		"enter_try":            Enter{ID: id, Wants: wants, OnlyIfFree: true}.Encode(),
		"leave":                Leave{id}.Encode(),
		"relax":                Relax{id, "a", 1, ReadLimit}.Encode(),
		"close":                Close{}.Encode(),
		"watch_request":        EncodeWatch("a"),
		"observe_request":      EncodeObserve("a", 9),
		"get_request":          EncodeGet("k"),
		"put_request":          EncodePut("k", "v"),
		"delete_request":       EncodeDelete("k"),
		"authenticate_request": EncodeAuthenticate("zoë", "secret"),
	} {
		if !bytes.Equal(encoded, messages[name]) {
			t.Errorf("%s is %x, want %x", name, encoded, messages[name])
		}
	}
}

func TestSessionResponsesOfTheServersCodeAreDecoded(t *testing.T) {
	messages := golden(t)
	for name, want := range map[string]Response{
		"attached": Attached{lease, 10},
		"renewed":  Renewed{7},
		"queued":   Queued{id, token, nil},
		"granted":  Granted{id, token, []Held{{"a", "a/1.2", ReadLimit, 0, token}, {"b", "b/1.2", 3, 1, 5}}, nil},
		"busy":     Busy{id, Obstacle{"a", "zoë", token, ""}},
		"refused":  Refused{id, CommandEnter, ReasonPermissionDenied, "denied"},
		"relaxed":  Relaxed{id, "a"},
		"asked":    Asked{id, "ops", "deploy"},
		"lost":     Lost{id, 3, "stuck", "root"},
		"left":     Left{id},
		"closed":   Closed{},
		"move":     Move{},
	} {
		message := messages[name]
		if got, err := DecodeResponse(message); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s is %+v, %v, want %+v", name, got, err, want)
		}
		for size := 1; size < len(message); size++ {
			if _, err := DecodeResponse(message[:size]); err == nil {
				t.Errorf("the first %d bytes of %s were accepted", size, name)
			}
		}
	}
}

func TestAnUnknownSessionResponseIsIgnored(t *testing.T) {
	if got, err := DecodeResponse(encoder{}.string(100, "new")); got != nil || err != nil {
		t.Errorf("it is %+v, %v", got, err)
	}
}

func TestOtherResponsesOfTheServersCodeAreDecoded(t *testing.T) {
	all := func(results ...any) []any { return results }
	holders := func(data []byte) []any {
		var values []string
		lock, hasLock, err := DecodeLock(data)
		for _, holder := range lock.Holders {
			values = append(values, holder.Value)
		}
		return all(values, hasLock, err)
	}
	m := golden(t)
	for _, pair := range [][2][]any{
		{holders(m["watch_lock"]), {[]string{"m1", "m2"}, true, nil}},
		{holders(m["watch_synced"]), {[]string(nil), false, nil}},
		{all(DecodeObserve(m["observe_leader"])), {Observed{9, token, "v", "zoë"}, true, nil}},
		{all(DecodeObserve(m["observe_updated"])), {Observed{9, token, "w", "zoë"}, true, nil}},
		{all(DecodeObserve(m["observe_vacant"])), {Observed{Revision: 9}, true, nil}},
		{all(DecodeGet(m["get_found"])), {"v", true, nil}},
		{all(DecodeGet(m["get_missing"])), {"", false, nil}},
		{all(DecodeDelete(m["delete_response"])), {1, nil}},
		{all(DecodeAuthenticate(m["authenticate_response"])), {"t.1", nil}},
	} {
		if !reflect.DeepEqual(pair[0], pair[1]) {
			t.Errorf("got %+v, want %+v", pair[0], pair[1])
		}
	}
}

func FuzzNoBytesMakeADecoderPanic(f *testing.F) {
	for _, message := range golden(f) {
		f.Add(message)
	}
	f.Add([]byte("\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"))
	f.Fuzz(func(_ *testing.T, data []byte) {
		DecodeResponse(data)
		DecodeLock(data)
		DecodeRange(data)
		DecodeEvents(data)
		DecodeObserve(data)
		new(Assignment).Add(data, 4)
		DecodeGet(data)
	})
}

func TestHoldersKeepTheirDistinctValuesInOrder(t *testing.T) {
	place := func(key, value string) encoder { return encoder{}.string(2, key).string(19, value) }
	joined := func(key, value string) encoder { return encoder{}.message(4, place(key, value)) }
	left := func(key string) encoder { return encoder{}.message(5, place(key, "")) }
	var holders Holders
	for i, step := range []struct {
		response encoder
		values   []string
	}{
		{left("unknown"), nil},
		{joined("1", "b"), []string{"b"}},
		{joined("2", "a"), []string{"a", "b"}},
		{joined("3", "a"), []string{"a", "b"}},
		{joined("4", ""), []string{"a", "b"}},
		{left("2"), []string{"a", "b"}},
		{joined("3", "c"), []string{"b", "c"}},
		{left("4"), []string{"b", "c"}},
		{left("1"), []string{"c"}},
		{encoder{}.message(2, encoder{}.message(6, place("5", "d"))), []string{"d"}},
	} {
		hasNews, err := holders.Update(step.response)
		if !hasNews || err != nil || !slices.Equal(holders.Values, step.values) {
			t.Fatalf("step %d: %q, %v, %v", i, holders.Values, hasNews, err)
		}
	}
}
