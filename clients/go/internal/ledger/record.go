package ledger

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// All libraries and the command have these limits, which keep a record small.
const (
	maxIDBytes     = 256
	maxDetailBytes = 256
)

// A State is how far an attempt has come.
type State string

// The states of a record.
const (
	Started   State = "started"
	Succeeded State = "succeeded"
	Failed    State = "failed"
)

// A Record describes the latest attempt. tests/clients/once.md in the repository defines it.
type Record struct {
	State     State  `json:"state"`
	Attempt   uint32 `json:"attempt"`
	Owner     string `json:"owner"`
	Token     int64  `json:"token"`
	StartedMs int64  `json:"started_ms"`
	// End is nil in a start that this client writes.
	*End
}

// An End has the fields that a result adds.
type End struct {
	EndedMs int64  `json:"ended_ms"`
	Detail  string `json:"detail"`
}

// Key checks a name and an id, so that no record lies in the queue or the records of another name.
func Key(name, id string) (string, error) {
	switch {
	case strings.Contains(name+"/", ".once/"), strings.HasSuffix(name, "/"):
		return "", fmt.Errorf("the name %q must not contain .once/, or end with .once or /", name)
	case id == "", len(id) > maxIDBytes:
		return "", fmt.Errorf("the id has %d bytes, but needs 1 to %d", len(id), maxIDBytes)
	case !utf8.ValidString(id), strings.ContainsFunc(id, unicode.IsControl):
		return "", fmt.Errorf("the id %q must be UTF-8 without control characters", id)
	}
	return name + ".once/" + id, nil
}

func (r Record) encode() string {
	value, err := json.Marshal(r)
	if err != nil {
		panic("strings and integers can always be encoded: " + err.Error())
	}
	return string(value)
}

// decode ignores unknown fields. Decoding into the struct would accept missing ones, and names in another case.
func decode(value string) (Record, error) {
	var fields map[string]*json.RawMessage
	if !utf8.ValidString(value) || json.Unmarshal([]byte(value), &fields) != nil {
		return Record{}, errors.New("it is not a JSON object")
	}
	record := Record{End: &End{}}
	for _, field := range []struct {
		name     string
		into     any
		required bool
	}{
		{"state", &record.State, true},
		{"attempt", &record.Attempt, true},
		{"owner", &record.Owner, false},
		{"token", &record.Token, false},
		{"started_ms", &record.StartedMs, false},
		{"ended_ms", &record.EndedMs, false},
		{"detail", &record.Detail, false},
	} {
		raw := fields[field.name]
		if raw == nil && field.required || raw != nil && json.Unmarshal(*raw, field.into) != nil {
			return Record{}, fmt.Errorf("the field %s is missing or has the wrong type", field.name)
		}
	}
	if record.State != Started && record.State != Succeeded && record.State != Failed {
		return Record{}, fmt.Errorf("the state %q is unknown", record.State)
	}
	if record.Attempt == 0 {
		return Record{}, errors.New("the attempt is out of range")
	}
	return record, nil
}

func shorten(detail string) string {
	return strings.ToValidUTF8(detail[:min(len(detail), maxDetailBytes)], "")
}
