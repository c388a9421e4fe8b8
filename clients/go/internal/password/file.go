package password

// The format of a password file.

import (
	"encoding/binary"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// Only maxBytes of a file are read, because a wrong path may lead to a huge one. A member uses 72 bytes.
const maxBytes = 64 << 10

// descriptors name open files, whose numbers may later belong to other files.
var descriptors = []string{"/dev/stdin", "/dev/fd/", "/proc/"}

// lastingPath returns the absolute path of a file that can be read again, and otherwise "". Links stay in it, because a
// secret store may replace them.
func lastingPath(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return "", err
	}
	isDescriptor := slices.ContainsFunc(descriptors, func(it string) bool { return strings.HasPrefix(path, it) })
	if isDescriptor || !info.Mode().IsRegular() {
		return "", nil
	}
	if filepath.IsAbs(path) {
		return path, nil
	}
	// filepath.Abs would drop a link that ".." follows.
	folder, err := os.Getwd()
	return folder + string(filepath.Separator) + path, err
}

// read returns the first line, without its line break.
func read(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	data, err := io.ReadAll(io.LimitReader(file, maxBytes))
	if err != nil {
		return "", err
	}
	line := strings.TrimPrefix(decode(data), "\uFEFF")
	if end := strings.IndexAny(line, "\r\n"); end >= 0 {
		line = line[:end]
	} else if len(data) == maxBytes {
		return "", errors.New("its first line is too long; check that this is the right file")
	}
	if !utf8.ValidString(line) {
		return "", errors.New("its first line is not text; save the file in UTF-8")
	}
	if line == "" {
		return "", errors.New("its first line is empty; put the password there")
	}
	return line, nil
}

// decode takes UTF-8 or UTF-16, because editors save both. A fault in either becomes invalid UTF-8.
func decode(data []byte) string {
	const fault = "\xFF"
	var order binary.ByteOrder
	switch {
	case len(data) < 2:
		return string(data)
	case data[0] == 0xFF && data[1] == 0xFE, data[0] != 0 && data[1] == 0:
		order = binary.LittleEndian
	case data[0] == 0xFE && data[1] == 0xFF, data[0] == 0 && data[1] != 0:
		order = binary.BigEndian
	default:
		return string(data)
	}
	var units []uint16
	for ; len(data) >= 2; data = data[2:] {
		units = append(units, order.Uint16(data))
	}
	text := strings.ReplaceAll(string(utf16.Decode(units)), string(utf8.RuneError), fault)
	if len(data) > 0 {
		text += fault
	}
	return text
}
