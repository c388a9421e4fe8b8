// Package wire encodes and decodes the messages that the client uses. The field numbers are those of proto/ in the
// repository, and the tests compare the bytes with those that the server's code writes.
package wire

import (
	"encoding/binary"
	"errors"
)

// ErrMalformed reports bytes that are not a protobuf message.
var ErrMalformed = errors.New("the response is not a protobuf message")

// The wire types of protobuf.
const (
	varintType  = 0
	fixed64Type = 1
	bytesType   = 2
	fixed32Type = 5
)

// An encoder appends fields. Like every proto3 encoder, it omits scalars that have their zero value.
type encoder []byte

func (e encoder) uint(number int, value uint64) encoder {
	if value == 0 {
		return e
	}
	return binary.AppendUvarint(e.tag(number, varintType), value)
}

func (e encoder) bool(number int, value bool) encoder {
	if !value {
		return e
	}
	return e.uint(number, 1)
}

func (e encoder) string(number int, value string) encoder {
	if value == "" {
		return e
	}
	return append(e.head(number, len(value)), value...)
}

func (e encoder) message(number int, inner encoder) encoder {
	return append(e.head(number, len(inner)), inner...)
}

func (e encoder) head(number, size int) encoder {
	return binary.AppendUvarint(e.tag(number, bytesType), uint64(size))
}

func (e encoder) tag(number, wireType int) encoder {
	return binary.AppendUvarint(e, uint64(number<<3|wireType))
}

// A decoder has the fields of one message. An absent field reads as its zero value. A message and the messages in
// it share one error, so a caller reads all fields and checks once. Each read scans the bytes, which costs less than
// allocating an index.
type decoder struct {
	data []byte
	err  *error
}

type field struct {
	number uint64
	varint uint64
	bytes  []byte
}

func decode(data []byte) decoder {
	return decoder{err: new(error)}.parse(data)
}

func (d decoder) parse(data []byte) decoder {
	for rest := data; len(rest) > 0; {
		_, size := readField(rest)
		if size == 0 {
			*d.err = ErrMalformed
			return decoder{err: d.err}
		}
		rest = rest[size:]
	}
	return decoder{data, d.err}
}

func (d decoder) fields(yield func(field) bool) {
	for data := d.data; len(data) > 0; {
		next, size := readField(data)
		if !yield(next) {
			return
		}
		data = data[size:]
	}
}

// readField returns the first field of data and its size, which is 0 if the field is malformed.
func readField(data []byte) (field, int) {
	tag, start := binary.Uvarint(data)
	if start <= 0 || tag>>3 == 0 {
		return field{}, 0
	}
	read, rest := field{number: tag >> 3}, data[start:]
	value, size := binary.Uvarint(rest)
	switch wireType := tag & 7; {
	case wireType == varintType && size > 0:
		read.varint = value
	case wireType == bytesType && size > 0 && value <= uint64(len(rest)-size):
		read.bytes = rest[size:][:value]
		size += int(value)
	case wireType == fixed64Type && len(rest) >= 8:
		size = 8
	case wireType == fixed32Type && len(rest) >= 4:
		size = 4
	default:
		return field{}, 0
	}
	return read, start + size
}

// last returns the last field with this number, which is the one that counts.
func (d decoder) last(number uint64) (found field) {
	for field := range d.fields {
		if field.number == number {
			found = field
		}
	}
	return found
}

func (d decoder) has(number uint64) bool        { return d.last(number).number != 0 }
func (d decoder) uint(number uint64) uint64     { return d.last(number).varint }
func (d decoder) uint32(number uint64) uint32   { return uint32(d.uint(number)) }
func (d decoder) int(number uint64) int64       { return int64(d.uint(number)) }
func (d decoder) string(number uint64) string   { return string(d.last(number).bytes) }
func (d decoder) message(number uint64) decoder { return d.parse(d.last(number).bytes) }

func (d decoder) repeated(number uint64) (messages []decoder) {
	for field := range d.fields {
		if field.number == number {
			messages = append(messages, d.parse(field.bytes))
		}
	}
	return messages
}
